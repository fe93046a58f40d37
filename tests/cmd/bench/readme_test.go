package main

import (
	"fmt"
	"os"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

func TestCostTable_QuotesMeasurements(t *testing.T) {
	between := func(path, start, end string) string {
		_, text, found := strings.Cut(string(testutil.Must(os.ReadFile("../../../"+path))), start)
		require.True(t, found, "%s does not contain %q", path, start)
		text, _, _ = strings.Cut(text, end)
		return text
	}
	table := between("README.md", "\n| Cost |", "\n\n")
	measurements := between("docs/design/measurements.md", "## Proxy overhead", "\n### ")

	figures := regexp.MustCompile(`\| ([\d.,]+(?:%| ms| times)?)`).FindAllStringSubmatch(table, -1)
	require.NotEmpty(t, figures)
	for _, match := range figures {
		figure := match[1]
		if percent, ok := strings.CutSuffix(figure, "%"); ok {
			// 7.6% of a core is recorded as 76 ms per second.
			figure = fmt.Sprintf("%.0f ms", 10*testutil.Must(strconv.ParseFloat(percent, 64)))
		}
		assert.Contains(t, measurements, " "+figure+" ")
	}
}
