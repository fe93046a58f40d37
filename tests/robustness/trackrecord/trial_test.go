package trackrecord

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/check/etcdbugs"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/inject"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const (
	// detectionGracePeriod is how long a trial keeps waiting for a finding
	// after its detection target has passed. A late report is not a failure;
	// the results table shows the latency.
	detectionGracePeriod = 20 * time.Second

	// testRoleName is the etcd role that is granted additional permissions in
	// order to advance the auth revision.
	testRoleName = "reader"

	// trafficPrefix is the prefix of the keys that the background traffic
	// writes.
	trafficPrefix = "/load/"
)

// A trial is one run of a test case, or of its control, on a dedicated cluster.
type trial struct {
	*harness.Env
	*trialResult
	test         *testing.T
	parallaxPath string // the path of the Parallax binary
	testCase     testCase
	isControl    bool // the etcd version has the fix, so no member should diverge

	proxyClient *clientv3.Client // connects through Parallax; nil until startProxy is called
	traffic     *load.Traffic    // nil until startTraffic is called

	peers peerNetwork // unused unless the test case relays peer traffic

	onCrash func() // if not nil, restartAfterCrash calls it while the member is down

	divergentMember *cluster.Member
	detectableAt    time.Time // the earliest time at which Parallax could have detected the divergence
}

// A timedDetection is a finding that Parallax reported, together with its
// detection latency.
type timedDetection struct {
	inject.Detection

	// latency is the time from when the divergence became detectable until
	// Parallax reported it. It is 0 if the report came earlier.
	latency time.Duration
}

// newTrial starts the cluster for a trial that stores its outcome in result. It builds
// the binaries first, so that this does not count toward trialTimeout.
func newTrial(test *testing.T, tc testCase, isControl bool, result *trialResult) *trial {
	if isControl {
		tc.version = tc.fixedVersion
	}
	for _, version := range tc.versions() {
		_, err := binary.Etcd(test.Context(), version)
		require.NoError(test, err)
	}
	t := &trial{
		trialResult: result, test: test, parallaxPath: harness.ParallaxPath(test), testCase: tc, isControl: isControl,
	}
	test.Cleanup(func() { require.NoError(test, t.peers.close()) })
	t.Env = harness.StartCluster(test, t.clusterOptions())
	return t
}

// clusterOptions returns the configuration of the trial's cluster.
func (t *trial) clusterOptions() cluster.Options {
	scenario := t.testCase.violation
	if scenario == nil {
		opts := cluster.Options{Version: t.testCase.version, TLS: t.testCase.enableAuth, ExtraFlags: t.testCase.flags}
		if t.testCase.relayPeerTraffic {
			opts.Prepare = t.peers.attach
		}
		return opts
	}

	opts := scenario.cluster
	opts.Version = t.testCase.version
	// These bugs are races in etcd's memory. Provoking them takes thousands of quick writes, or an
	// election timeout so short that one slow sync would exceed it.
	opts.NoFsync = true
	if scenario.relayPeerTraffic {
		opts.Prepare = func(m *cluster.Member) error {
			if err := t.peers.attach(m); err != nil || scenario.cluster.Prepare == nil {
				return err
			}
			return scenario.cluster.Prepare(m)
		}
	}
	return opts
}

// enableAuthentication creates the root user and the test role, and enables
// etcd authentication. All clients are root, by the cluster's client certificate.
func enableAuthentication(ctx context.Context, c *clientv3.Client) error {
	if _, err := c.UserAdd(ctx, cluster.ClientCommonName, "track-record"); err != nil {
		return err
	}
	if _, err := c.UserGrantRole(ctx, cluster.ClientCommonName, "root"); err != nil {
		return err
	}
	if _, err := c.RoleAdd(ctx, testRoleName); err != nil {
		return err
	}
	_, err := c.AuthEnable(ctx)
	return err
}

// chosenMember returns the member to make divergent, which depends on SEED.
func (t *trial) chosenMember() *cluster.Member {
	return t.Cluster.Members[testutil.Seed(0)%uint64(len(t.Cluster.Members))]
}

