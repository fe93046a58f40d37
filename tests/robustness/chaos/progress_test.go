package main

import (
	"context"
	"os"
	"strings"
	"testing"
	"time"
)

// saveAndResume simulates a run with the given mode and flags that was
// interrupted after making the saved progress. It returns the options that
// -resume then produces.
func saveAndResume(t *testing.T, mode, flags string, saved progress) options {
	t.Helper()
	original, err := parseFlags(mode, strings.Fields(flags))
	if err != nil {
		t.Fatal(err)
	}
	saved.Args, saved.path = original.progress.Args, original.progress.path
	if err := saved.save(); err != nil {
		t.Fatal(err)
	}

	resumed, err := parseFlags(mode, []string{"-resume"})
	if err != nil || resumed.seed != original.seed || resumed.numTrials != original.numTrials ||
		resumed.duration != original.duration || len(resumed.clusters) != len(original.clusters) {
		t.Fatalf("resumed options = %+v, %v; want %+v", resumed, err, original)
	}
	return resumed
}

// A resumed run does not repeat completed work, and still reports the failures
// that occurred before the interruption.
func TestResume_SkipsCompletedWorkAndKeepsFailures(t *testing.T) {
	t.Chdir(t.TempDir())
	// With a canceled context, any attempt to start a cluster fails
	// immediately.
	ctx, cancel := context.WithCancel(t.Context())
	cancel()

	_, err := parseFlags(modeStorms, []string{"-resume"})
	if err == nil || !strings.Contains(err.Error(), "no run was interrupted") {
		t.Errorf("resume without a progress file: got error %v, want \"no run was interrupted\"", err)
	}

	// A failed trial is still reported.
	opts := saveAndResume(t, modeStorms, "-count 3 -etcd 3.6.16",
		progress{NumTrialsRun: 3, FailedTrialSeeds: []string{"6"}})
	if err := runDivergenceTrials(ctx, t.Context(), opts); err == nil || !strings.HasSuffix(err.Error(), "SEED=6") {
		t.Errorf("resume after a failed trial: got error %v, want suffix SEED=6", err)
	}

	// A false positive is still reported.
	failedSession := sessionResult{ClusterIndex: 0}
	failedSession.updateFromReport(&report{elapsed: time.Minute, falsePositives: []string{"{}"}})
	opts = saveAndResume(t, modeHealthy, "-duration 5m -etcd 3.6.16,mixed", progress{Sessions: []sessionResult{
		{ClusterIndex: 0, Duration: 2 * time.Minute},
		{ClusterIndex: 1, Duration: 5 * time.Minute},
		failedSession,
	}})
	if err := runHealthyCommand(ctx, t.Context(), opts); err == nil || err.Error() != "1 false positives:\n{}" {
		t.Errorf("resume after a false positive: got error %v, want only that false positive", err)
	}

	// Growth in the saved resource samples is still detected and plotted.
	samples := make([]resourceSample, 100)
	for i := range samples {
		samples[i] = newResourceSample(time.Duration(i)*time.Minute, map[string]float64{"go_goroutines": float64(i)})
	}
	opts = saveAndResume(t, modeHealthy, "-duration 1h", progress{Sessions: []sessionResult{
		{Duration: time.Minute},
		{Duration: time.Hour, ResourceSamples: samples},
	}})
	err = runHealthyCommand(ctx, t.Context(), opts)
	if err == nil || !strings.Contains(err.Error(), "goroutines grew") {
		t.Errorf("resume after a goroutine leak: got error %v, want \"goroutines grew\"", err)
	}
	// Each of the four charts has an SVG "L" command for every sample but the
	// first.
	if svg, err := os.ReadFile("bin/soak.svg"); err != nil || strings.Count(string(svg), "L") < 4*(len(samples)-1) {
		t.Errorf("the plot does not contain the samples of the second session: %v\n%s", err, svg)
	}

	// A corrupt progress file produces an error that names the file.
	progressPath := opts.progress.path
	if err := os.WriteFile(progressPath, []byte(`{"Args":`), 0o600); err != nil {
		t.Fatal(err)
	}
	_, err = parseFlags(modeHealthy, []string{"-resume"})
	if err == nil || !strings.Contains(err.Error(), progressPath+": ") {
		t.Errorf("resume with a corrupt progress file: got error %v, want it to name %s", err, progressPath)
	}
}
