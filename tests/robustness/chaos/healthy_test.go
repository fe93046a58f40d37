package chaos

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/linearizability"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	// roundDuration is how long clients record a history before it is checked
	// for linearizability and the cluster is restored from a backup. Longer
	// histories take longer to check.
	roundDuration = 40 * time.Second

	// minStepsPerRound is the number of chaos steps that every round runs, even
	// if they exceed roundDuration on a busy host.
	minStepsPerRound = 3

	// checkCommandTimeout limits one run of "parallax check". It is long enough
	// for the command to determine whether a member with a lower revision is
	// only lagging.
	checkCommandTimeout = 30 * time.Second
)

// These are the exit codes of "parallax check".
const (
	checkExitConsistent   = 0
	checkExitDivergent    = 1
	checkExitInconclusive = 3
)

// runHealthyChaos injects faults for the given duration, or until a round fails.
//
// The returned error describes any false positive, any violation of etcd's
// client guarantees, any rule that has not checked anything, and any failure of
// the test setup. The report is never nil.
func runHealthyChaos(ctx context.Context, env *chaosEnv, duration time.Duration) (r *report, err error) {
	r = &report{envConfig: env.envConfig, startedAt: time.Now(), checkExitCodes: map[int]int{}}
	for deadline := time.Now().Add(duration); err == nil && time.Now().Before(deadline); {
		checkCtx, stopChecks := context.WithCancel(ctx)
		endpointsFlag := "--endpoints=" + strings.Join(env.linkEndpoints(), ",")
		checkArgs := slices.Concat([]string{"check", endpointsFlag}, env.Cluster.ClientFlags())
		var checks errgroup.Group
		checks.Go(func() error { return r.runCheckCommandLoop(checkCtx, env.parallaxPath, checkArgs) })

		err = r.runRound(ctx, env, deadline)
		stopChecks()
		err = errors.Join(err, checks.Wait(), r.collectResults(env), r.err())
	}
	if err != nil {
		return r, err
	}
	if err := r.awaitLastRollback(ctx, env); err != nil {
		return r, err
	}
	return r, errors.Join(r.awaitProtection(ctx, env), r.err(), awaitEveryRule(ctx, env))
}

// awaitEveryRule waits until each rule has checked something. On a busy host, the faults can keep the
// durability rule from taking a checkpoint until they end.
func awaitEveryRule(ctx context.Context, env *chaosEnv) (idleRules error) {
	ctx, cancel := context.WithTimeout(ctx, busyHostTimeout)
	defer cancel()
	err := env.Parallax.WaitMetrics(ctx, "every rule to check something", func(metrics map[string]float64) bool {
		idleRules = parallax.CheckRulesRan(metrics)
		return idleRules == nil
	})
	return errors.Join(err, idleRules)
}

// awaitProtection waits until the second instance protects responses after the last restore.
func (r *report) awaitProtection(ctx context.Context, env *chaosEnv) error {
	ctx, cancel := context.WithTimeout(ctx, busyHostTimeout)
	defer cancel()
	before := r.numResponses("protected")
	return env.waitingParallax.WaitMetrics(ctx, "a protected response", func(metrics map[string]float64) bool {
		r.waitingMetrics = metrics
		return r.numResponses("protected") > before
	})
}

