package e2e

import (
	"cmp"
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/linearizability"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// These are the two forms of an incident's Writes line.
const (
	noWriteLost       = "none that this proxy acknowledged were lost since the members last agreed"
	lostWritesUnknown = "some may have been lost"
)

// A safetyCase describes a run in which clients of two instances read and conditionally
// write a few keys, while one member skips a write of another key.
type safetyCase struct {
	name        string
	cluster     cluster.Options // TLS also enables authentication
	isSaturated bool
	leaderSkips bool
	isControl   bool // turns off --wait-for-majority
	flags       []string
}

// TestMajoritySafety_HidesDivergentMember is not parallel, because responses are unprotected
// if other tests delay the members by a second.
func TestMajoritySafety_HidesDivergentMember(t *testing.T) {
	// Their number is odd, so that each alternates between a follower and the leader.
	cases := []safetyCase{
		{name: "plain"},
		{name: "TLS and authentication", cluster: cluster.Options{TLS: true}},
		{name: "saturated", isSaturated: true},
		{name: "five members", cluster: cluster.Options{Size: 5}},
		{name: "etcd 3.5", cluster: cluster.Options{Version: binary.Etcd35}},
	}
	for i := range testSize(3, 50) {
		tc := cases[i%len(cases)]
		tc.leaderSkips = i%2 == 1
		t.Run(fmt.Sprintf("%02d %s leader=%t", i, tc.name, tc.leaderSkips), func(t *testing.T) {
			harness.RepeatIfSkipped(t, func(t *testing.T) { require.NoError(t, tc.run(t).Violation) })
		})
	}
	t.Run("only endpoint", func(t *testing.T) { harness.RepeatIfSkipped(t, testWithholdingOnOnlyEndpoint) })
}

// testWithholdingOnOnlyEndpoint sends a disputed write to the divergent member. In the other cases, the
// drain may come before any such write, so they can pass even if Parallax would never withhold a response.
func testWithholdingOnOnlyEndpoint(t *testing.T) {
	c := startPatientCluster(t)
	m := pickFollower(t, c)
	p := startWaitingProxy(t, []string{m.ClientURL})
	waitForAgreement(t, p)
	require.NoError(t, p.WaitProtected(t.Context()))
	client, stalls := harness.Connect(t, p.ClientURL), harness.MonitorStalls(t, c.Members...)

	skipWrite(t, m)
	harness.Eventually(t, "the response to be withheld", func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), harness.RequestTimeout)
		defer cancel()
		isAbsent, startedAt := clientv3.Compare(clientv3.ModRevision(skippedKey), "=", 0), time.Now()
		if resp, err := client.Txn(ctx).If(isAbsent).Then(clientv3.OpPut(skippedKey, "lost")).Commit(); err == nil {
			if resp.Header.MemberId != m.ID {
				harness.SkipUnexposed(t, p, "the member was drained before the write", m)
			}
			harness.SkipIfStallCoveredWrites(t, stalls, p, cluster.Since(startedAt))
			t.Fatalf("the client got the divergent member's response, with succeeded=%t", resp.Succeeded)
		}
		return majorityOf(t, p).Withheld > 0
	})
}

// TestMajoritySafety_ControlIsHarmed shows that each check can fail without the flag.
func TestMajoritySafety_ControlIsHarmed(t *testing.T) {
	harness.SkipUnlessFull(t)
	var total linearizability.Report
	for i := range 10 {
		t.Run(fmt.Sprint(i), func(t *testing.T) {
			total.Add(safetyCase{isControl: true, leaderSkips: i%2 == 1}.run(t))
		})
		if total.IsIllegal && total.LostWrites > 0 && total.PhantomEvents > 0 {
			return
		}
	}
	t.Error("want a history that is not linearizable, a lost write, and an event that the majority lacks")
}

