package simulation

import (
	"encoding/json"
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
)

var mutantsFlag = flag.Duration("mutants", 0,
	"wall-clock time that the simulation may take to catch each mutant; 0 only checks that the mutants are up to date")

// A mutant is a source edit that removes one necessary condition from a
// consistency check. The simulation must fail for every mutant. Otherwise a
// passing simulation would prove nothing about that condition.
type mutant struct {
	// name states the condition that the mutant removes.
	name string
	// file is the path of the source file, relative to the repository root.
	file string
	// original is the source text to replace. It must occur exactly once.
	original string
	// mutated is the text that replaces original. The result must compile.
	mutated string
	// caughtBy selects the tests that must fail with the mutant applied.
	caughtBy expectedFailure
}

// An expectedFailure describes how the simulation reveals a mutant.
type expectedFailure struct {
	// tests lists the top-level tests of this package to run.
	tests []string
	// message is text that the output of the failed run must contain.
	message string
}

var (
	// falsePositiveInRandomRun expects random disruptions to make the mutant
	// report a divergence in a healthy cluster.
	falsePositiveInRandomRun = expectedFailure{
		tests:   []string{"TestDetector_NoFalsePositivesUnderDisruption"},
		message: msgFalsePositive,
	}

	// falsePositiveInScenario expects a scripted scenario to make the mutant
	// report a divergence in a healthy cluster.
	falsePositiveInScenario = expectedFailure{
		tests:   []string{"TestDetector_RegressionScenarios"},
		message: msgFalsePositive,
	}

	// falseAllClearInScenario expects a scripted scenario to make the mutant
	// report a divergent cluster as consistent.
	falseAllClearInScenario = expectedFailure{
		tests:   []string{"TestDetector_RegressionScenarios", "TestDetector_NonKeyDivergenceIsNeverReportedConsistent"},
		message: msgFalseAllClear,
	}

	// missedKeyInScenario expects a scripted scenario to make the mutant overlook
	// a divergent key in a one-time check.
	missedKeyInScenario = expectedFailure{
		tests:   []string{"TestDetector_RegressionScenarios"},
		message: "divergent keys that the check found",
	}
)

var mutants = []mutant{
	{
		name:     "key check confirms a mismatch by reading again",
		file:     "shadow/kvcheck/verdict.go",
		original: `confirmedResponses(successful, second, key)`,
		mutated:  `successful, Reason("")`,
		caughtBy: falsePositiveInScenario,
	},

	{
		name: "reconnecting starts a new connection epoch",
		file: "cluster/conn.go",
		original: `
	c.maxProgress = memberProgress{}
	now := time.Now()
	c.epochStartedAt.Store(&now)
	c.epoch.Store(c.epochCounter.Add(1))`,
		mutated: `
	now := time.Now()
	c.epochStartedAt.Store(&now)
	c.epoch.CompareAndSwap(0, c.epochCounter.Add(1))`,
		caughtBy: falsePositiveInRandomRun,
	},

	// This condition matters only if a service mesh hides a restore. Eight
	// minutes of random disruptions did not produce that situation.
	{
		name:     "a member that goes backwards starts a new connection epoch",
		file:     "cluster/conn.go",
		original: `reported.memberID == before.memberID && reported.isBehind(before)`,
		mutated:  `false`,
		caughtBy: falsePositiveInScenario,
	},

	{
		name:     "revision check requires a trusted commit index",
		file:     "shadow/monitor/revision.go",
		original: `inc.commitIndexTrusted = inc.commitIndexTrusted || s.Revision > inc.firstRevision`,
		mutated:  `inc.commitIndexTrusted = true`,
		caughtBy: falsePositiveInRandomRun,
	},

	{
		name:     "revision check confirms both samples with later ones",
		file:     "shadow/monitor/revision.go",
		original: `!aheadContinues || !behindContinues`,
		mutated:  `false && (!aheadContinues || !behindContinues)`,
		caughtBy: falsePositiveInRandomRun,
	},

	{
		name:     "lease check rules out concurrent grants and revocations",
		file:     "shadow/monitor/lease.go",
		original: `if evidence.requiredNonWrites > current.maxNonWrites() {`,
		mutated:  `if true {`,
		caughtBy: falsePositiveInRandomRun,
	},

	{
		name:     "membership check requires a mismatch in three rounds",
		file:     "shadow/monitor/membership.go",
		original: `evidence.numRounds < requiredMembershipRounds`,
		mutated:  `false`,
		caughtBy: falsePositiveInRandomRun,
	},

	{
		name:     "membership check ignores members that lag behind the previous round",
		file:     "shadow/monitor/membership.go",
		original: `s.CommitIndexTrusted && s.AppliedBefore >= minIndex`,
		mutated:  `true`,
		caughtBy: falsePositiveInRandomRun,
	},

	{
		name:     "an unconfirmed mismatch prevents a consistent verdict",
		file:     "shadow/incident/incident.go",
		original: `return t.hasMonitorMismatch || len(t.keyMismatches) > 0 || t.hasDroppedMismatch()`,
		mutated:  `return false`,
		caughtBy: falseAllClearInScenario,
	},

	{
		name:     "scrub requires equal digests at the same revision",
		file:     "shadow/scrub/table.go",
		original: ` && other.hash == d.hash`,
		mutated:  ``,
		caughtBy: missedKeyInScenario,
	},
}