// startProxy starts Parallax with its default settings and connects
// t.proxyClient to it. If any backends are given, Parallax forwards client
// traffic only to those members.
func (t *trial) startProxy(backends ...*cluster.Member) {
	var opts parallax.Options
	for _, m := range backends {
		opts.Endpoints = append(opts.Endpoints, m.ClientURL)
	}
	t.startProxyWithOptions(opts)
}

// startProxyWithOptions starts Parallax and connects t.proxyClient to it.
func (t *trial) startProxyWithOptions(opts parallax.Options) {
	t.StartParallax(t.test, opts)
	client, err := cluster.Connect([]string{t.Parallax.ClientURL}, nil)
	require.NoError(t.test, err)
	t.test.Cleanup(func() { closeClient(client) })
	t.proxyClient = client
}

func closeClient(c *clientv3.Client) {
	_ = c.Close() // only reports that the client's context was canceled
}

// startTraffic waits until Parallax can reach every member, and then starts
// light background traffic through it: one client writes keys, and another
// repeatedly lists listPrefix.
func (t *trial) startTraffic(ctx context.Context, listPrefix string) error {
	if err := t.WaitMembersUp(ctx); err != nil {
		return err
	}
	t.traffic = load.Start(ctx)
	t.traffic.Go(50*time.Millisecond, load.Put(t.proxyClient, trafficPrefix, 10))
	if err := t.waitForReadsFromAllMembers(ctx); err != nil {
		return err
	}

	// If the revisions are equal, the divergence becomes detectable only when a
	// client lists the affected keys, so measure the latency from now on.
	if t.divergentMember != nil && !t.testCase.RevisionsDiverge {
		t.markDetectable(t.divergentMember)
	}
	t.traffic.Go(250*time.Millisecond, load.Get(t.proxyClient, listPrefix, clientv3.WithPrefix()))
	return nil
}

// stopTraffic stops the background traffic, if it is running.
func (t *trial) stopTraffic() {
	if t.traffic != nil {
		t.traffic.Stop()
	}
}

// waitForReadsFromAllMembers waits until every member has responded to a new
// comparison read from Parallax. Client writes trigger those reads, so the
// background traffic must be running.
//
// A successful probe is not enough to show that Parallax can detect a
// divergence. If the probes missed a member's restart, the next comparison
// still runs into a dead connection.
func (t *trial) waitForReadsFromAllMembers(ctx context.Context) error {
	initialReads := make(map[uint64]float64) // keyed by member ID
	return t.Parallax.WaitMetrics(ctx, "Parallax to read from every member", func(samples map[string]float64) bool {
		allResponded := true
		for _, m := range t.Cluster.Members {
			memberLabel := fmt.Sprintf(`member_id="%x"`, m.ID)
			reads := parallax.Sum(samples, parallax.MemberRequestsMetric,
				memberLabel, parallax.SamplerLabel, parallax.OKLabel)
			if _, ok := initialReads[m.ID]; !ok {
				initialReads[m.ID] = reads
			}
			if reads == initialReads[m.ID] {
				allResponded = false
			}
		}
		return allResponded
	})
}

// markDetectable records that m has diverged and that Parallax can detect it
// from now on. Detection latency is measured from the last call.
func (t *trial) markDetectable(m *cluster.Member) {
	t.divergentMember = m
	t.detectableAt = time.Now()
}

// verifyReports waits until Parallax has reported every expected finding, and
// records the latencies. In a control trial, it verifies that Parallax reports
// no divergence instead.
func (t *trial) verifyReports(ctx context.Context) error {
	if t.isControl {
		return t.verifyNoDivergence(ctx)
	}

	var errs []error
	for _, finding := range t.testCase.Findings {
		waitCtx, cancel := context.WithTimeout(ctx, finding.DetectionTarget+detectionGracePeriod)
		detection, err := finding.WaitForDetection(waitCtx, t.Parallax, t.Cluster, t.divergentMember.Name)
		cancel()
		if err != nil {
			errs = append(errs, err)
			continue
		}
		latency := max(0, detection.DetectedAt.Sub(t.detectableAt))
		t.detections = append(t.detections, timedDetection{Detection: detection, latency: latency})
	}
	return errors.Join(errs...)
}

