package main

import (
	"os"
	"slices"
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
	// In a smoke test, these sections would only repeat the section in the comment.
	repeats := []string{
		"sidecars-30",  // sidecars
		"polling",      // polling-30ms
		"harm-100ms",   // harm-2s
		"harm-10ms",    // harm-2s
		"lists-500mb",  // lists-60ms
		"reboot-large", // reboot
	}
	b.sections = slices.DeleteFunc(b.sections, func(s *section) bool { return slices.Contains(repeats, s.name) })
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
		_, row, _ := strings.Cut(tables[i], "\n| "+s.proxies[s.proxyIndex(parallaxName)].title+" |")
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

func TestBenchmark_MeasuresCommandsAtTwoSizes(t *testing.T) {
	b, err := parseFlags([]string{"-quick", "-sections=scale"})
	require.NoError(t, err)
	var output strings.Builder
	b.out, b.logf = &output, t.Logf
	require.NoError(t, b.run(t.Context()))

	require.Contains(t, output.String(), "| `repair lost-writes` |")
	require.Contains(t, output.String(), "| `GET /v1/log` |")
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

func TestResultTable_ShowsRatioColumnsOnlyForRowsThatRan(t *testing.T) {
	s := &section{
		proxies: []proxyConfig{directRow, parallaxRow},
		trials: &trialPlan{columns: []column{
			{figure: membersCPU, title: "to no proxy", ratioTo: directName},
			{figure: membersCPU, title: "to HAProxy", ratioTo: haproxyName},
		}},
	}
	table := resultTable{
		{proxy: directName, figure: membersCPU}:   {100, 200, 400},
		{proxy: parallaxName, figure: membersCPU}: {150, 220, 480},
	}.format(s)

	require.Contains(t, table, "| "+parallaxRow.title+" | 1.20 [1.10 to 1.50] |\n")
	require.NotContains(t, table, "HAProxy")
}

func TestRouteCounters_CountResponsesThatBypassTheWaitAsUnprotected(t *testing.T) {
	before, after := routeCounters{responses: 10, protected: 10}, routeCounters{responses: 60, protected: 50}
	require.InDelta(t, 40, after.percentProtectedSince(before, 100), 0.01, "half of the responses were not counted")
	require.InDelta(t, 80, after.percentProtectedSince(before, 25), 0.01, "half of the responses were watch events")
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

// An older binary may not wait for a majority by default, and refuses to do so with --shadow=false.
func TestAddOlderParallax_PassesTheWaitExplicitly(t *testing.T) {
	s := &section{
		proxies:   []proxyConfig{shadowOffConfig, noWaitConfig, defaultParallaxConfig},
		olderRows: []string{shadowOffName, noWaitName, parallaxName},
	}
	s.addOlderParallax("older")

	got := map[string]string{}
	for _, cfg := range s.proxies {
		_, args := cfg.command(&benchmark{}, &runningProxy{})
		_, got[cfg.name], _ = strings.Cut(strings.Join(args, " "), "--wait-for-majority")
	}
	require.Equal(t, map[string]string{
		"parallax": "", "parallax-before": "=true",
		"parallax-no-wait": "=false", "parallax-no-wait-before": "=false",
		"parallax-off": "", "parallax-off-before": "",
	}, got)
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