// TestMutants checks that the simulation catches every mutant. Without the
// -mutants flag, it only checks that the source text and the tests that each
// mutant refers to still exist.
func TestMutants(t *testing.T) {
	testNames := listTests(t)
	for _, m := range mutants {
		t.Run(m.name, func(t *testing.T) {
			if len(m.caughtBy.tests) == 0 || m.caughtBy.message == "" {
				t.Fatal("the mutant does not specify how it is caught")
			}
			for _, name := range m.caughtBy.tests {
				if !slices.Contains(testNames, name) {
					t.Fatalf("test %s does not exist: update the mutant", name)
				}
			}
			overlay := m.writeOverlay(t)
			if *mutantsFlag == 0 {
				return
			}

			// Build separately, so that a compile error cannot be mistaken for
			// a failing test.
			binary := filepath.Join(t.TempDir(), "mutant.test")
			build := exec.Command("go", "test", "-c", "-vet=off", "-overlay="+overlay, "-o="+binary, ".")
			if out, err := build.CombinedOutput(); err != nil {
				t.Fatalf("the mutant does not compile: %v\n%s", err, out)
			}

			start := time.Now()
			pattern := "^(" + strings.Join(m.caughtBy.tests, "|") + ")$"
			out, err := exec.Command(binary, "-test.run="+pattern, "-for="+mutantsFlag.String()).CombinedOutput()
			elapsed := time.Since(start).Round(time.Second)
			_, details, hasMessage := strings.Cut(string(out), m.caughtBy.message)
			if err == nil || !hasMessage {
				t.Fatalf("the mutant was not caught in %v:\n%s", elapsed, out)
			}
			t.Logf("caught after %v: %.300s", elapsed, details)
		})
	}
}

// listTests returns the names of the top-level tests in the running test
// binary.
func listTests(t *testing.T) []string {
	t.Helper()
	binary, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	out, err := exec.Command(binary, "-test.list=^Test").Output()
	if err != nil {
		t.Fatalf("listing tests: %v", err)
	}
	return strings.Fields(string(out))
}

// writeOverlay writes the mutated source file to a temporary directory and
// returns the path of a file for the go command's -overlay flag that selects
// it. It fails the test if the mutant no longer matches the source.
func (m mutant) writeOverlay(t *testing.T) string {
	t.Helper()
	sourcePath, err := filepath.Abs(filepath.Join("../../..", m.file))
	if err != nil {
		t.Fatal(err)
	}
	source, err := os.ReadFile(sourcePath)
	if err != nil {
		t.Fatal(err)
	}
	if n := strings.Count(string(source), m.original); n != 1 {
		t.Fatalf("%q occurs %d times in %s, want 1: update the mutant", m.original, n, m.file)
	}

	dir := t.TempDir()
	mutatedPath := filepath.Join(dir, "mutant.go")
	mutatedSource := strings.Replace(string(source), m.original, m.mutated, 1)
	if err := os.WriteFile(mutatedPath, []byte(mutatedSource), 0o600); err != nil {
		t.Fatal(err)
	}

	overlay, err := json.Marshal(map[string]any{"Replace": map[string]string{sourcePath: mutatedPath}})
	if err != nil {
		t.Fatal(err)
	}
	overlayPath := filepath.Join(dir, "overlay.json")
	if err := os.WriteFile(overlayPath, overlay, 0o600); err != nil {
		t.Fatal(err)
	}
	return overlayPath
}