// TestMajoritySafety_ClaimsNothingWithoutProof covers an instance without the wait, and one
// that has acknowledged a write while its comparisons were paused.
func TestMajoritySafety_ClaimsNothingWithoutProof(t *testing.T) {
	t.Parallel()
	c := startPatientCluster(t)
	m := pickFollower(t, c)
	plain := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(),
		Flags: []string{"--wait-for-majority=false"}})
	paused := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(),
		PauseFile: filepath.Join(t.TempDir(), "paused")})
	waitForAgreement(t, plain)
	waitForAgreement(t, paused)
	require.NoError(t, paused.SetShadowPaused(t.Context(), true))

	skipWrite(t, m)
	client := harness.Connect(t, paused.ClientURL)
	harness.Eventually(t, "an unprotected write", func() bool {
		_, err := client.Put(t.Context(), "/unprotected", "v")
		return err == nil
	})
	require.NoError(t, paused.SetShadowPaused(t.Context(), false))
	assertWritesLine(t, plain, lostWritesUnknown)
	assertWritesLine(t, paused, lostWritesUnknown)
}

// TestMajoritySafety_KeepsClaimAfterRepair replaces a divergent member whose revision is behind or
// ahead. Neither must look like a rollback. The test has an unprotected connection after the member
// has been removed, when it can no longer lose a write.
func TestMajoritySafety_KeepsClaimAfterRepair(t *testing.T) {
	t.Parallel()
	for name, op := range map[string]string{"behind": ">", "ahead": "="} {
		t.Run(name, func(t *testing.T) { testClaimAfterRepair(t, op) })
	}
}

func testClaimAfterRepair(t *testing.T, op string) {
	t.Parallel()
	c := startPatientCluster(t)
	m := pickFollower(t, c)
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints()})
	waitForAgreement(t, p)
	skipWrite(t, m)
	waitForOnlyDrain(t, p, m)
	require.NoError(t, p.WaitProtected(t.Context()))
	putIfSkippedKey(t, harness.Connect(t, p.ClientURL), op, "/later/", 5)
	assertWritesLine(t, p, noWriteLost)

	require.NoError(t, c.Remove(t.Context(), m))
	harness.Eventually(t, "the removal to be seen", func() bool {
		r, _ := harness.RunReport(t, "status", "--admin="+p.AdminURL)
		return r.Member(m.HexID()) == nil
	})
	socket := openWebSocket(t, p)
	harness.Eventually(t, "a possibly unprotected write", func() bool {
		return !majorityOf(t, p).UnprotectedWriteAt.IsZero()
	})
	require.NoError(t, socket.Close())

	added, err := c.Add(t.Context(), true)
	require.NoError(t, err)
	require.NoError(t, c.Promote(t.Context(), added))
	harness.WaitForMembers(t, p, 3)
	if testutil.IsFull() { // an incident stays open for at least a minute
		waitForStatusText(t, p, "the members' data matched again")
	}
	r, _ := harness.RunReport(t, "status", "--admin="+p.AdminURL)
	if got := fmt.Sprint(cmp.Or(r.Incident, r.LastIncident).Details); !strings.Contains(got, noWriteLost) {
		t.Errorf("got %s, want %q", got, noWriteLost)
	}
}

