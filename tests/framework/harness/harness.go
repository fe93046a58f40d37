// Package harness provides the shared setup and assertions for end-to-end
// tests: an etcd cluster, a Parallax instance in front of it, and background
// clients.
//
//	env := harness.Start(t, harness.Options{})
//	clients := harness.StartCheckingClients(t, env.Parallax.ClientURL, "/k", 3)
//	clients.WaitForRounds(t, 100)
//	clients.Stop(t)
//	harness.AssertNoDivergence(t, env.Parallax)
//
// # Background clients
//
// [StrictClients] fail the test on the first error, and those started by
// [StartCheckingClients] also verify every response. Package load only counts
// errors and keeps going. For clients that record a history and check it with
// Porcupine, see package linearizability.
package harness

import (
	"context"
	"crypto/tls"
	"io"
	"net/http"
	"os/exec"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/process"
)

// WaitTimeout is how long [Eventually] waits for its condition.
const WaitTimeout = testutil.WaitTimeout

// RequestTimeout limits a single client request. It is generous, because tests
// look for requests that fail or hang rather than for slow ones.
const RequestTimeout = 20 * time.Second

// Eventually polls a condition until it is true, and fails the test if that
// takes longer than [WaitTimeout].
//
// Most conditions scrape another process, so the polling interval grows from 10 ms to 50 ms.
// Otherwise, a few waiting tests would use up a whole core.
func Eventually(t testing.TB, description string, cond func() bool) {
	t.Helper()
	const minInterval, maxInterval = 10 * time.Millisecond, 50 * time.Millisecond
	deadline := time.Now().Add(WaitTimeout)
	for interval := minInterval; !cond(); interval = min(interval+time.Millisecond, maxInterval) {
		if time.Now().After(deadline) {
			t.Fatalf("timed out after %v waiting for: %s", WaitTimeout, description)
		}
		time.Sleep(interval)
	}
}

// SkipUnlessFull skips a test that is too slow to run for every change.
func SkipUnlessFull(t testing.TB) {
	t.Helper()
	if !testutil.IsFull() {
		t.Skip("runs only with FULL=1 (PARALLAXTEST_FULL=1 without make)")
	}
}

// ParallaxPath returns the path of a Parallax binary without the race detector.
func ParallaxPath(t testing.TB) string {
	t.Helper()
	path, err := binary.Parallax(t.Context(), false)
	require.NoError(t, err)
	return path
}

// WithClientURL returns a copy of opts that makes Parallax listen for clients
// only at url. Each instance still gets its own admin URL.
func WithClientURL(url string, opts parallax.Options) parallax.Options {
	opts.NoClientListener = true // replace the default listener with the flag below
	opts.Flags = append([]string{"--listen-client-urls=" + url}, opts.Flags...)
	return opts
}

// EditDB stops m, calls edit with the path of its database, restarts m, and waits until the cluster
// is ready. It fails the test on any error.
//
// Beforehand, it writes the key "/last" and moves leadership away from m.
func EditDB(t testing.TB, c *cluster.Cluster, m *cluster.Member, edit func(dbPath string) error) {
	t.Helper()
	ctx := t.Context()

	// Make an unrelated key the most recent write, so that the edit does not
	// change the member's revision.
	_, err := c.Put(ctx, "/last", "v")
	require.NoError(t, err)
	require.NoError(t, c.WaitApplied(ctx))

	// Transfer leadership first, so that clients do not wait for an election.
	leader, err := c.Leader(ctx)
	require.NoError(t, err)
	if leader == m && len(c.Members) > 1 {
		require.NoError(t, c.MoveLeader(ctx, c.OtherMembers(m)[0]))
		require.NoError(t, c.WaitReady(ctx))
	}

	require.NoError(t, m.Stop())
	require.NoError(t, edit(m.DBPath()))
	require.NoError(t, m.Start(ctx))
}

// AssertNoDivergence fails the test if Parallax has reported a divergence. The reset of watches after a
// restore belongs to no incident, and does not count.
func AssertNoDivergence(t testing.TB, p *parallax.Process) {
	t.Helper()
	for _, r := range p.Records() {
		if r.Decode().Incident != "" {
			t.Errorf("Parallax reported a divergence in a healthy cluster: %s", r.Raw)
		}
	}
}

// AssertNoViolations fails the test if Parallax has reported a violation of an
// API guarantee, other than an early progress notification.
func AssertNoViolations(t testing.TB, p *parallax.Process) {
	t.Helper()
	if err := parallax.CheckNoViolations(Metrics(t, p)); err != nil {
		t.Error(err)
		for _, r := range p.Violations() {
			t.Logf("%s", r.Raw)
		}
	}
}

