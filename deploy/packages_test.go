package deploy

import (
	"path"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.yaml.in/yaml/v4"
)

// The tests in tests/e2e/monitoring install the real deb, but they need root and systemd.
func TestPackages_HaveAlertingRules(t *testing.T) {
	const dir = "/usr/share/parallax" // as in docs/monitoring.md
	var config struct {
		Contents []struct{ Src, Dst, Packager string }
	}
	require.NoError(t, yaml.Unmarshal([]byte(readFile(t, "packages/nfpm.yaml")), &config))

	var got []string
	for _, entry := range config.Contents {
		isInBothFormats := entry.Packager == ""
		if !isInBothFormats || path.Dir(entry.Src) != "deploy/prometheus" {
			continue
		}
		sources, err := filepath.Glob("../" + entry.Src)
		require.NoError(t, err)
		for _, source := range sources {
			got = append(got, path.Join(entry.Dst, path.Base(source)))
		}
	}

	assert.ElementsMatch(t, []string{dir + "/parallax.rules.yaml", dir + "/parallax-check.rules.yaml"}, got)
}
