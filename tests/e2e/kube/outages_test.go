package kube

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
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
	proxy := e.addProxy(t)
	r := e.startRoute(t, "Parallax", proxy.clientURL, "--leader-elect=false")
	e.prepare(t)

	finish := harness.StartBlockedDefrag(t, e.local)
	defer finish()
	harness.WaitForDefragLock(t, e.local)

	start := time.Now()
	ctx, cancel := context.WithTimeout(t.Context(), maxLag)
	defer cancel()
	require.NoError(t, r.probeInformer(ctx, t))
	t.Logf("the informer received the event after %.1f s", time.Since(start).Seconds())

	// The controller manager also receives events, and can act on them.
	r.registerNodes(t)
	proxy.assertNoFalseAlarm(t)
}

// An outageEvent is a disruption whose effects TestKubernetesOutages measures.
type outageEvent struct {
	title string
	// continues is set if the connections stay where the previous event has left them.
	continues bool
	// isShort is set if the member recovers before the proxy may close a connection.
	isShort bool
	// hasNoLists omits the client that lists, which makes any kube-apiserver ask for a watch's progress.
	hasNoLists bool
	run        func(*outageEnv, *testing.T)
}

// TestKubernetesOutages prints what each event does to four control planes that share the members.
// It fails if a response is withheld, or if a Node is marked NotReady behind Parallax. It also fails
// if the controller manager loses its leadership behind Parallax, but keeps it behind HAProxy, or if
// a short stall fails a write behind Parallax for another reason than etcd's own timeout.
func TestKubernetesOutages(t *testing.T) {
	harness.SkipUnlessFull(t)
	testutil.RequireProgram(t, "strace")
	defragmentFor := func(duration time.Duration) outageEvent {
		return outageEvent{
			title:   fmt.Sprintf("The local member defragments for %.0f s", duration.Seconds()),
			isShort: duration < 10*time.Second,
			run:     func(e *outageEnv, t *testing.T) { defragment(t, e.local, duration) },
		}
	}
	withoutLists := defragmentFor(6 * time.Second)
	withoutLists.title += ", and nobody lists"
	withoutLists.hasNoLists = true
	delaySyncsBy := func(delay time.Duration) func(*outageEnv, *testing.T) {
		return func(e *outageEnv, t *testing.T) { delaySyncs(t, e.local, delay) }
	}

	for _, scenario := range []struct {
		name   string
		events []outageEvent
	}{
		{"Defrag", []outageEvent{defragmentFor(stallDuration)}},
		{"HungDisk", []outageEvent{
			{title: "The local member's disk hangs for 55 s", run: delaySyncsBy(stallDuration)},
		}},
		{"SlowDisk", []outageEvent{
			{title: "Each sync on the local member takes 3 s, for 55 s", run: delaySyncsBy(3 * time.Second)},
		}},
		{"Short", []outageEvent{
			defragmentFor(4 * time.Second), defragmentFor(6 * time.Second), defragmentFor(8 * time.Second),
			withoutLists,
		}},
		{"Rolling", []outageEvent{
			{title: "Each member in turn defragments for 17 s", run: (*outageEnv).defragmentEachMember},
		}},
		{"Remote", []outageEvent{
			{
				title: "The local member is down for 5 s, and requests then return to it",
				run:   (*outageEnv).restartAndReturn,
			},
			{
				title:     "Then each remote member defragments for 55 s",
				continues: true,
				run:       (*outageEnv).defragmentRemoteMembers,
			},
		}},
		{"ProxyRestart", []outageEvent{{title: "The proxy restarts", run: (*outageEnv).restartProxies}}},
	} {
		t.Run(scenario.name, func(t *testing.T) { testOutage(t, scenario.events) })
	}
}

