package kube

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/haproxy"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// stallDuration exceeds the 50 s without a heartbeat after which a Node is marked NotReady.
const stallDuration = 55 * time.Second

// TestStall_InformersReceiveEvents checks that kube-apiserver's watches leave a stalled
// follower. If only its requests did, the controller manager would keep its leadership,
// see no heartbeats, and mark every Node NotReady.
func TestStall_InformersReceiveEvents(t *testing.T) {
	// This limit on wall time is intended. A heartbeat can already be 10 s old when the
	// stall begins, and the controller manager waits for 50 s.
	const maxLag = 40 * time.Second

	e := startOutageEnv(t)
	r := e.startRoute(t, "Parallax", e.clientURL, "--leader-elect=false")
	e.prepare(t)

	finish := harness.StartBlockedDefrag(t, e.local)
	defer finish()
	harness.Eventually(t, "the defragmentation to lock the database", func() bool {
		log, err := os.ReadFile(e.local.LogPath)
		require.NoError(t, err)
		return bytes.Contains(log, []byte(`"msg":"defragmenting"`))
	})

	start := time.Now()
	ctx, cancel := context.WithTimeout(t.Context(), maxLag)
	defer cancel()
	require.NoError(t, r.probeInformer(ctx, t))
	t.Logf("the informer received the event after %.1f s", time.Since(start).Seconds())

	// The controller manager also receives events, and can act on them.
	r.registerNodes(t)
	e.assertNoFalseAlarm(t)
}

// TestKubernetesOutages prints what each event does to three control planes that share
// the members. It fails if a Node is marked NotReady behind Parallax, or if a response is withheld.
func TestKubernetesOutages(t *testing.T) {
	harness.SkipUnlessFull(t)
	testutil.RequireProgram(t, "strace")
	haproxyPath := testutil.RequireProgram(t, "haproxy")
	e := startOutageEnv(t)
	balancer, err := haproxy.Start(t.Context(), haproxyPath, e.Cluster.Endpoints()[:1], e.Cluster.Endpoints()[1:]...)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, balancer.Kill()) })
	restartProxies := func() {
		require.NoError(t, balancer.Restart(t.Context()))
		e.restartParallax(t)
	}
	e.startRoute(t, "Local member", e.local.ClientURL)
	e.startRoute(t, "HAProxy", balancer.ClientURL)
	proxied := e.startRoute(t, "Parallax", e.clientURL)

	table := []string{
		"| Event | Route | Failed requests | Informer lag | Relists | Nodes NotReady | Leadership |",
		"|---|---|---|---|---|---|---|",
	}
	defer func() { fmt.Println(strings.Join(table, "\n")) }()
	for _, event := range []struct {
		title string
		// continues is set if the connections stay where the previous event has left them.
		continues bool
		run       func()
	}{
		{"The local member defragments for 55 s", false, func() { defragment(t, e.local) }},
		{"Its disk hangs for 55 s", false, func() { delaySyncs(t, e.local, stallDuration) }},
		{"Each of its syncs takes 3 s, for 55 s", false, func() { delaySyncs(t, e.local, 3*time.Second) }},
		{"It is down for 5 s, and requests return to it", false, func() { e.restartAndReturn(t) }},
		{"Then each remote member defragments for 55 s", true, func() { e.defragmentRemoteMembers(t) }},
		{"The proxy restarts", false, restartProxies},
	} {
		if event.continues {
			e.waitForControlPlanes(t)
		} else {
			// Neither proxy moves watches back to the local member.
			restartProxies()
			e.prepare(t)
		}
		title := event.title
		for _, o := range e.measure(t, event.run) {
			t.Logf("%s: %s; first error: %v", event.title, o, o.requests.Err())
			table = append(table, fmt.Sprintf("| %s | %s |", title, o))
			title = ""
			if o.route == proxied && o.notReady > 0 {
				t.Errorf("%s: %d healthy Nodes were marked NotReady behind Parallax", event.title, o.notReady)
			}
		}
		e.assertNoFalseAlarm(t)
	}
}

