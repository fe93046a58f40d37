package chaos

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/inject"
)

// detectionTimeout is how long Parallax may take to report the injected
// divergence after the other faults have stopped.
const detectionTimeout = 90 * time.Second

// A divergenceTrial makes one member diverge in the middle of a series of other
// faults, and checks that Parallax reports it correctly.
type divergenceTrial struct {
	seed                 uint64
	versions             []string // the etcd version of each member
	scenario             inject.Scenario
	memberIndex          int // selects the member that is made to diverge
	stepsBeforeInjection int
	stepsAfterInjection  int

	env              *chaosEnv
	injectionStarted bool      // the member may have diverged
	injectedAt       time.Time // when the divergent member was back in the cluster
	detectionLatency time.Duration
}

// newDivergenceTrial derives a trial from seed. The seed selects one of the
// given clusters, so reproducing a trial requires the same list of etcd
// versions.
func newDivergenceTrial(seed uint64, clusters [][]string) *divergenceTrial {
	rng := rand.New(rand.NewPCG(seed, 0))
	t := &divergenceTrial{seed: seed, versions: clusters[rng.IntN(len(clusters))]}

	scenarios := inject.Scenarios()
	if !slices.Contains(t.versions, binary.Etcd37) {
		scenarios = append(scenarios, inject.Issue18667Scenario())
	}
	t.scenario = scenarios[rng.IntN(len(scenarios))]
	t.memberIndex = rng.IntN(len(t.versions))
	t.stepsBeforeInjection = rng.IntN(8)
	t.stepsAfterInjection = rng.IntN(6)
	return t
}

// String describes the parameters of the trial.
func (t *divergenceTrial) String() string {
	return fmt.Sprintf("seed %d: etcd %s, %s on m%d after %d steps (%s)", t.seed, formatVersions(t.versions),
		t.scenario.ID, t.memberIndex+1, t.stepsBeforeInjection, t.scenario.Description)
}

// run returns nil if Parallax reported the injected divergence correctly and
// reported nothing else.
func (t *divergenceTrial) run(ctx context.Context) error {
	if err := t.runChaosSteps(ctx, t.stepsBeforeInjection); err != nil {
		return err
	}
	if err := t.injectDivergence(ctx); err != nil {
		return fmt.Errorf("inject divergence: %w", err)
	}
	if err := t.runChaosSteps(ctx, t.stepsAfterInjection); err != nil {
		return err
	}
	if err := t.waitForDetection(ctx); err != nil {
		return errors.Join(err, t.checkNoFalseReports())
	}

	// Run one more step, because Parallax could still follow up with an
	// incorrect report.
	return errors.Join(t.runChaosSteps(ctx, 1), t.checkNoFalseReports())
}

// runChaosSteps runs n chaos steps and then waits until the cluster is ready.
func (t *divergenceTrial) runChaosSteps(ctx context.Context, n int) error {
	for range n {
		if err := t.env.runChaosStep(ctx); err != nil {
			return err
		}
	}
	return t.env.Cluster.WaitReady(ctx)
}

// injectDivergence makes the chosen member diverge. The background clients are
// suspended during the injection, because their writes could mask the
// divergence or be affected by the edit.
func (t *divergenceTrial) injectDivergence(ctx context.Context) error {
	t.env.traffic.Suspend()
	defer t.env.traffic.Resume()
	t.env.extraListPrefix = t.scenario.Prefix

	// Nothing has been injected yet, so any report up to now is a false
	// positive.
	if err := t.checkNoFalseReports(); err != nil {
		return err
	}

	t.injectionStarted = true
	if err := t.scenario.Inject(ctx, t.env.Cluster, t.divergentMember(), true); err != nil {
		return err
	}
	t.injectedAt = time.Now()
	return nil
}

func (t *divergenceTrial) divergentMember() *cluster.Member {
	return t.env.Cluster.Members[t.memberIndex]
}

// waitForDetection waits until Parallax has reported every finding that the
// scenario expects, and records how long that took.
func (t *divergenceTrial) waitForDetection(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, detectionTimeout)
	defer cancel()
	for _, finding := range t.scenario.Findings {
		// On a busy host, clients can grant leases faster than the members
		// respond, which makes the lease check inconclusive.
		if finding.Category == "leases" {
			t.env.traffic.Suspend()
			defer t.env.traffic.Resume()
		}
		// If revisions diverge, accept any key. Which keys differ then depends
		// on the client traffic and on the other entries in the raft log.
		if t.scenario.RevisionsDiverge {
			finding.KeyPrefix = ""
		}

		detection, err := finding.WaitForDetection(ctx, t.env.Parallax, t.env.Cluster, t.divergentMember().Name)
		if err != nil {
			return err
		}
		t.detectionLatency = max(t.detectionLatency, detection.DetectedAt.Sub(t.injectedAt))
	}
	return nil
}

// checkNoFalseReports returns an error if Parallax has reported anything that
// the injected fault does not explain.
func (t *divergenceTrial) checkNoFalseReports() error {
	memberName := ""
	if t.injectionStarted {
		memberName = t.divergentMember().Name
	}
	return t.scenario.CheckNoFalseReports(t.env.Parallax, memberName)
}
