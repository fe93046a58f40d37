package e2e

import (
	"context"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/net/websocket"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/proxy"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/netfault"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestMajority_SilentPeersCostOneWait cuts Parallax off from two members, while the cluster
// stays healthy. Its clients can use only the third, which deserves a warning.
func TestMajority_SilentPeersCostOneWait(t *testing.T) {
	t.Parallel()
	links := make(map[string]*netfault.Link)
	c := cluster.StartT(t, cluster.Options{
		ElectionTimeout: patientElectionTimeout,
		Prepare: func(m *cluster.Member) error {
			links[m.Name] = startLink(t, m.ClientURL)
			m.Flags = []string{"--advertise-client-urls=http://" + links[m.Name].Address}
			return nil
		},
	})
	setPeerLinks := func(conditions netfault.Conditions) {
		for _, m := range c.Members[1:] {
			links[m.Name].Set(conditions)
		}
	}
	p := startWaitingProxy(t, c.Endpoints()[:1])
	waitForLogLine(t, p, "clients can use only one member of the cluster")
	harness.WaitForMembers(t, p, 3)
	waitForProtectedWrite(t, p)

	setPeerLinks(netfault.Conditions{Blackhole: true})
	waitForUnheldWrites(t.Context(), t, p)
	waitForMajorityWarning(t, p, report.MajorityInactive, "too few voters report their changes")

	setPeerLinks(netfault.Conditions{})
	waitForProtectedWrite(t, p)
	assertNothingWithheld(t, p)
}

// TestMajority_DeniedWatchCostsOneWait gives Parallax a user that may read only some keys.
func TestMajority_DeniedWatchCostsOneWait(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{
		ElectionTimeout: patientElectionTimeout, ExtraFlags: cheapLogins,
	})
	ctx, admin, read := t.Context(), c.Client(), clientv3.PermissionType(clientv3.PermRead)
	_, roleErr := admin.RoleAdd(ctx, "reader")
	_, permissionErr := admin.RoleGrantPermission(ctx, "reader", "\x00", "/j", read) // no write can be read back
	_, userErr := admin.UserAdd(ctx, "parallax", "password")
	_, grantErr := admin.UserGrantRole(ctx, "parallax", "reader")
	require.NoError(t, roleErr)
	require.NoError(t, permissionErr)
	require.NoError(t, userErr)
	require.NoError(t, grantErr)
	require.NoError(t, c.EnableAuth(ctx))
	require.NoError(t, c.WaitApplied(ctx))
	login, err := admin.Authenticate(ctx, cluster.RootUser, cluster.RootPassword)
	require.NoError(t, err)

	p := startWaitingProxy(t, c.Endpoints(), "--user=parallax:password")
	waitForMajorityWarning(t, p, report.MajorityInactive, "may not watch all keys")
	waitForUnheldWrites(cluster.WithToken(ctx, login.Token), t, p)

	_, err = admin.RoleGrantPermission(ctx, "reader", "\x00", "\x00", read)
	require.NoError(t, err)
	require.NoError(t, p.WaitProtected(ctx))
	assertNothingWithheld(t, p)
}

// TestMajority_TieOverDataWithholdsOnlyDifferentChanges reads a key that one of the two
// remaining members has lost. It then writes the key, which they give different versions.
func TestMajority_TieOverDataWithholdsOnlyDifferentChanges(t *testing.T) {
	t.Parallel()
	harness.RepeatIfSkipped(t, testTieOverData)
}

func testTieOverData(t *testing.T) {
	c, damaged, down := startWithTwoFollowers(t)
	dropKey(t, c, damaged)
	require.NoError(t, down.Kill())
	require.NoError(t, c.WaitReady(t.Context()))
	p := startWaitingProxy(t, c.Endpoints())
	stalls := harness.MonitorStalls(t, c.OtherMembers(down)...)
	waitForMajorityWarning(t, p, report.MajorityInactive, "majority agrees on the stored data")

	harness.Eventually(t, "a read to be unprotected because of the tie", func() bool {
		client := harness.Connect(t, p.ClientURL)
		defer func() { _ = client.Close() }()
		ctx, cancel := context.WithTimeout(t.Context(), harness.RequestTimeout)
		defer cancel()
		resp, err := client.Get(ctx, droppedKey)
		return err == nil && len(resp.Kvs) == 0 && parallax.UnprotectedByReason(harness.Metrics(t, p))["tie"] > 0
	})
	assertNothingWithheld(t, p)

	client := harness.Connect(t, p.ClientURL)
	put := func() error {
		ctx, cancel := context.WithTimeout(t.Context(), harness.RequestTimeout)
		defer cancel()
		_, err := client.Put(ctx, droppedKey, "v")
		return err
	}
	harness.Eventually(t, "a response to be withheld", func() bool {
		startedAt := time.Now()
		err := put()
		if err == nil {
			harness.SkipIfStallCoveredWrites(t, stalls, p, cluster.Since(startedAt))
			t.Fatal("a write that the members apply differently was acknowledged")
		}
		return status.Code(err) == codes.Unavailable && majorityOf(t, p).Withheld > 0
	})
	waitForMajorityWarning(t, p, report.MajorityWithholding, "withholds the responses")

	require.NoError(t, p.SetShadowPaused(t.Context(), true))
	withheld := majorityOf(t, p).Withheld
	harness.Eventually(t, "a write to succeed", func() bool { return put() == nil })
	waitForMajorityWarning(t, p, report.MajorityInactive, "paused")
	got := majorityOf(t, p)
	assert.Zero(t, got.Protected, "%+v", got)
	assert.NotZero(t, got.Unprotected, "%+v", got)
	assert.Equal(t, withheld, got.Withheld, "%+v", got)
}