// verifyNoDivergence verifies a control run. Parallax must not log any
// divergence record during the observation time, and "parallax check" must find
// the cluster consistent.
func (t *trial) verifyNoDivergence(ctx context.Context) error {
	observeCtx, cancel := context.WithTimeout(ctx, t.testCase.controlObservationTime())
	defer cancel()
	record, err := t.Parallax.WaitRecord(observeCtx, func(parallax.Record) bool { return true })
	switch {
	case err == nil:
		return fmt.Errorf("false positive in the control run: %s", record.Raw)
	case ctx.Err() != nil:
		return context.Cause(ctx)
	case !errors.Is(err, context.DeadlineExceeded):
		return err
	}
	return t.verifyCheckCommand(ctx, false)
}

// verifyCheckCommand runs "parallax check" on the whole key space. The command
// must list every divergent key under the test case's checkPrefix, and must
// exit with status 1 if wantDivergent is true and with status 0 otherwise. It
// does nothing if the test case has no checkPrefix.
func (t *trial) verifyCheckCommand(ctx context.Context, wantDivergent bool) error {
	if t.testCase.checkPrefix == "" {
		return nil
	}
	if wantDivergent && t.traffic != nil {
		// Members are compared at their lowest revision. If a member skipped
		// writes, its revision has to advance past them before the missing keys
		// show.
		if err := t.traffic.WaitForRequests(ctx, 50); err != nil {
			return err
		}
	}

	// Stop all writes, so that the command sees the same data as the direct
	// reads.
	t.stopTraffic()
	if err := t.Cluster.WaitApplied(ctx); err != nil {
		return err
	}
	truth, err := inject.ReadGroundTruth(ctx, t.Cluster, t.testCase.checkPrefix)
	if err != nil {
		return err
	}

	output, err := t.runCheckCommand(ctx, wantDivergent)
	if err != nil {
		return err
	}
	for _, key := range truth.DivergentKeys() {
		if !bytes.Contains(output, fmt.Appendf(nil, `"key": %q`, key)) {
			return fmt.Errorf("parallax check did not report the divergent key %s: %s", key, output)
		}
	}
	return nil
}

// verifyDiagnosis verifies that "parallax check" blames only m, and lists the test
// case's bug as a possible cause. In a control, the command must find nothing.
func (t *trial) verifyDiagnosis(ctx context.Context, m *cluster.Member) error {
	output, err := t.runCheckCommand(ctx, !t.isControl)
	if err != nil || t.isControl {
		return err
	}
	var r report.Report
	if err := json.Unmarshal(output, &r); err != nil {
		return err
	}
	t.test.Logf("parallax check: %s, cause %s, differences %v", r.Status, r.Cause, r.DifferenceCounts)

	var blamedIDs []string
	for _, d := range r.Differences {
		blamedIDs = append(blamedIDs, d.DivergentMemberIDs...)
	}
	if !slices.Equal(slices.Compact(blamedIDs), []string{m.HexID()}) {
		return fmt.Errorf("parallax check did not blame only %s: %s", m.Name, output)
	}
	if bugs := etcdbugs.Summarize(etcdbugs.MatchingSymptoms(&r)); !strings.Contains(bugs, "#"+t.testCase.etcdIssue) {
		return fmt.Errorf("parallax check did not name issue %s, only %s", t.testCase.etcdIssue, bugs)
	}
	return nil
}

// runCheckCommand returns the JSON report of "parallax check", or an error if its
// exit status is not the expected one.
func (t *trial) runCheckCommand(ctx context.Context, wantDivergent bool) ([]byte, error) {
	args := []string{"check", "-ojson", "--limit=0", "--endpoints=" + strings.Join(t.Cluster.Endpoints(), ",")}
	cmd := exec.CommandContext(ctx, t.parallaxPath, append(args, t.Cluster.ClientFlags()...)...)
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	output, _ := cmd.Output() // the exit code is checked below
	if err := testutil.CheckNoCrash(stderr.Bytes()); err != nil {
		return nil, err
	}

	wantCode := 0
	if wantDivergent {
		wantCode = 1
	}
	if code := cmd.ProcessState.ExitCode(); code != wantCode {
		return nil, fmt.Errorf("parallax check exited with status %d, want %d: %s%s", code, wantCode, output, &stderr)
	}
	return output, nil
}
