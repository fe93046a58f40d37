package chaos

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// busyHostTimeout limits operations that normally take seconds, but can take
// much longer while other tests compete for the CPU.
const busyHostTimeout = 2 * time.Minute

// A fault is a failure or maintenance operation that a cluster must survive
// without its members diverging.
type fault struct {
	name   string
	inject func(*chaosEnv, context.Context) error

	// mayEraseDivergence means that the fault can overwrite a member's data
	// with that of a peer, which would remove an injected divergence.
	mayEraseDivergence bool
}

// A faultSkippedError explains why a fault could not be injected. It does not
// fail the run.
type faultSkippedError string

func (e faultSkippedError) Error() string { return string(e) }

// A faultShuffler picks faults in random order, and uses every fault once
// before it repeats any.
type faultShuffler struct {
	all       []fault
	remaining []fault
}

func (s *faultShuffler) next(rng *rand.Rand) fault {
	if len(s.remaining) == 0 {
		s.remaining = slices.Clone(s.all)
		rng.Shuffle(len(s.remaining), func(i, j int) {
			s.remaining[i], s.remaining[j] = s.remaining[j], s.remaining[i]
		})
	}
	f := s.remaining[0]
	s.remaining = s.remaining[1:]
	return f
}

// runChaosStep injects a member fault, a network fault or both, and then undoes
// them. The cluster may not have elected a leader yet when it returns.
func (e *chaosEnv) runChaosStep(ctx context.Context) error {
	// Half of the steps have only a member fault, a quarter have only a network
	// fault, and a quarter have both.
	choice := e.rng.IntN(4)
	hasNetworkFault := choice >= 2
	hasMemberFault := choice != 2

	if hasNetworkFault {
		if err := e.injectFault(ctx, e.networkFaults.next(e.rng)); err != nil {
			return err
		}
		e.sleepUpToMillis(ctx, 500)
	}
	if hasMemberFault {
		if err := e.injectFault(ctx, e.memberFaults.next(e.rng)); err != nil {
			return err
		}
	}
	e.sleepUpToMillis(ctx, 700)

	e.clearNetworkFaults()
	return nil
}

// injectFault logs, injects and counts a fault. A skipped fault is neither
// counted nor treated as an error.
func (e *chaosEnv) injectFault(ctx context.Context, f fault) error {
	e.t.Log(time.Now().Format(time.StampMilli), f.name)
	err := f.inject(e, ctx)
	if reason, ok := errors.AsType[faultSkippedError](err); ok {
		e.t.Logf("fault skipped: %s", reason)
		return nil
	}
	if err != nil {
		return fmt.Errorf("%s: %w", f.name, err)
	}
	e.faultCounts[f.name]++
	return nil
}

// sleepUpToMillis sleeps for a random time of less than maxMillis milliseconds.
func (e *chaosEnv) sleepUpToMillis(ctx context.Context, maxMillis int) {
	wait.Sleep(ctx, time.Duration(e.rng.IntN(maxMillis))*time.Millisecond)
}

// waitForRecovery clears all network faults and waits until the cluster is
// ready. It then waits until Parallax has compared the members again in each of
// three ways: by checking sampled client requests, by checking revisions, and
// by scanning all keys.
func (e *chaosEnv) waitForRecovery(ctx context.Context) error {
	const minKeyChecks = 10
	e.t.Log("waiting for the cluster and Parallax to recover")
	e.clearNetworkFaults()
	if err := e.Cluster.WaitReady(ctx); err != nil {
		return err
	}

	var baseline *comparisonCounts // set by the first scrape
	hasComparedAgain := func(metrics map[string]float64) bool {
		current := newComparisonCounts(metrics)
		if baseline == nil {
			baseline = &current
		}
		return current.keyChecks >= baseline.keyChecks+minKeyChecks &&
			current.monitorReads > baseline.monitorReads &&
			(current.fullScans > baseline.fullScans || e.Parallax.IsScanOnHold(ctx))
	}

	ctx, cancel := context.WithTimeout(ctx, busyHostTimeout)
	defer cancel()
	return e.Parallax.WaitMetrics(ctx, "all members to be compared again", hasComparedAgain)
}

// comparisonCounts holds the numbers of comparisons that Parallax has
// completed.
type comparisonCounts struct {
	keyChecks    float64 // comparisons of sampled client requests that found the members consistent
	monitorReads float64 // successful requests for revisions, leases and member lists
	fullScans    float64 // complete passes of the background scan over all keys
}

func newComparisonCounts(metrics map[string]float64) comparisonCounts {
	return comparisonCounts{
		keyChecks:    parallax.Sum(metrics, comparisonsMetric, `verdict="consistent"`),
		monitorReads: parallax.Sum(metrics, parallax.MemberRequestsMetric, parallax.MonitorLabel, parallax.OKLabel),
		fullScans:    parallax.Sum(metrics, "parallax_scan_passes_total", `result="complete"`),
	}
}

// backUpCluster replaces the previous backup with a copy of all members' data
// directories. This requires stopping the whole cluster, so it is counted as a
// fault.
func (e *chaosEnv) backUpCluster(ctx context.Context) error {
	if err := os.RemoveAll(e.backupDir); err != nil {
		return err
	}
	return e.injectFault(ctx, fault{
		name:   "stop all members",
		inject: func(e *chaosEnv, ctx context.Context) error { return e.Cluster.Backup(ctx, e.backupDir) },
	})
}

// restoreCluster restores all members from the latest backup while Parallax
// keeps running. Every write since that backup is lost.
func (e *chaosEnv) restoreCluster(ctx context.Context) error {
	return e.injectFault(ctx, fault{
		name:   "restore the cluster",
		inject: func(e *chaosEnv, ctx context.Context) error { return e.Cluster.Restore(ctx, e.backupDir) },
	})
}
