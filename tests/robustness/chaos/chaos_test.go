package main

import (
	"errors"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/robustness/linearizability"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// clusterSemaphore limits the tests to two etcd clusters at a time. More
// clusters would starve each other of CPU.
var clusterSemaphore = make(chan struct{}, 2)

// parallelWithClusterLimit calls t.Parallel and then acquires clusterSemaphore
// until the test finishes.
func parallelWithClusterLimit(t *testing.T) {
	t.Parallel()
	clusterSemaphore <- struct{}{}
	t.Cleanup(func() { <-clusterSemaphore })
}

// buildParallax returns the path of a Parallax binary, which has the race
// detector enabled if E2E_RACE is set.
func buildParallax(t *testing.T) string {
	t.Helper()
	path, err := binary.Parallax(t.Context(), binary.RaceEnabled())
	if err != nil {
		t.Fatal(err)
	}
	return path
}

// Parallax does not report a consistent cluster as divergent, whichever faults
// occur (the no false positives guarantee in docs/design/guarantees.md).
// "make chaos" runs the same scenario for longer.
func TestChaos_NoFalsePositivesOnHealthyCluster(t *testing.T) {
	parallaxPath := buildParallax(t)
	clusters, err := parseClusterVersions(strings.Join(append(binary.EtcdVersions(), "mixed"), ","))
	if err != nil {
		t.Fatal(err)
	}
	for i, versions := range clusters {
		t.Run(formatVersions(versions), func(t *testing.T) {
			parallelWithClusterLimit(t)
			cfg := envConfig{versions: versions, seed: rand.Uint64(), parallaxPath: parallaxPath, logf: t.Logf}
			cfg.auth = i%2 == 1
			noCheckpoint := func(*report) error { return nil }
			r, err := runHealthyChaos(t.Context(), t.Context(), cfg, 15*time.Second, noCheckpoint)
			t.Log(r)
			if err != nil {
				t.Error(err)
			}

			// These minimums hold after a single round, however busy the host
			// is.
			if len(r.faultCounts) < 3 || r.sumMetric(checksMetric, `verdict="consistent"`) < 20 ||
				r.numScanReads() == 0 || len(r.resourceSamples) == 0 || r.watchCounts["events"] == 0 {
				t.Error("too few faults or comparisons were run to rule out false positives")
			}
		})
	}
}

// Despite concurrent faults, Parallax reports the divergent member and its
// keys, and reports nothing else. "make storms" runs more of these trials.
func TestChaos_DetectsInjectedDivergence(t *testing.T) {
	parallaxPath := buildParallax(t)
	clusters, err := parseClusterVersions(strings.Join(binary.EtcdVersions(), ","))
	if err != nil {
		t.Fatal(err)
	}
	for range 5 {
		trial := newDivergenceTrial(uint64(rand.Uint32()), clusters)
		t.Run(trial.scenario.ID, func(t *testing.T) {
			parallelWithClusterLimit(t)
			err := trial.run(t.Context(), parallaxPath, t.Logf)
			t.Logf("%v: detected after %v", trial, trial.detectionLatency)
			if err != nil {
				t.Errorf("make storms COUNT=1 SEED=%d: %v", trial.seed, err)
			}
		})
	}
}

// The same seed always produces the same trial, and different seeds cover all
// scenarios that apply to the chosen etcd version.
func TestNewDivergenceTrial_IsDeterminedBySeed(t *testing.T) {
	clusters, err := parseClusterVersions("3.5.35,3.6.16,3.7.3")
	if err != nil {
		t.Fatal(err)
	}
	scenarioIDs := make(map[string]bool)
	for seed := range uint64(200) {
		first, second := newDivergenceTrial(seed, clusters), newDivergenceTrial(seed, clusters)
		if first.String() != second.String() || first.stepsAfterInjection != second.stepsAfterInjection {
			t.Errorf("seed %d produced two different trials: %v and %v", seed, first, second)
		}
		scenarioIDs[first.scenario.ID] = true
		if first.scenario.ID == "18667" && first.versions[0] == binary.Etcd37 {
			t.Errorf("seed %d chose issue 18667 for etcd 3.7, which does not have that bug", seed)
		}
	}
	if len(scenarioIDs) != 10 {
		t.Errorf("200 trials covered %d scenarios, want all 10", len(scenarioIDs))
	}
}

func TestReport_AllowsOnlyViolationsCausedByRestores(t *testing.T) {
	// In each history, "r" is a restore and "v" is a durability violation.
	durability := parallax.GuaranteeViolationsMetric + `{guarantee="durability",reason="other"}`
	for history, wantErr := range map[string]bool{
		"": false, "r": false, "rvrrv": false, "v": true, "vr": true, "rvv": true, "rrvv": true, "rvvr": true,
	} {
		r := &report{metrics: map[string]float64{}}
		for _, event := range history {
			if event == 'r' {
				r.rollbacks = append(r.rollbacks, &rollback{numEarlierViolations: int(r.metrics[durability])})
			} else {
				r.metrics[durability]++
			}
		}
		if err := r.err(); (err != nil) != wantErr {
			t.Errorf("history %q: err() = %v, want an error: %t", history, err, wantErr)
		}
	}

	r := &report{}
	r.metrics = map[string]float64{parallax.GuaranteeViolationsMetric + `{guarantee="watch_order",reason="other"}`: 1}
	if r.err() == nil {
		t.Error("err() = nil, although watch_order was violated")
	}
}

func TestReport_SummarizesRunAndFailures(t *testing.T) {
	const switchLine = `{"msg":"switched to another cluster","reason":"accepted"}`
	r := &report{
		envConfig:   envConfig{versions: []string{"3.7.3", "3.6.16", "3.6.16"}},
		faultCounts: map[string]int{"compact": 1, "delay": 2},
		metrics:     map[string]float64{checksMetric + `{verdict="consistent"}`: 120},
		parallaxLog: []byte(switchLine),
		rollbacks: []*rollback{
			{before: 90, after: 10, recovered: 20},
			{before: 90, after: 20, recovered: 95, logOffset: len(switchLine)},
			{before: 99, after: 30, recovered: 40, logOffset: len(switchLine)},
		},
	}
	r.proxiedWorkload.Add(linearizability.Report{Completed: 7, ErrorCounts: map[string]int{"Unavailable": 1}})
	r.proxiedWorkload.Add(linearizability.Report{Completed: 5, ErrorCounts: map[string]int{"Unavailable": 2}})

	text := r.String()
	for _, want := range []string{
		"etcd 3.6.16 and 3.7.3",
		"3: map[compact:1 delay:2]",
		"12 calls completed",
		"Unavailable:3",
		"120 checks consistent",
		"restore 1, from revision 90 to 10: most voters had been replaced",
		"restore 2, from revision 90 to 20: new writes had reached revision 95",
		"restore 3, from revision 99 to 30: UNEXPLAINED",
		"false positives 0",
	} {
		if !strings.Contains(text, want) {
			t.Errorf("the report does not contain %q:\n%s", want, text)
		}
	}
	if err := r.err(); err != nil {
		t.Errorf("err() = %v for a successful run, want nil", err)
	}

	r.falsePositives = []string{"{}"}
	r.directWorkload.Add(linearizability.Report{Violation: errors.New("read twice")})
	err := r.err()
	if err == nil || !strings.Contains(err.Error(), "1 false positives") ||
		!strings.Contains(err.Error(), "read twice") {
		t.Errorf("err() = %v, want both the false positive and the violation", err)
	}
}
