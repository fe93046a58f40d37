package trackrecord

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	// maxAttempts limits the repetitions of a procedure that depends on timing.
	maxAttempts = 10

	// numControlAttempts is how often a control repeats such a procedure.
	numControlAttempts = 2

	// violationObservationTime is the minimum time for which Parallax is
	// observed for false reports at the end of a trial.
	violationObservationTime = 2 * time.Second

	pollInterval = 10 * time.Millisecond
)

// A violationScenario describes how to make etcd violate one of its API
// guarantees while the members' data stays equal.
type violationScenario struct {
	// guarantee and reason identify the violation that Parallax must report.
	guarantee string
	reason    string

	// reportDelay is how long Parallax may take to confirm a violation, if it
	// does not report it immediately.
	reportDelay time.Duration

	// cluster configures the cluster, except for its version.
	cluster cluster.Options

	// relayPeerTraffic connects the members through trial.peers.
	relayPeerTraffic bool

	// singleBackend makes Parallax relay clients only to trial.chosenMember.
	singleBackend bool

	provoke provokeFunc
}

// A provokeFunc runs the steps that trigger a bug. It decides from etcd's
// responses alone, without Parallax's reports, whether the bug occurred. It
// returns a description of the incorrect response, or "" if etcd behaved
// correctly.
type provokeFunc func(context.Context, *trial) (anomaly string, err error)

// repeatUntilAnomaly returns a provokeFunc that repeats an attempt whose
// success depends on timing.
func repeatUntilAnomaly(attempt provokeFunc) provokeFunc {
	return func(ctx context.Context, t *trial) (string, error) {
		numAttempts := maxAttempts
		if t.isControl {
			numAttempts = numControlAttempts
		}
		for range numAttempts {
			attemptCtx, cancel := context.WithCancel(ctx)
			anomaly, err := attempt(attemptCtx, t)
			if anomaly != "" || err != nil {
				// The tap sees a response after the client, and would ignore it if the
				// client had already canceled the call.
				context.AfterFunc(ctx, cancel)
				return anomaly, err
			}
			cancel()
		}
		return "", nil
	}
}

// runViolationScenario starts Parallax, provokes the violation, and verifies
// that the client and Parallax both observe it. In a control, neither may. No
// incident may open in either case.
func runViolationScenario(ctx context.Context, t *trial) error {
	scenario := t.testCase.violation
	if err := t.startGuaranteeChecks(ctx); err != nil {
		return err
	}
	anomaly, err := scenario.provoke(ctx, t)
	t.anomaly, t.detectableAt = anomaly, time.Now()
	switch {
	case err != nil:
		return err
	case t.isControl && anomaly != "":
		return fmt.Errorf("the control is affected too: the client received %s", anomaly)
	case t.isControl:
		err = t.verifyNoViolation(ctx)
	case anomaly == "":
		return errors.New("not reproduced: the client received only correct responses")
	default:
		err = t.waitForViolation(ctx)
	}
	if err != nil {
		return err
	}

	for _, r := range t.Parallax.Records() {
		if r.Decode().Incident != "" { // the reset after a rollback belongs to no incident
			return fmt.Errorf("parallax opened an incident, although no member has diverged: %s", r.Raw)
		}
	}
	return nil
}

// startGuaranteeChecks starts Parallax, and waits until the rule for the
// scenario's guarantee is active. The reference watch is enabled only for the
// scenarios that require it.
func (t *trial) startGuaranteeChecks(ctx context.Context) error {
	scenario := t.testCase.violation
	var opts parallax.Options
	if scenario.singleBackend {
		opts.Endpoints = []string{t.chosenMember().ClientURL}
	}
	if scenario.guarantee == parallax.WatchCompleteness {
		opts.Flags = []string{parallax.WatchCompletenessFlag}
	}
	if scenario.guarantee == parallax.Durability {
		opts.Flags = []string{"--state-dir=" + t.parallaxStateDir()}
	}
	t.startProxyWithOptions(opts)

	switch scenario.guarantee {
	case parallax.WatchCompleteness:
		return t.Parallax.WaitMetrics(ctx, "the reference watch to start", func(samples map[string]float64) bool {
			return parallax.Sum(samples, "parallax_reference_watch_revision") > 0
		})
	case parallax.LinearizableRead:
		return t.Parallax.WaitMetrics(ctx, "Parallax to check a read", func(samples map[string]float64) bool {
			_, err := t.proxyClient.Get(ctx, "/unrelated")
			return err == nil && parallax.CheckRulesRan(samples, scenario.guarantee) == nil
		})
	}
	return nil
}