func startWithTwoFollowers(t *testing.T) (c *cluster.Cluster, first, second *cluster.Member) {
	t.Helper()
	c = startPatientCluster(t)
	leader, err := c.Leader(t.Context())
	require.NoError(t, err)
	followers := c.OtherMembers(leader)
	return c, followers[0], followers[1]
}

func TestMajority_CountsWebSocketAsUnprotected(t *testing.T) {
	t.Parallel()
	p := startWaitingProxy(t, cluster.StartT(t, cluster.Options{Size: 1}).Endpoints())
	socket := openWebSocket(t, p)
	harness.Eventually(t, "the connection to be counted", func() bool {
		return majorityOf(t, p).UnprotectedConnections == 1
	})

	require.NoError(t, socket.Close())
	harness.Eventually(t, "the connection to close", func() bool {
		return majorityOf(t, p).UnprotectedConnections == 0
	})
	if got := majorityOf(t, p); got.Protected != 0 || got.UnprotectedWriteAt.IsZero() {
		t.Errorf("got %+v, want no protected response, and the time of an unprotected write", got)
	}
}

// openWebSocket opens a WebSocket to the JSON gateway. Parallax does not decode such a connection, and so
// assumes that it carries writes.
func openWebSocket(t *testing.T, p *parallax.Process) *websocket.Conn {
	t.Helper()
	config, err := websocket.NewConfig(strings.Replace(p.ClientURL, "http", "ws", 1)+"/v3/watch", p.ClientURL)
	require.NoError(t, err)
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	socket, err := config.DialContext(ctx)
	require.NoError(t, err)
	t.Cleanup(func() { _ = socket.Close() })
	return socket
}

// startWaitingProxy starts Parallax with a pause file.
func startWaitingProxy(t *testing.T, endpoints []string, flags ...string) *parallax.Process {
	t.Helper()
	return parallax.StartT(t, parallax.Options{
		Endpoints: endpoints, Flags: flags,
		PauseFile: filepath.Join(t.TempDir(), "pause"),
	})
}

func majorityOf(t *testing.T, p *parallax.Process) *report.MajorityStatus {
	t.Helper()
	return harness.StatusReport(t, p).Monitoring.Clients.Majority
}

func assertNothingWithheld(t *testing.T, p *parallax.Process) {
	t.Helper()
	if got := majorityOf(t, p); got.Withheld > 0 {
		t.Fatalf("responses of a healthy cluster were withheld: %+v", got)
	}
}

func waitForMajorityWarning(t *testing.T, p *parallax.Process, state report.MajorityState, text string) {
	t.Helper()
	harness.Eventually(t, "the status to say: "+text, func() bool {
		body := harness.HTTPGet(t, p.AdminURL+"/v1/status", nil)
		return strings.Contains(string(body), text) && majorityOf(t, p).State == state
	})
}

// waitForUnheldWrites waits until many writes in a row are too fast to have been held, and
// verifies that they count as unprotected. A slow host only prolongs the wait.
func waitForUnheldWrites(ctx context.Context, t *testing.T, p *parallax.Process) {
	t.Helper()
	const wantInARow = 20
	client, before := harness.Connect(t, p.ClientURL), majorityOf(t, p)
	numInARow := 0
	harness.Eventually(t, "writes to stop waiting", func() bool {
		ctx, cancel := context.WithTimeout(ctx, harness.RequestTimeout)
		defer cancel()
		start := time.Now()
		_, err := client.Put(ctx, "/k", "v")
		numInARow++
		if took := time.Since(start); err != nil || took >= proxy.MaxHold {
			t.Logf("a write took %v; error: %v", took, err)
			numInARow = 0
		}
		return numInARow == wantInARow
	})
	if got := majorityOf(t, p); got.Protected != before.Protected || got.Unprotected < before.Unprotected+wantInARow {
		t.Errorf("the status went from %+v to %+v, want only unprotected responses", before, got)
	}
}