// An outageEnv is a cluster whose proxy prefers the first member and waits for a majority, as
// the service on kubeadm does.
type outageEnv struct {
	*proxyEnv
	local  *cluster.Member
	routes []*route

	// healthy is the leader. It receives the heartbeats, and no event affects it.
	healthy atomic.Pointer[cluster.Member]
}

func startOutageEnv(t *testing.T) *outageEnv {
	t.Helper()
	requireKubernetes(t)
	// These are kubeadm's settings, except that HAProxy's health checks need plaintext.
	progressFlag := "--watch-progress-notify-interval=5s"
	if binary.IsBefore(binary.KubernetesEtcdVersion(), "3.6.0") {
		progressFlag = "--experimental-watch-progress-notify-interval=5s"
	}
	env := harness.StartCluster(t, cluster.Options{
		Version:         binary.KubernetesEtcdVersion(),
		ElectionTimeout: time.Second,
		ExtraFlags:      []string{progressFlag},
	})
	// A snapshot blocks a defragmentation only if it exceeds the stream's buffers.
	_, err := env.Cluster.Put(t.Context(), "/large", strings.Repeat("x", 1<<20))
	require.NoError(t, err)
	ip, err := loopback.Address(proxyPort)
	require.NoError(t, err)

	e := &outageEnv{local: env.Cluster.Members[0]}
	e.healthy.Store(env.Cluster.Members[2])
	e.proxyEnv = startProxy(t, env, loopback.URL("http", ip, proxyPort), parallax.Options{
		Endpoints: []string{e.local.ClientURL},
		Flags:     []string{"--failover-to-discovered", "--reset-watches", "--wait-for-majority", "--log-format=json"},
	})
	return e
}

// assertNoFalseAlarm fails the test if the current Parallax process has reported a
// divergence or withheld a response.
func (e *outageEnv) assertNoFalseAlarm(t *testing.T) {
	t.Helper()
	harness.AssertNoDivergence(t, e.Parallax)
	status, err := e.Parallax.Majority(t.Context())
	require.NoError(t, err)
	t.Logf("since Parallax started: %d responses protected, %d unprotected", status.Protected, status.Unprotected)
	if status.Withheld > 0 {
		t.Errorf("%d responses were withheld, although no member has diverged", status.Withheld)
	}
}

// put writes a key through the healthy member, and retries after errors.
func (e *outageEnv) put(ctx context.Context, key, value string) (revision int64, err error) {
	err = poll(ctx, "a write of "+key, func() error {
		resp, err := e.healthy.Load().Client().Put(ctx, key, value)
		if err == nil {
			revision = resp.Header.Revision
		}
		return err
	})
	return revision, err
}

func (e *outageEnv) setHealthy(t *testing.T, m *cluster.Member) {
	t.Helper()
	e.healthy.Store(m)
	require.NoError(t, e.Cluster.MoveLeader(t.Context(), m))
}

// prepare makes the local member a follower that has all of Parallax's connections, and
// waits until the control planes work.
func (e *outageEnv) prepare(t *testing.T) {
	t.Helper()
	e.setHealthy(t, e.Cluster.Members[2])
	e.waitForControlPlanes(t)

	// On a busy host, a slow probe can have sent some connections to other members.
	require.NoError(t, poll(t.Context(), "all connections to use the local member", func() error {
		remote := e.numConns(t, e.Cluster.Members[1]) + e.numConns(t, e.Cluster.Members[2])
		if remote == 0 {
			return nil
		}
		e.restartParallax(t)
		e.waitForControlPlanes(t)
		return fmt.Errorf("the other members had %v connections", remote)
	}))
}

func (e *outageEnv) waitForControlPlanes(t *testing.T) {
	t.Helper()
	for _, r := range e.routes {
		r.ensureControllerManager(t)
	}
	for _, r := range e.routes {
		require.NoError(t, r.probeInformer(t.Context(), t))
		r.registerNodes(t)
		require.NoError(t, poll(t.Context(), "a request", func() error { return r.createConfigMap(t.Context(), 0) }))
	}
}

// An outcome is what the clients of one route experienced during an event.
type outcome struct {
	route                    *route
	requests, informerProbes *load.Traffic
	relists, notReady        int
	keptLeadership           bool
}