// waitForViolation waits until the expected violation is in the divergence log
// and in the metrics, and records the latency. It then leaves Parallax some
// time in which it could wrongly open an incident.
func (t *trial) waitForViolation(ctx context.Context) error {
	scenario := t.testCase.violation
	name := scenario.guarantee + "/" + scenario.reason
	waitCtx, cancel := context.WithTimeout(ctx, scenario.reportDelay+detectionGracePeriod)
	defer cancel()
	err := poll(waitCtx, func() (bool, error) {
		for _, record := range t.Parallax.Violations() {
			violation := record.Decode()
			if string(violation.Guarantee) == scenario.guarantee && violation.Reason == scenario.reason {
				t.detections = []timedDetection{{latency: max(0, record.ReceivedAt.Sub(t.detectableAt))}}
				return true, nil
			}
		}
		return false, nil
	})
	if err != nil {
		return fmt.Errorf("the client received %s, but Parallax did not report %s: %w", t.anomaly, name, err)
	}

	wait.Sleep(ctx, violationObservationTime)
	samples, err := t.Parallax.Metrics(ctx)
	if err == nil && parallax.GuaranteeCounts(samples, parallax.GuaranteeViolationsMetric)[name] == 0 {
		err = fmt.Errorf("parallax logged the violation %s, but did not count it", name)
	}
	return err
}

// verifyNoViolation verifies that Parallax has checked the scenario's guarantee,
// and that it reports no violation of any guarantee.
func (t *trial) verifyNoViolation(ctx context.Context) error {
	scenario := t.testCase.violation
	wait.Sleep(ctx, max(violationObservationTime, scenario.reportDelay))

	// A single voter has no recorded key, whose verification would count as a check.
	// There, a checkpoint that follows the cluster shows that the rule is active.
	isUncounted := scenario.guarantee == parallax.Durability && len(t.Cluster.Members) == 1
	if isUncounted {
		if _, err := t.writeAndWaitUntilRecorded(ctx, "/control"); err != nil {
			return err
		}
	}
	waitCtx, cancel := context.WithTimeout(ctx, detectionGracePeriod)
	defer cancel()
	var counts map[string]int
	err := t.Parallax.WaitMetrics(waitCtx, "a check of "+scenario.guarantee, func(samples map[string]float64) bool {
		counts = parallax.GuaranteeCounts(samples, parallax.GuaranteeViolationsMetric)
		return isUncounted || parallax.CheckRulesRan(samples, scenario.guarantee) == nil
	})
	if err == nil && len(counts) > 0 {
		err = fmt.Errorf("false positive in the control run: %v", counts)
	}
	return err
}

// putRepeatedly writes key n times through Parallax, and returns the last
// revision.
func (t *trial) putRepeatedly(ctx context.Context, key string, n int) (revision int64, err error) {
	for range n {
		resp, err := t.proxyClient.Put(ctx, key, "v")
		if err != nil {
			return 0, err
		}
		revision = resp.Header.Revision
	}
	return revision, nil
}

// waitForMemberMetric waits until the named metric of m is positive.
func waitForMemberMetric(ctx context.Context, m *cluster.Member, name string) error {
	ctx, cancel := context.WithTimeout(ctx, harness.RequestTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, m.ClientURL+"/metrics", nil)
	if err != nil {
		return err
	}
	req.Close = true // an idle connection would be reported as a leak
	err = poll(ctx, func() (bool, error) {
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			return false, err
		}
		defer resp.Body.Close()
		text, err := io.ReadAll(resp.Body)
		if err != nil {
			return false, err
		}
		samples, err := parallax.ParseMetrics(text)
		return parallax.Sum(samples, name) > 0, err
	})
	if err != nil {
		return fmt.Errorf("wait for %s on %s: %w", name, m.Name, err)
	}
	return nil
}

// poll calls isDone repeatedly until it returns true or an error, or until ctx
// is done.
func poll(ctx context.Context, isDone func() (bool, error)) error {
	for ctx.Err() == nil {
		if done, err := isDone(); done || err != nil {
			return err
		}
		wait.Sleep(ctx, pollInterval)
	}
	return context.Cause(ctx)
}
