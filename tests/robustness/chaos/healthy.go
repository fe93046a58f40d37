package main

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
	"github.com/etcd-parallax/parallax/tests/framework/command"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
	"github.com/etcd-parallax/parallax/tests/robustness/linearizability"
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

// runHealthyCommand implements "chaos healthy". It tests each configured
// cluster in turn, and then checks Parallax's resource usage for growth.
func runHealthyCommand(ctx, interrupted context.Context, opts options) (err error) {
	for i := range opts.clusters {
		err = errors.Join(err, opts.runSession(ctx, interrupted, i))
	}
	return errors.Join(err, opts.progress.checkResourceUsage(opts.etcdVersions))
}

// runSession injects faults into the cluster with the given index, for the part
// of the duration that earlier, interrupted sessions have not used up. If an
// earlier session on that cluster failed, it returns that failure instead.
func (o options) runSession(ctx, interrupted context.Context, clusterIndex int) error {
	remaining := o.duration
	for _, earlier := range o.progress.Sessions {
		if earlier.ClusterIndex != clusterIndex {
			continue
		}
		fmt.Print(earlier.Report)
		if earlier.Failure != "" {
			return errors.New(earlier.Failure)
		}
		remaining -= earlier.Duration
	}
	if remaining <= 0 || interrupted.Err() != nil {
		return nil
	}

	cfg := envConfig{
		versions:     o.clusters[clusterIndex],
		seed:         o.seed + uint64(len(o.progress.Sessions)),
		parallaxPath: o.parallaxPath,
		auth:         o.auth,
		logf:         command.Logf,
	}
	o.progress.Sessions = append(o.progress.Sessions, sessionResult{ClusterIndex: clusterIndex})
	session := &o.progress.Sessions[len(o.progress.Sessions)-1]
	checkpoint := func(r *report) error {
		session.updateFromReport(r)
		return o.progress.save()
	}

	r, err := runHealthyChaos(ctx, interrupted, cfg, remaining, checkpoint)
	fmt.Print(r)
	// Do not record an error as a failure after an interruption, because the
	// same signal may also have terminated the members.
	if err != nil && interrupted.Err() == nil {
		session.Failure = err.Error()
	}
	return errors.Join(err, checkpoint(r))
}

// runHealthyChaos starts a cluster and injects faults for the given duration,
// or until interrupted is done. It calls checkpoint after each successful
// round.
//
// The returned error describes any false positive, any violation of etcd's
// client guarantees, any rule that has not checked anything, and any failure of
// the test setup. The report is never nil.
func runHealthyChaos(
	ctx, interrupted context.Context, cfg envConfig, duration time.Duration, checkpoint func(*report) error,
) (*report, error) {
	r := &report{envConfig: cfg, startedAt: time.Now(), checkExitCodes: map[int]int{}}
	env, err := newChaosEnv(ctx, cfg)

	deadline := time.Now().Add(duration)
	for err == nil && time.Now().Before(deadline) && interrupted.Err() == nil {
		checkCtx, stopChecks := context.WithCancel(ctx)
		endpointsFlag := "--endpoints=" + strings.Join(env.linkEndpoints(), ",")
		checkArgs := slices.Concat([]string{"check", endpointsFlag}, env.Cluster.ClientFlags())
		var checks errgroup.Group
		checks.Go(func() error { return r.runCheckCommandLoop(checkCtx, checkArgs) })

		err = r.runRound(ctx, interrupted, env, deadline)
		stopChecks()
		err = errors.Join(err, checks.Wait())
		if err == nil {
			err = errors.Join(r.collectResults(env), checkpoint(r))
		}
	}

	if env.Parallax != nil {
		err = errors.Join(err, r.collectResults(env))
	}
	if err == nil && r.numRounds > 0 {
		err = parallax.CheckRulesRan(r.metrics)
	}
	err = env.WithDiagnostics(errors.Join(err, r.err()))
	return r, errors.Join(err, env.close())
}

// runRound backs up the cluster, injects faults while clients record their
// history, checks that history, and restores the backup. The restore has to
// come last, because it loses acknowledged writes and would fail the
// linearizability check.
func (r *report) runRound(ctx, interrupted context.Context, env *chaosEnv, deadline time.Time) error {
	r.numRounds++
	if err := env.backUpCluster(ctx); err != nil {
		return err
	}
	env.writesLargeValues.Store(true)

	// One workload connects through Parallax. As a control, a second workload
	// bypasses Parallax but is subject to the same network faults.
	proxied, err := linearizability.Start(context.WithoutCancel(ctx), linearizability.Options{
		Endpoints: []string{env.Parallax.ClientURL},
		Prefix:    fmt.Sprintf("/proxied/%d/", r.numRounds),
	})
	if err != nil {
		return err
	}
	defer func() { _ = proxied.Close() }()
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
	for n := 0; (n < minStepsPerRound || time.Now().Before(deadline)) && interrupted.Err() == nil; n++ {
		if err := env.runChaosStep(ctx); err != nil {
			return err
		}
		// A scrape can fail on a busy host. That only loses one of many
		// samples.
		if metrics, err := env.Parallax.Metrics(ctx); err == nil {
			r.resourceSamples = append(r.resourceSamples, newResourceSample(time.Since(r.startedAt), metrics))
		}
	}
	if err := env.Cluster.WaitReady(ctx); err != nil {
		return err
	}

	// Checking the histories and waiting for recovery both take several
	// seconds, so do them concurrently.
	var historyChecks sync.WaitGroup
	historyChecks.Go(func() { r.proxiedWorkload.Add(proxied.Stop()) })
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
// offset.
func (r *report) runCheckCommandLoop(ctx context.Context, args []string) error {
	for n := 0; ctx.Err() == nil; n++ {
		runCtx, cancel := context.WithTimeout(ctx, checkCommandTimeout)
		cmd := exec.CommandContext(runCtx, r.parallaxPath, append(args, fmt.Sprintf("--wait=%ds", n%2))...)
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