// TestMajoritySafety_WithdrawsClaimAfterRollback discards writes that a majority has made. The forced
// cluster starts from the divergent member, so Parallax refuses it, and the incident stays open.
func TestMajoritySafety_WithdrawsClaimAfterRollback(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		name         string
		restoreFlags []string
		isForced     bool
		noticed      string // what the status says once Parallax has noticed the rollback
	}{
		{name: "restore", noticed: "has lost committed writes"},
		{
			name: "restore with a bump", noticed: "the cluster was restored, and may have lost writes",
			restoreFlags: []string{"--bump-revision=1000000000", "--mark-compacted"},
		},
		{name: "forced cluster", isForced: true, noticed: "has found no leader.*belongs to another cluster"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			c := startPatientCluster(t)
			m, backup := pickFollower(t, c), filepath.Join(t.TempDir(), "backup.db")
			require.NoError(t, m.SaveSnapshot(t.Context(), backup))
			p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints()})
			waitForAgreement(t, p)
			skipWrite(t, m)
			waitForOnlyDrain(t, p, m)
			require.NoError(t, p.WaitProtected(t.Context()))
			putIfSkippedKey(t, harness.Connect(t, p.ClientURL), ">", "/lost/", 5)
			assertWritesLine(t, p, noWriteLost)
			countLost := func(m *cluster.Member) int64 {
				resp, err := m.Client().Get(t.Context(), "/lost/", clientv3.WithPrefix())
				require.NoError(t, err)
				return resp.Count
			}
			require.EqualValues(t, 5, countLost(c.OtherMembers(m)[0]))

			if tt.isForced {
				require.NoError(t, m.Stop()) // after a kill, it could replay its log and make the skipped write
				for _, other := range c.OtherMembers(m) {
					require.NoError(t, other.Kill())
				}
				m.Flags = []string{"--force-new-cluster"}
				require.NoError(t, m.Start(t.Context()))
			} else {
				require.NoError(t, c.RestoreSnapshot(t.Context(), backup, tt.restoreFlags...))
			}
			require.Zero(t, countLost(m))

			waitForStatusText(t, p, tt.noticed)
			text, _ := harness.RunParallax(t, "status", "--admin="+p.AdminURL)
			assert.NotContains(t, text, "none that this proxy acknowledged")
			assert.NotContains(t, text, "a repair can list them")
		})
	}
}

// putIfSkippedKey puts n keys, on the condition that the version of skippedKey compares with zero as
// op says. With ">", only the healthy members make the writes, and with "=", only the divergent member.
func putIfSkippedKey(t *testing.T, client *clientv3.Client, op, prefix string, n int) {
	t.Helper()
	condition := clientv3.Compare(clientv3.Version(skippedKey), op, 0)
	for i := range n {
		_, err := client.Txn(t.Context()).If(condition).Then(clientv3.OpPut(numberedKey(prefix, i), "v")).Commit()
		require.NoError(t, err)
	}
}

// run returns what the clients have experienced. It skips the test if the fault would reach no client,
// or if the result is bad and a stall has made Parallax fail open.
func (tc safetyCase) run(t *testing.T) linearizability.Report {
	t.Helper()
	tc.cluster.ElectionTimeout = patientElectionTimeout
	if testutil.IsFull() {
		tc.cluster.ElectionTimeout = time.Second // each of the many clusters starts sooner
	}
	c := cluster.StartT(t, tc.cluster)
	populateKeys(t, c, "/first/", 1, 1)
	if tc.cluster.TLS {
		require.NoError(t, c.EnableAuth(t.Context()))
	}
	m, err := c.Leader(t.Context())
	require.NoError(t, err)
	if !tc.leaderSkips {
		m = c.OtherMembers(m)[0]
	}
	instances := []*parallax.Process{tc.startInstance(t, c, m.ClientURL), tc.startInstance(t, c, c.Endpoints()...)}
	for _, p := range instances {
		waitForAgreement(t, p)
		if !tc.isControl {
			require.NoError(t, p.WaitProtected(t.Context()))
		}
	}

	stalls := harness.MonitorStalls(t, c.Members...)
	w := tc.startWorkload(t, c, m, instances)
	waitForOperations(t, w)
	if numProxiedConns(t, instances[0], m) == 0 {
		harness.SkipUnexposed(t, instances[0], "the member has no clients")
	}
	skippedAt := time.Now()
	skipWrite(t, m)
	for _, p := range instances {
		waitForOnlyDrain(t, p, m)
		harness.Eventually(t, "the member's connections to close", func() bool { return numProxiedConns(t, p, m) == 0 })
	}
	untilDrained := cluster.Since(skippedAt)
	waitForOperations(t, w)

	lines := []string{writesLine(t, instances[0]), writesLine(t, instances[1])}
	stalls.Stop() // checking the history takes enough CPU time to cause a stall
	r := w.Stop()
	t.Logf("%v; linearizable: %t, %d writes lost, %d phantom events", r, !r.IsIllegal, r.LostWrites, r.PhantomEvents)

	want := noWriteLost
	if tc.isControl {
		want = lostWritesUnknown
	}
	for i, line := range lines {
		// If the line says that no write was lost, a stall excuses no lost write.
		if !strings.HasPrefix(line, want) || (r.Violation != nil && r.LostWrites == 0) {
			harness.SkipIfStallCovered(t, stalls, instances[i], untilDrained)
		}
		assert.Regexp(t, "^"+want, line, "the Writes line")
	}
	return r
}

