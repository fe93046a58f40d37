package server

import (
	"context"
	"io"
	"net/http"
	"sync"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/pkg/inspect"
)

const unusedEndpointFlag = "--endpoints=http://127.0.0.1:1"

// newIdleProxy returns a server with a client listener and the given flags, without running it.
func newIdleProxy(t *testing.T, args ...string) *server {
	t.Helper()
	cfg := configFromFlags(t, append([]string{"--listen-client-urls=http://127.0.0.1:0"}, args...)...)
	stderr := NewAsyncWriter(io.Discard)
	t.Cleanup(func() { stderr.Close(testTimeout) })
	s, err := newServer(t.Context(), cfg, io.Discard, stderr)
	require.NoError(t, err)
	t.Cleanup(s.closeClientListeners)

	// A test may build a component's configuration again, which registers the same metrics.
	s.registerer = prometheus.NewRegistry()
	return s
}

// runInBackground runs s until stop is called or the test ends.
func runInBackground(t *testing.T, s *server) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	wg.Go(func() { _ = s.run(ctx, nil, nil) }) // fails only if the shutdown is slow
	stop = func() {
		cancel()
		wg.Wait()
	}
	t.Cleanup(stop)
	return stop
}

// Clients reconnect immediately after a restart, and their watches then stay
// open for weeks. The server must therefore capture watch traffic as soon as it
// listens, before the rest of the shadow has been set up.
func TestNewServer_CapturesWatchesBeforeRun(t *testing.T) {
	s := newIdleProxy(t, unusedEndpointFlag)

	const watchMethod = "/etcdserverpb.Watch/Watch"
	d := s.divergenceDetector
	if d.Sampler().StartCall(watchMethod) == nil {
		t.Error("the sampler ignores the watch")
	}
	if d.GuaranteeChecker().NewConn(s.cfg.Endpoints[0]).StartCall(watchMethod) == nil {
		t.Error("the guarantee checker ignores the watch")
	}
	handler, _ := s.proxyConfig().Inspect(inspect.Conn{Endpoint: s.cfg.Endpoints[0]})
	if handler.StartCall(inspect.Call{Method: watchMethod}) == nil {
		t.Error("the proxy does not inspect the watch")
	}
}

func TestServer_PassesHostWhitelistToProxy(t *testing.T) {
	t.Parallel()
	_, clientAddr, _ := startServer(t,
		"--endpoints="+etcdtest.Start(t, 1, 10).URLs()[0], "--host-whitelist=etcd.prod")
	if status, body := servetest.HTTPGet(t, "http://"+clientAddr+"/version"); status != http.StatusMisdirectedRequest {
		t.Errorf("a request for an unlisted host got %d %s, want 421", status, body)
	}
}

// The proxy closes the connections to a divergent member by itself, but needs its drainer for a stalled member.
func TestServer_RedirectsClients(t *testing.T) {
	t.Parallel()
	member := etcdtest.Start(t, 1, 10).Members[0]
	s := newIdleProxy(t, "--endpoints="+member.URL, "--listen-admin-urls=", "--shadow=false")
	runInBackground(t, s)
	servingMemberID(t, servetest.NewKVClient(t, s.clientListeners[0].Addr().String()))

	redirect := endpoint.Routes{Actions: map[endpoint.Endpoint]endpoint.Action{member.Endpoint(): endpoint.Redirect}}
	waitFor(t, "the client to leave", func() bool {
		s.proxy.SetRoutes(redirect) // every probe replaces the routes
		return len(s.proxy.NumConnsByEndpoint()) == 0
	})
}

func TestNewServer_ObserverHasNoProxyAndWarnsOfItsOptions(t *testing.T) {
	var log testutil.LogBuffer
	stderr := NewAsyncWriter(&log)
	s, err := newServer(t.Context(), configFromFlags(t, unusedEndpointFlag, "--reset-watches"), io.Discard, stderr)
	stderr.Close(testTimeout)
	require.NoError(t, err)
	require.Nil(t, s.proxy)
	require.Contains(t, log.String(), "ignoring --reset-watches")
}
