package main

import (
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
)

func TestMain(m *testing.M) {
	// The benchmark starts the TCP relay and the scrapers by executing its own
	// binary, which is the test binary in this case.
	runSubcommand()
	// The leak check also finds leaked child processes, because a goroutine
	// waits for each of them.
	goleak.VerifyTestMain(m)
}

// This smoke test runs each workload once on each proxy, to check that the
// benchmark still works. It does not check the measured values.
func TestBenchmark_RunsEveryWorkloadOnEveryProxy(t *testing.T) {
	b, err := parseFlags([]string{"-quick", "-rounds=1", "-connections=3,all,parallax"})
	require.NoError(t, err)
	var output strings.Builder
	b.logf = t.Logf
	b.out = &output
	require.NoError(t, b.run(t.Context()))

	tables := strings.Split(output.String(), "\nSection ")[1:]
	if len(tables) != len(b.sections) {
		t.Fatalf("got %d tables, want %d:\n%s", len(tables), len(b.sections), &output)
	}
	for i, s := range b.sections {
		if s.name == "connections" {
			require.Contains(t, tables[i], "| "+divergenceEvent+" |")
			continue
		}
		for _, cfg := range s.proxies {
			if strings.Count(tables[i], "\n| "+cfg.title+" |") != 1 {
				t.Errorf("the table does not have exactly one row for %s:\n%s", cfg.name, tables[i])
			}
		}
		// A figure is absent if, for example, a metric has been renamed.
		complete := s.proxyIndex(majorityName)
		if complete < 0 {
			complete = s.proxyIndex(parallaxName)
		}
		_, row, _ := strings.Cut(tables[i], "\n| "+s.proxies[complete].title+" |")
		if row, _, _ = strings.Cut(row, "\n"); strings.Contains(row, "n/a") {
			t.Errorf("a figure for Parallax is absent:\n%s", tables[i])
		}
	}
	if _, err := os.Stat(b.tempDir); err == nil {
		t.Errorf("temporary directory %s was not removed", b.tempDir)
	}
}

func TestBenchmark_ChecksGeneratedSnapshot(t *testing.T) {
	b, err := parseFlags([]string{"-quick", "-sections=snapshot", "-snapshot-mib=4"})
	require.NoError(t, err)
	var output strings.Builder
	b.out, b.logf = &output, t.Logf
	require.NoError(t, b.run(t.Context()))

	if !strings.Contains(output.String(), "\n| `parallax check-snapshot` |") {
		t.Errorf("the output has no row for the check:\n%s", &output)
	}
}

// The ratio to the baseline is computed within each round, so it is not
// affected by a host that gets slower from one round to the next.
func TestResultTable_ComputesRatiosPerRound(t *testing.T) {
	baselineCell := tableCell{proxy: relayName, figure: "get"}
	parallaxCell := tableCell{proxy: "parallax", figure: "get"}
	results := make(resultTable)
	for round := range 15 {
		slowdown := float64(round + 1)
		results[baselineCell] = append(results[baselineCell], 10*slowdown)
		results[parallaxCell] = append(results[parallaxCell], 11.8*slowdown)
	}

	if got, want := results.formatCell(parallaxName, relayName, column{figure: "get"}), "94.4 (1.18)"; got != want {
		t.Errorf("formatCell() = %q, want %q", got, want)
	}
}

func TestResultTable_SubtractsRunWithoutShadow(t *testing.T) {
	results := resultTable{
		{proxy: shadowOffName, figure: membersCPU}:              {100, 200, 300},
		{proxy: parallaxName, figure: membersCPU}:               {110, 210, 310},
		{proxy: parallaxName + olderSuffix, figure: membersCPU}: {140, 240, 340},
	}
	got := results.formatCell(parallaxName, parallaxName+olderSuffix, column{figure: membersCPU, isExtra: true})
	if want := "10.0 (0.25)"; got != want {
		t.Errorf("formatCell() = %q, want %q", got, want)
	}
}

func TestParseFlags_SkipsMissingHAProxyExceptInCI(t *testing.T) {
	args := []string{"-haproxy=/nonexistent", "-sections=overhead"}
	t.Setenv("CI", "")
	b, err := parseFlags(args)
	require.NoError(t, err)
	if s := b.sections[0]; s.proxyIndex(haproxyName) >= 0 || s.note == "" {
		t.Errorf("got rows %v and note %q, want a note instead of the row", s.proxies, s.note)
	}

	t.Setenv("CI", "true")
	if _, err := parseFlags(args); err == nil {
		t.Error("parseFlags() succeeded in CI, although the selected row cannot run")
	}
	if _, err := parseFlags(append(args, "-rows=gateway")); err != nil {
		t.Errorf("parseFlags() without the row: %v", err)
	}
}