func (tc safetyCase) startInstance(t *testing.T, c *cluster.Cluster, endpoints ...string) *parallax.Process {
	t.Helper()
	opts := parallax.Options{Endpoints: endpoints,
		Flags: slices.Concat(tc.flags, []string{failoverFlag, fmt.Sprint("--wait-for-majority=", !tc.isControl)})}
	if tc.cluster.TLS {
		ip, err := parallax.FreeIP()
		require.NoError(t, err)
		cert := c.CA.Issue("parallax-"+ip, testutil.WithHosts(ip))
		opts.IP, opts.ClientSchemes = ip, []string{"https"}
		opts.Flags = slices.Concat(opts.Flags, c.ClientFlags(), []string{
			"--cert-file=" + cert.CertFile, "--key-file=" + cert.KeyFile, "--trusted-ca-file=" + c.CA.CertFile,
			"--client-cert-allowed-cn=" + cluster.ClientCommonName,
			"--user=" + cluster.RootUser + ":" + cluster.RootPassword,
		})
	}
	return parallax.StartT(t, opts)
}

func (tc safetyCase) startWorkload(
	t *testing.T, c *cluster.Cluster, faulty *cluster.Member, instances []*parallax.Process,
) *linearizability.Workload {
	t.Helper()
	opts := linearizability.Options{
		Endpoints: []string{instances[0].ClientURL, instances[1].ClientURL}, PinClients: true, TLS: c.ClientTLS(),
		Prefix: "/contended/", Reference: c.OtherMembers(faulty)[0].Client(),
		Clients: 8, Delay: 10 * time.Millisecond, OnlyConditional: true,
	}
	if tc.isSaturated {
		opts.Clients, opts.Delay = 48, 0
	}
	ctx := t.Context()
	if tc.cluster.TLS {
		login, err := opts.Reference.Authenticate(ctx, cluster.RootUser, cluster.RootPassword)
		require.NoError(t, err)
		ctx = cluster.WithToken(ctx, login.Token)
	}
	w, err := linearizability.Start(ctx, opts)
	require.NoError(t, err)
	t.Cleanup(func() { _ = w.Close() })
	return w
}

// waitForAgreement waits until p has recorded the scan to which the Writes line refers. The
// status shows the scan's result earlier.
func waitForAgreement(t *testing.T, p *parallax.Process) {
	t.Helper()
	waitForLogLine(t, p, "full scan found all members consistent")
}

func waitForOperations(t *testing.T, w *linearizability.Workload) {
	t.Helper()
	target := w.NumCompleted() + 300
	harness.Eventually(t, "the clients to make progress", func() bool { return w.NumCompleted() >= target })
}

// assertWritesLine waits for the incident's Writes line, and verifies how it begins.
func assertWritesLine(t *testing.T, p *parallax.Process, want string) {
	t.Helper()
	assert.Regexp(t, "^"+want, writesLine(t, p), "the Writes line")
}

// writesLine waits for the incident's Writes line, and returns the status from there on, unwrapped.
func writesLine(t *testing.T, p *parallax.Process) (line string) {
	t.Helper()
	harness.Eventually(t, "the status to describe the writes", func() bool {
		out, _ := harness.RunParallax(t, "status", "--admin="+p.AdminURL)
		_, line, _ = strings.Cut(out, "\nWrites ")
		return line != ""
	})
	return strings.Join(strings.Fields(line), " ")
}
