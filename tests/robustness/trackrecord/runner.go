package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/command"
)

const (
	// trialTimeout limits one trial, including the startup of its cluster. It
	// allows for a host that is busy with other work.
	trialTimeout = 5 * time.Minute

	// maxConcurrentTrials is low, because every trial runs three etcd members.
	maxConcurrentTrials = 2
)

// A runner runs the trials of the selected test cases and collects their
// results.
type runner struct {
	parallaxPath string // the path of the Parallax binary

	mu      sync.Mutex
	results resultsByName
}

// A trialResult is the outcome of one run of a test case or of its control.
type trialResult struct {
	detections []timedDetection

	// etcdAlarm describes which members etcd's own corruption check raised an
	// alarm for. It is empty if that check was not run.
	etcdAlarm string

	// anomaly describes the incorrect response that a client received, if the
	// test case violates an API guarantee.
	anomaly string

	err error // nil if the trial passed
}

// resultsByName maps the name of a test case or control to its results, one per
// round.
type resultsByName map[string][]trialResult

// runAll runs every test case and its control once per round. A failed trial is
// recorded in r.results rather than returned as an error.
func (r *runner) runAll(ctx context.Context, cases []testCase, rounds int) error {
	if err := r.buildBinaries(ctx, cases); err != nil {
		return err
	}

	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(maxConcurrentTrials)
	for round := range rounds {
		// Several test cases can share a control, which is run only once per
		// round.
		startedControls := make(map[string]bool)
		for _, tc := range cases {
			group.Go(func() error { return r.runAndRecordTrial(ctx, tc, round, false) })
			if name := tc.controlName(); name != "" && !startedControls[name] {
				startedControls[name] = true
				group.Go(func() error { return r.runAndRecordTrial(ctx, tc, round, true) })
			}
		}
	}
	return group.Wait()
}

// buildBinaries builds Parallax and all required etcd versions in advance, so
// that the build time does not count toward the timeout of a trial.
func (r *runner) buildBinaries(ctx context.Context, cases []testCase) (err error) {
	for _, tc := range cases {
		versions := []string{tc.version, cmp.Or(tc.fixedVersion, tc.version), cmp.Or(tc.upgradeVersion, tc.version)}
		for _, version := range versions {
			if _, err := binary.Etcd(ctx, version); err != nil {
				return err
			}
		}
	}
	r.parallaxPath, err = binary.Parallax(ctx, false)
	return err
}

// runAndRecordTrial runs one trial of tc or of its control, and logs and stores
// the result. It returns an error only if ctx is canceled.
func (r *runner) runAndRecordTrial(ctx context.Context, tc testCase, round int, isControl bool) error {
	name, status := tc.name(), "detected"
	if isControl {
		name, status = tc.controlName(), "nothing reported"
		tc.version = tc.fixedVersion
	}

	start := time.Now()
	result := r.runTrial(ctx, tc, round, isControl)
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	if result.err != nil {
		status = "FAILED\n    " + strings.ReplaceAll(result.err.Error(), "\n", "\n    ")
	}
	command.Logf("%-30s round %d, %v: %s", name, round+1, time.Since(start).Round(time.Second), status)

	r.mu.Lock()
	defer r.mu.Unlock()
	r.results[name] = append(r.results[name], result)
	return nil
}

// runTrial runs tc or its control on a new cluster. In the first round of a
// real etcd bug, it also records how etcd's own corruption check reacts to the
// divergence.
func (r *runner) runTrial(ctx context.Context, tc testCase, round int, isControl bool) (result trialResult) {
	ctx, cancel := context.WithTimeoutCause(ctx, trialTimeout, fmt.Errorf("trial timed out after %v", trialTimeout))
	defer cancel()
	t, err := newTrial(ctx, r.parallaxPath, tc, round, isControl)
	defer func() { result.err = errors.Join(result.err, t.close()) }()
	if err != nil {
		return trialResult{err: err}
	}

	err = tc.reproduce(ctx, t)
	hasDiverged := !isControl && tc.violation == nil && tc.latentDamage == ""
	if err == nil && hasDiverged {
		err = errors.Join(t.verifyCheckCommand(ctx, true), tc.CheckNoFalseReports(t.Parallax, t.divergentMember.Name))
	}
	if err == nil && hasDiverged && round == 0 && tc.etcdIssue != "" {
		result.etcdAlarm, err = t.describeEtcdCorruptionCheck(ctx)
	}

	result.detections = t.detections
	result.anomaly = t.anomaly
	result.err = t.WithDiagnostics(err)
	return result
}
