package defaults

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/haproxy"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	// observationTime is how long clients use each setup. It covers Parallax's first probes and polls.
	observationTime = 4 * time.Second

	// maxExtraLatency is less than the second for which a response waits for silent peers.
	maxExtraLatency = 750 * time.Millisecond
)

// A setup is a deployment in which the wait for a majority cannot work, or covers only some responses.
type setup struct {
	name        string
	size        int
	isObserver  bool
	hasAuth     bool // Parallax has no user, but its clients have
	usesGateway bool

	// advertise, if set, returns the address that each member but the first advertises to clients.
	advertise func(*testing.T) string
	// endpoints defaults to all members.
	endpoints func(*testing.T, *cluster.Cluster) []string
}

// TestSetups_AreNoWorseThanOptingOut runs two instances side by side: one with the defaults, and a control that
// neither waits for a majority nor resets watches. The defaults must add no warning and no stall.
func TestSetups_AreNoWorseThanOptingOut(t *testing.T) {
	t.Parallel()
	firstMember := func(_ *testing.T, c *cluster.Cluster) []string { return c.Endpoints()[:1] }
	subtests := harness.NewSubtests(t, 2)
	defer subtests.Wait()
	for _, s := range []setup{
		{name: "observer", isObserver: true},
		{name: "authentication without a user", hasAuth: true},
		{name: "gateway clients", usesGateway: true},
		{name: "load balancer", endpoints: startLoadBalancer},
		{name: "one voter", size: 1},
		{name: "two voters", size: 2},
		{name: "peers refuse connections", advertise: refusingAddress, endpoints: firstMember},
		{name: "peers do not answer", advertise: silentAddress, endpoints: firstMember},
	} {
		subtests.Go(s.name, func(t *testing.T) { harness.RepeatIfSkipped(t, s.test) })
	}
}

func (s setup) test(t *testing.T) {
	c := s.startCluster(t)
	stalls := harness.MonitorStalls(t, c.Members...)
	ctx := testContext(t)
	if s.hasAuth {
		require.NoError(t, c.EnableAuth(ctx))
		login, err := c.Client().Authenticate(ctx, cluster.RootUser, cluster.RootPassword)
		require.NoError(t, err)
		ctx = cluster.WithToken(ctx, login.Token)
	}
	opts := parallax.Options{Endpoints: c.Endpoints(), NoClientListener: s.isObserver}
	if s.endpoints != nil {
		opts.Endpoints = s.endpoints(t, c)
	}

	// Each instance gets its first request as soon as it is ready.
	var (
		got, control observation
		observers    errgroup.Group
	)
	observe := func(o *observation, flags ...string) {
		opts.Flags = flags
		o.proxy = parallax.StartT(t, opts)
		send := s.newSender(t, c, o.proxy)
		observers.Go(func() error { return o.measureLatency(ctx, send) })
	}
	observe(&control, "--wait-for-majority=false", "--reset-watches=false")
	observe(&got)
	for startedAt := time.Now(); time.Since(startedAt) < observationTime; wait.Sleep(ctx, 250*time.Millisecond) {
		got.collectWarnings(t)
		control.collectWarnings(t)
	}
	require.NoError(t, observers.Wait())
	control.collectWarnings(t)

	t.Logf("slowest request: %v, and %v for the control", got.slowest, control.slowest)
	t.Logf("warnings of the control: %q", slices.Sorted(maps.Keys(control.warnings)))
	maps.DeleteFunc(got.warnings, func(kind, _ string) bool { return control.warnings[kind] != "" })
	if len(got.warnings) > 0 || got.slowest > control.slowest+maxExtraLatency {
		harness.SkipIfStalled(t, stalls, cluster.MinStall)
	}
	assert.Empty(t, got.warnings, "warnings that the control does not give")
	assert.LessOrEqual(t, got.slowest, control.slowest+maxExtraLatency, "the slowest request")
}