// WaitForMembers waits until Parallax reports that n members are up and that it
// can query every member of the cluster.
func WaitForMembers(t testing.TB, p *parallax.Process, n int) {
	t.Helper()
	Eventually(t, "Parallax to reach all members", func() bool {
		samples := Metrics(t, p)
		return parallax.Sum(samples, "parallax_member_up") == float64(n) &&
			parallax.Sum(samples, "parallax_unmonitored_members") == 0
	})
}

// Connect returns an etcd client that is closed when the test finishes.
func Connect(t testing.TB, endpoints ...string) *clientv3.Client {
	t.Helper()
	c, err := clientv3.New(clientv3.Config{Endpoints: endpoints, DialTimeout: 10 * time.Second, Logger: zap.NewNop()})
	require.NoError(t, err)
	t.Cleanup(func() { _ = c.Close() })
	return c
}

// Metrics returns the current Prometheus samples of a Parallax instance.
func Metrics(t testing.TB, p *parallax.Process) map[string]float64 {
	t.Helper()
	samples, err := p.Metrics(context.Background())
	require.NoError(t, err)
	return samples
}

// SumMetric scrapes Parallax and returns the sum of all samples of the named
// metric that have the given labels. See [parallax.Sum].
func SumMetric(t testing.TB, p *parallax.Process, name string, labels ...string) float64 {
	t.Helper()
	return parallax.Sum(Metrics(t, p), name, labels...)
}

// MemberMetrics returns the current Prometheus samples of an etcd member.
func MemberMetrics(t testing.TB, c *cluster.Cluster, m *cluster.Member) map[string]float64 {
	t.Helper()
	samples, err := parallax.ParseMetrics(HTTPGet(t, m.ClientURL+"/metrics", c.ClientTLS()))
	require.NoError(t, err)
	return samples
}

// HTTPGet fetches url and returns the response body. It fails the test unless the status is 200 OK.
// Responses from /v1/status and /v1/log must also match their schemas. tlsConfig may be nil.
func HTTPGet(t testing.TB, url string, tlsConfig *tls.Config) []byte {
	t.Helper()
	client := &http.Client{
		// Disable keep-alives, because the goroutines of an idle connection
		// would be reported as leaked.
		Transport: &http.Transport{TLSClientConfig: tlsConfig, DisableKeepAlives: true},
		Timeout:   RequestTimeout,
	}
	resp, err := client.Get(url)
	require.NoError(t, err)
	defer resp.Body.Close()

	body, err := io.ReadAll(resp.Body)
	if err != nil || resp.StatusCode != http.StatusOK {
		t.Fatalf("GET %s: status %s, error %v, body: %s", url, resp.Status, err, body)
	}
	validateReports(t, resp.Request.URL.Path, body)
	return body
}

// RunParallax runs a parallax subcommand and returns its combined stdout and
// stderr and its exit code. It fails the test if the output shows a crash.
func RunParallax(t testing.TB, args ...string) (out string, exitCode int) {
	t.Helper()
	path := ParallaxPath(t)

	cmd := exec.CommandContext(t.Context(), path, args...)
	output, err := cmd.CombinedOutput()
	if cmd.ProcessState == nil {
		t.Fatal(err)
	}
	if err := testutil.CheckNoCrash(output); err != nil {
		t.Error(err)
	}
	return string(output), cmd.ProcessState.ExitCode()
}

// RunReport runs parallax with --output=json, and returns the validated report
// and the exit code. It fails the test if the command has not ended after
// [WaitTimeout].
func RunReport(t testing.TB, args ...string) (r *report.Report, exitCode int) {
	t.Helper()
	path := ParallaxPath(t)
	var stderr testutil.LogBuffer
	ctx, cancel := context.WithTimeout(t.Context(), WaitTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, path, append(slices.Clone(args), "--output=json")...)
	cmd.Stderr = &stderr
	stdout, runErr := cmd.Output()
	r, err := reporttest.Parse(stdout)
	if err != nil {
		t.Fatalf("%v (%v)\n%s%s", err, runErr, stdout, stderr.String())
	}
	return r, cmd.ProcessState.ExitCode()
}

// ExpectReport runs parallax as [RunReport] does, and verifies its exit code and
// that its report has the given facts (see [reporttest.Facts]).
func ExpectReport(t testing.TB, args []string, wantCode int, facts ...string) {
	t.Helper()
	r, code := RunReport(t, args...)
	if code != wantCode {
		t.Errorf("%v: exit code %d, want %d: %s\n%v", args, code, wantCode, r.Summary, r.InconclusiveReasons)
	}
	reporttest.ExpectFacts(t, r, facts...)
}

// MemoryUsage returns the current and peak resident memory of a Parallax
// process.
func MemoryUsage(t testing.TB, p *parallax.Process) process.Memory {
	t.Helper()
	memory, err := process.ReadMemory(p.PID())
	require.NoError(t, err)
	return memory
}