func testOutage(t *testing.T, events []outageEvent) {
	haproxyPath := testutil.RequireProgram(t, "haproxy")
	e := startOutageEnv(t)
	var err error
	e.balancer, err = haproxy.Start(t.Context(), haproxyPath, e.Cluster.Endpoints()[:1], e.Cluster.Endpoints()[1:]...)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, e.balancer.Kill()) })
	e.startRoute(t, "Local member", e.local.ClientURL)
	e.startRoute(t, "HAProxy", e.balancer.ClientURL)
	e.startRoute(t, "Parallax", e.addProxy(t).clientURL)
	e.startRoute(t, "With `"+optOutFlag+"`", e.addProxy(t, optOutFlag).clientURL)

	table := []string{
		"| Event | Route | Failed writes | Slow gets | Informer lag | Relists | Nodes NotReady | Slowest renewal |",
		"|---|---|---|---|---|---|---|---|",
	}
	defer func() { fmt.Println(strings.Join(table, "\n")) }()
	for _, event := range events {
		if event.continues {
			e.waitForControlPlanes(t)
		} else {
			// No proxy moves watches back to the local member.
			e.restartProxies(t)
			e.prepare(t)
		}
		outcomes := e.measure(t, event)
		title := event.title
		for _, o := range outcomes {
			t.Logf("%s: %s; first error: %v; %d lists failed; slow gets began at %v",
				event.title, o, o.writes.Err(), o.lists.Failed.Load(), o.slowGets)
			table = append(table, fmt.Sprintf("| %s | %s |", title, o))
			title = ""
		}

		behindHAProxy, behindParallax := outcomes[1], outcomes[2:]
		for _, o := range behindParallax {
			assert.Zero(t, o.notReady, "%s, %s: healthy Nodes were marked NotReady", event.title, o.route.name)
			if err := o.writes.Err(); event.isShort && err != nil {
				assert.ErrorContains(t, err, "etcdserver: request timed out", "%s, %s", event.title, o.route.name)
			}
			if behindHAProxy.keptLeadership && !o.keptLeadership {
				t.Errorf("%s, %s: the controller manager lost its leadership", event.title, o.route.name)
			}
		}
		for _, p := range e.proxies {
			p.assertNoFalseAlarm(t)
		}
	}
}

// An outageEnv is a cluster whose proxies prefer the first member, as the service on kubeadm does.
type outageEnv struct {
	Cluster  *cluster.Cluster
	local    *cluster.Member
	proxies  []*proxyEnv
	balancer *haproxy.Process // nil unless the test compares Parallax with HAProxy
	routes   []*route

	// healthy receives the heartbeats. It is a member that the current event does not affect.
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
	c := cluster.StartT(t, cluster.Options{
		Version:         binary.KubernetesEtcdVersion(),
		ElectionTimeout: time.Second,
		ExtraFlags:      []string{progressFlag},
	})
	// A snapshot blocks a defragmentation only if it exceeds the stream's buffers.
	_, err := c.Put(t.Context(), "/large", strings.Repeat("x", 1<<20))
	require.NoError(t, err)

	e := &outageEnv{Cluster: c, local: c.Members[0]}
	e.healthy.Store(c.Members[2])
	return e
}

// addProxy starts another instance of Parallax.
func (e *outageEnv) addProxy(t *testing.T, flags ...string) *proxyEnv {
	t.Helper()
	ip, err := loopback.Address(proxyPort)
	require.NoError(t, err)
	p := startProxy(t, &harness.Env{Cluster: e.Cluster}, loopback.URL("http", ip, proxyPort), parallax.Options{
		Endpoints: []string{e.local.ClientURL},
		Flags:     append(flags, "--failover-to-discovered", "--log-format=json"),
	})
	e.proxies = append(e.proxies, p)
	return p
}

// assertNoFalseAlarm fails the test if the current Parallax process has reported a
// divergence or withheld a response.
func (p *proxyEnv) assertNoFalseAlarm(t *testing.T) {
	t.Helper()
	harness.AssertNoDivergence(t, p.Parallax)
	if slices.Contains(p.options.Flags, optOutFlag) {
		return
	}
	status, err := p.Parallax.Majority(t.Context())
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
		for _, p := range e.proxies {
			if remote := p.numConns(t, e.Cluster.Members[1]) + p.numConns(t, e.Cluster.Members[2]); remote > 0 {
				p.stopAndStart(t)
				e.waitForControlPlanes(t)
				return fmt.Errorf("the other members had %v connections", remote)
			}
		}
		return nil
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
		require.NoError(t, r.create(t.Context(), defaultConfigMapsPath, readName))
	}
}

// An outcome is what the clients of one route experienced during an event.
type outcome struct {
	route               *route
	writes, gets, lists *load.Traffic
	informerProbes      *load.Traffic
	relists, notReady   int
	keptLeadership      bool
	slowestRenewal      time.Duration

	// slowGets has the start of each get that took over a second or failed, measured from the
	// start of the event.
	slowGets   []time.Duration
	slowGetsMu sync.Mutex
}

// String returns the cells of a row in the table.
func (o *outcome) String() string {
	renewal := "Leadership lost"
	if o.keptLeadership {
		renewal = fmt.Sprintf("%.1f s", o.slowestRenewal.Seconds())
	}
	failed := o.writes.Failed.Load()
	return fmt.Sprintf("%s | %d of %d | %d | %.1f s | %d | %d | %s", o.route.name,
		failed, failed+o.writes.Succeeded.Load(), len(o.slowGets), o.informerProbes.Latency(1).Seconds(),
		o.relists, o.notReady, renewal)
}