func (s setup) startCluster(t *testing.T) *cluster.Cluster {
	t.Helper()
	c := cluster.StartT(t, cluster.Options{
		Size: s.size, ElectionTimeout: time.Second,
		Prepare: func(m *cluster.Member) error {
			if s.advertise != nil && m.Name != "m1" {
				m.Flags = []string{"--advertise-client-urls=http://" + s.advertise(t)}
			}
			return nil
		},
	})
	put(t, c, "/first", "v")
	return c
}

// newSender returns a function that sends a write if n is even, and otherwise a read.
func (s setup) newSender(t *testing.T, c *cluster.Cluster, p *parallax.Process) func(context.Context, int) error {
	if s.usesGateway {
		return func(ctx context.Context, n int) error {
			return post(ctx, p.ClientURL+"/v3/kv/"+[]string{"put", "range"}[n%2], `{"key":"aw=="}`)
		}
	}

	client := c.Client()
	if !s.isObserver {
		client = harness.Connect(t, p.ClientURL)
	}
	return func(ctx context.Context, n int) (err error) {
		if n%2 == 0 {
			_, err = client.Put(ctx, "k", "v")
		} else {
			_, err = client.Get(ctx, "k")
		}
		return err
	}
}

func post(ctx context.Context, url, body string) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, url, strings.NewReader(body))
	if err != nil {
		return err
	}
	req.Close = true // the goroutines of an idle connection would be reported as leaked
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	if resp.StatusCode != http.StatusOK {
		err = errors.Join(err, fmt.Errorf("%s: %s", resp.Status, text))
	}
	return err
}

// An observation is what the clients and the operator of one instance have seen.
type observation struct {
	proxy    *parallax.Process
	slowest  time.Duration
	warnings map[string]string // the full text, by the code in the status or the message in the log
}

func (o *observation) measureLatency(ctx context.Context, send func(context.Context, int) error) error {
	for n, startedAt := 0, time.Now(); time.Since(startedAt) < observationTime; n++ {
		sentAt := time.Now()
		if err := send(ctx, n); err != nil {
			return err
		}
		o.slowest = max(o.slowest, time.Since(sentAt))
		wait.Sleep(ctx, 50*time.Millisecond)
	}
	return nil
}

var loggedWarning = regexp.MustCompile(`level=(?:WARN|ERROR) msg=("[^"]*"|\S+).*`)

func (o *observation) collectWarnings(t *testing.T) {
	t.Helper()
	if o.warnings == nil {
		o.warnings = map[string]string{}
	}
	for _, warning := range harness.StatusReport(t, o.proxy).Warnings {
		// An instance is ready before it has identified every endpoint, so any instance may briefly exclude one.
		if warning.Code != report.CodeEndpointExcluded {
			o.warnings[string(warning.Code)] = warning.Message
		}
	}
	for _, match := range loggedWarning.FindAllStringSubmatch(string(o.proxy.Log()), -1) {
		o.warnings[match[1]] = match[0]
	}
}

func startLoadBalancer(t *testing.T, c *cluster.Cluster) (endpoints []string) {
	t.Helper()
	balancer, err := haproxy.Start(t.Context(), testutil.RequireProgram(t, "haproxy"), c.Endpoints())
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, balancer.Kill()) })
	return []string{balancer.ClientURL}
}

// silentAddress returns an address at which connections are established, but never answered.
func silentAddress(t *testing.T) string { return listen(t).Addr().String() }

// refusingAddress returns an address at which nothing listens.
func refusingAddress(t *testing.T) string {
	listener := listen(t)
	require.NoError(t, listener.Close())
	return listener.Addr().String()
}

func listen(t *testing.T) net.Listener {
	t.Helper()
	ip, err := parallax.FreeIP()
	require.NoError(t, err)
	listener, err := net.Listen("tcp", ip+":0")
	require.NoError(t, err)
	t.Cleanup(func() { _ = listener.Close() })
	return listener
}
