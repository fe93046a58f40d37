package main

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

// readTable returns the cells of the Markdown table whose header starts with the given text, header first.
func readTable(t *testing.T, path, header string) (rows [][]string) {
	t.Helper()
	_, text, found := strings.Cut(string(testutil.Must(os.ReadFile("../../../"+path))), "\n"+header)
	require.True(t, found, "%s has no table that starts with %q", path, header)
	text, _, _ = strings.Cut(header+text, "\n\n")
	for line := range strings.Lines(text) {
		if !strings.HasPrefix(line, "|---") {
			rows = append(rows, strings.Split(strings.TrimSpace(line), "|")[1:])
		}
	}
	return rows
}

// A source locates a figure in docs/design/measurements.md. The zero value stands for an empty cell.
type source struct {
	header, row string
	column      int
}

func (s source) figure(t *testing.T) string {
	t.Helper()
	if s.header == "" {
		return ""
	}
	for _, cells := range readTable(t, "docs/design/measurements.md", s.header) {
		if strings.HasPrefix(strings.Join(cells, "|"), " "+s.row+" |") {
			figure, _, _ := strings.Cut(cells[s.column], "(")
			return strings.TrimSpace(figure)
		}
	}
	t.Fatalf("the table %q has no row %q", s.header, s.row)
	return ""
}

func TestCostTable_QuotesMeasurements(t *testing.T) {
	const (
		puts    = "| Route | Median put"
		polling = "| Peers | Route"
		loads   = "| Load | Directly | Without the wait"
	)
	gets300, puts300 := "Members' CPU time at 300 gets per second", "Members' CPU time at 300 puts per second"
	sources := [][2]source{
		{{puts, "Directly", 1}, {puts, "Parallax", 1}},
		{{polling, "Near | Directly", 4}, {polling, "Near | Parallax", 4}},
		{{puts, "Directly", 2}, {puts, "Parallax", 2}},
		{{loads, gets300, 1}, {loads, gets300, 3}},
		{{loads, puts300, 1}, {loads, puts300, 3}},
		{{}, {"| Proxy | With mutual TLS", "Parallax", 1}},
	}

	rows := readTable(t, "README.md", "| Cost |")[1:]
	require.Len(t, rows, len(sources))
	for i, cells := range rows {
		for j, s := range sources[i] {
			figure := strings.TrimSpace(cells[1+j])
			if percent, _, ok := strings.Cut(figure, "%"); ok {
				// 7.6% of a core is recorded as 76 ms per second.
				figure = fmt.Sprintf("%.0f ms", 10*testutil.Must(strconv.ParseFloat(percent, 64)))
			}
			assert.Equal(t, s.figure(t), figure, cells[0])
		}
	}
}