// String returns the cells of a row in the table.
func (o *outcome) String() string {
	leadership := "Lost"
	if o.keptLeadership {
		leadership = "Kept"
	}
	failed := o.requests.Failed.Load()
	return fmt.Sprintf("%s | %d of %d | %.1f s | %d | %d | %s", o.route.name, failed,
		failed+o.requests.Succeeded.Load(), o.informerProbes.Latency(1).Seconds(), o.relists, o.notReady, leadership)
}

// measure runs an event directly after a compaction, which is the worst time to move a
// watch. It returns the outcome of each route.
func (e *outageEnv) measure(t *testing.T, event func()) (outcomes []*outcome) {
	t.Helper()
	const requestsPerSecond, kubeletTimeout = 5, 10 * time.Second
	ctx, cancel := context.WithTimeout(t.Context(), scenarioTimeout)
	defer cancel()
	for _, r := range e.routes {
		probe := func(ctx context.Context, _ int) error { return r.probeInformer(ctx, t) }
		outcomes = append(outcomes, &outcome{
			route:          r,
			relists:        -r.countRelists(t),
			requests:       startTraffic(t, requestsPerSecond, kubeletTimeout, r.createConfigMap),
			informerProbes: startTraffic(t, 2, 0, probe),
		})
	}
	revision, err := e.put(ctx, "/last", "v")
	require.NoError(t, err)
	_, err = e.local.Client().Compact(ctx, revision)
	require.NoError(t, err)

	event()

	// The measurement includes the recovery, and two passes of the controller manager.
	for _, r := range e.routes {
		require.NoError(t, r.probeInformer(ctx, t))
	}
	wait.Sleep(ctx, 10*time.Second)
	for _, o := range outcomes {
		o.requests.Finish()
		o.informerProbes.Finish()
		require.NoError(t, o.informerProbes.Err())
		o.relists += o.route.countRelists(t)
		o.notReady = o.route.countNotReady(t)
		o.keptLeadership = o.route.processes[controllerManager].Running()
	}
	return outcomes
}

func defragment(t *testing.T, m *cluster.Member) {
	t.Helper()
	finish := harness.StartBlockedDefrag(t, m)
	wait.Sleep(t.Context(), stallDuration)
	finish()
}

// delaySyncs delays each fdatasync of m until stallDuration has elapsed.
func delaySyncs(t *testing.T, m *cluster.Member, delay time.Duration) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), stallDuration)
	defer cancel()
	inject := fmt.Sprint("inject=fdatasync:delay_enter=", delay.Microseconds())
	trace, err := exec.CommandContext(ctx, "strace", "-f", "-p", fmt.Sprint(m.PID()),
		"-e", "signal=none", "-e", "trace=fdatasync", "-e", inject).CombinedOutput()
	if ctx.Err() == nil || !bytes.Contains(trace, []byte("fdatasync(")) {
		t.Fatalf("strace did not slow the member down: %v\n%s", err, trace)
	}
}

func (e *outageEnv) restartAndReturn(t *testing.T) {
	t.Helper()
	require.NoError(t, e.local.Stop())
	wait.Sleep(t.Context(), 5*time.Second)
	require.NoError(t, e.local.Start(t.Context()))
	require.NoError(t, poll(t.Context(), "requests to return to the local member", func() error {
		if !bytes.Contains(e.Parallax.Log(), []byte(`"action":"return"`)) {
			return errors.New("no return has been logged")
		}
		return nil
	}))
}

// defragmentRemoteMembers stalls both in turn, because either may have the watch of the Leases.
func (e *outageEnv) defragmentRemoteMembers(t *testing.T) {
	t.Helper()
	e.setHealthy(t, e.local)
	for _, m := range e.Cluster.OtherMembers(e.local) {
		defragment(t, m)
		require.NoError(t, e.Cluster.WaitReady(t.Context()))
	}
}

// restartParallax stops the old process before it starts the new one.
func (e *outageEnv) restartParallax(t *testing.T) {
	t.Helper()
	e.assertNoFalseAlarm(t)
	require.NoError(t, e.Parallax.Close())
	e.StartParallax(t, e.options)
}