// timedGet returns an operation that reads a ConfigMap, and records the slow reads in o.
func (o *outcome) timedGet(eventStart time.Time) load.Operation {
	return func(ctx context.Context, _ int) error {
		start := time.Now()
		err := o.route.get(ctx, defaultConfigMapsPath+"/"+readName, new(object))
		if err != nil || time.Since(start) > time.Second {
			o.slowGetsMu.Lock()
			defer o.slowGetsMu.Unlock()
			o.slowGets = append(o.slowGets, start.Sub(eventStart).Round(100*time.Millisecond))
			slices.Sort(o.slowGets)
		}
		return err
	}
}

// measure runs an event directly after a compaction, which is the worst time to move a
// watch. It returns the outcome of each route.
func (e *outageEnv) measure(t *testing.T, event outageEvent) (outcomes []*outcome) {
	t.Helper()
	const requestsPerSecond, secondsPerList, kubeletTimeout = 5, 2, 10 * time.Second
	ctx, cancel := context.WithTimeout(t.Context(), scenarioTimeout)
	defer cancel()
	for _, r := range e.routes {
		outcomes = append(outcomes, &outcome{route: r, relists: -r.countRelists(t)})
	}
	start := time.Now()
	for _, o := range outcomes {
		probe := func(ctx context.Context, _ int) error { return o.route.probeInformer(ctx, t) }
		o.writes = startTraffic(t, requestsPerSecond, kubeletTimeout, o.route.createConfigMap)
		o.gets = startTraffic(t, requestsPerSecond, kubeletTimeout, o.timedGet(start))
		o.informerProbes = startTraffic(t, 2, 0, probe)
		o.lists = startTraffic(t, 1, kubeletTimeout, func(ctx context.Context, n int) error {
			if event.hasNoLists || n%secondsPerList != 0 {
				return nil
			}
			return o.route.get(ctx, defaultConfigMapsPath+"?limit=500", new(object))
		})
	}
	revision, err := e.put(ctx, "/last", "v")
	require.NoError(t, err)
	_, err = e.local.Client().Compact(ctx, revision)
	require.NoError(t, err)

	event.run(e, t)

	// The measurement includes the recovery, and two passes of the controller manager.
	for _, r := range e.routes {
		require.NoError(t, r.probeInformer(ctx, t))
	}
	wait.Sleep(ctx, 10*time.Second)
	for _, o := range outcomes {
		o.writes.Finish()
		o.gets.Finish()
		o.lists.Finish()
		o.informerProbes.Finish()
		require.NoError(t, o.informerProbes.Err())
		o.relists += o.route.countRelists(t)
		o.notReady = o.route.countNotReady(t)
		o.keptLeadership = o.route.processes[controllerManager].Running()
		if o.keptLeadership {
			o.slowestRenewal = o.route.slowestRenewal(t, start)
		}
	}
	return outcomes
}

func defragment(t *testing.T, m *cluster.Member, duration time.Duration) {
	t.Helper()
	finish := harness.StartBlockedDefrag(t, m)
	wait.Sleep(t.Context(), duration)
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
		for _, p := range e.proxies {
			if !bytes.Contains(p.Parallax.Log(), []byte(`"action":"return"`)) {
				return errors.New("no return has been logged")
			}
		}
		return nil
	}))
}

// defragmentRemoteMembers stalls both in turn, because either may have the watch of the Leases.
func (e *outageEnv) defragmentRemoteMembers(t *testing.T) {
	t.Helper()
	e.setHealthy(t, e.local)
	for _, m := range e.Cluster.OtherMembers(e.local) {
		defragment(t, m, stallDuration)
		require.NoError(t, e.Cluster.WaitReady(t.Context()))
	}
}

// defragmentEachMember imitates a maintenance job that does not pause between members. It begins
// with the local member, and ends with the leader.
func (e *outageEnv) defragmentEachMember(t *testing.T) {
	t.Helper()
	for i, m := range e.Cluster.Members {
		if i == len(e.Cluster.Members)-1 {
			e.healthy.Store(e.local)
		}
		defragment(t, m, 17*time.Second)
	}
}

func (e *outageEnv) restartProxies(t *testing.T) {
	t.Helper()
	require.NoError(t, e.balancer.Restart(t.Context()))
	for _, p := range e.proxies {
		p.stopAndStart(t)
	}
}

// stopAndStart is like restart, but stops the old process before it starts the new one.
func (p *proxyEnv) stopAndStart(t *testing.T) {
	t.Helper()
	p.assertNoFalseAlarm(t)
	require.NoError(t, p.Parallax.Close())
	p.StartParallax(t, p.options)
}