// runRound backs up the cluster, injects faults while clients record their
// history, checks that history, and restores the backup. The restore has to
// come last, because it loses acknowledged writes and would fail the
// linearizability check.
func (r *report) runRound(ctx context.Context, env *chaosEnv, deadline time.Time) error {
	r.numRounds++
	if err := env.backUpCluster(ctx); err != nil {
		return err
	}
	env.writesLargeValues.Store(true)

	// One workload connects through each instance. As a control, a third workload
	// bypasses Parallax but is subject to the same network faults.
	proxied, err := linearizability.Start(context.WithoutCancel(ctx), linearizability.Options{
		Endpoints: []string{env.Parallax.ClientURL},
		Prefix:    fmt.Sprintf("/proxied/%d/", r.numRounds),
	})
	if err != nil {
		return err
	}
	defer func() { _ = proxied.Close() }()
	waiting, err := linearizability.Start(context.WithoutCancel(ctx), linearizability.Options{
		Endpoints: []string{env.waitingParallax.ClientURL},
		Prefix:    fmt.Sprintf("/waiting/%d/", r.numRounds),
	})
	if err != nil {
		return err
	}
	defer func() { _ = waiting.Close() }()
	direct, err := linearizability.Start(context.WithoutCancel(ctx), linearizability.Options{
		Endpoints: env.linkEndpoints(),
		TLS:       env.Cluster.ClientTLS(),
		Prefix:    fmt.Sprintf("/direct/%d/", r.numRounds),
	})
	if err != nil {
		return err
	}
	defer func() { _ = direct.Close() }()

	if roundEnd := time.Now().Add(roundDuration); roundEnd.Before(deadline) {
		deadline = roundEnd
	}
	for n := 0; n < minStepsPerRound || time.Now().Before(deadline); n++ {
		if err := env.runChaosStep(ctx); err != nil {
			return err
		}
		// A scrape can fail on a busy host. That only loses one of many
		// samples.
		if metrics, err := env.Parallax.Metrics(ctx); err == nil {
			r.resourceSamples = append(r.resourceSamples, newResourceSample(metrics))
		}
	}
	if err := env.Cluster.WaitReady(ctx); err != nil {
		return err
	}

	// Checking the histories and waiting for recovery both take several
	// seconds, so do them concurrently.
	var historyChecks sync.WaitGroup
	historyChecks.Go(func() { r.proxiedWorkload.Add(proxied.Stop()) })
	historyChecks.Go(func() { r.waitingWorkload.Add(waiting.Stop()) })
	historyChecks.Go(func() { r.directWorkload.Add(direct.Stop()) })
	err = env.waitForRecovery(ctx)
	historyChecks.Wait()
	if err != nil {
		return err
	}

	env.writesLargeValues.Store(false)
	return r.rollBack(ctx, env)
}

// runCheckCommandLoop runs "parallax check" repeatedly until ctx is done. It
// returns an error unless every run finds the cluster consistent or is
// inconclusive.
//
// Every other run uses --wait=0s and so gives members no time to catch up. The
// command then has to distinguish temporary lag from a permanent revision
// offset. Every third run uses --read-keys. That tests the scan, which "parallax
// serve" pauses for most of a long run because members keep crashing.
func (r *report) runCheckCommandLoop(ctx context.Context, parallaxPath string, args []string) error {
	for n := 0; ctx.Err() == nil; n++ {
		runCtx, cancel := context.WithTimeout(ctx, checkCommandTimeout)
		flags := []string{fmt.Sprintf("--wait=%ds", n%2), fmt.Sprintf("--read-keys=%t", n%3 == 2)}
		cmd := exec.CommandContext(runCtx, parallaxPath, slices.Concat(args, flags)...)
		cmd.Env = []string{} // keep environment variables from configuring the command
		cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
		cmd.WaitDelay = busyHostTimeout
		output, err := cmd.CombinedOutput()
		cancel()
		if err := testutil.CheckNoCrash(output); err != nil {
			return err
		}

		code := cmd.ProcessState.ExitCode() // -1 if the command did not start
		// Disregard a run that was cut short by the end of the round, unless it
		// reported a divergence.
		if ctx.Err() != nil && code != checkExitDivergent {
			return nil
		}
		r.checkExitCodes[code]++
		if code != checkExitConsistent && code != checkExitInconclusive {
			return fmt.Errorf("parallax check exited with status %d: %w:\n%s", code, err, output)
		}
		wait.Sleep(ctx, time.Second)
	}
	return nil
}
