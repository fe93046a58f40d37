package admin

import (
	"bufio"
	"context"
	"io"
	"log/slog"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// testTimeout is generous because the host may be heavily loaded.
const testTimeout = time.Minute

var waitFor = testutil.Eventually

// closeQuietly closes c and ignores the error, since c may already be closed.
func closeQuietly(c io.Closer) { _ = c.Close() }

// A serverLog captures the log output of a Server.
type serverLog struct{ testutil.LogBuffer }

// listenerAddr returns the address that the listener of the given kind has
// logged, or "" if it has not started yet.
func (l *serverLog) listenerAddr(kind string) string {
	for line := range strings.Lines(l.String()) {
		if _, rest, found := strings.Cut(line, `listener started" listener=`+kind+" address="); found {
			return strings.Fields(rest)[0]
		}
	}
	return ""
}

// A testServer is a running Server, together with its log and the addresses of
// its listeners.
type testServer struct {
	*Server
	log         *serverLog
	stop        func() // stops the server and waits for Run to return
	adminAddr   string
	metricsAddr string
}

func newTestServer() (*Server, *serverLog) {
	log := new(serverLog)
	return &Server{
		Gatherer:          prometheus.NewRegistry(),
		Logger:            slog.New(slog.NewTextHandler(log, &slog.HandlerOptions{Level: slog.LevelDebug})),
		initialRetryDelay: time.Millisecond, maxRetryDelay: 20 * time.Millisecond,
	}, log
}

// parseURLs converts URLs to endpoints without validating them.
func parseURLs(urls ...string) (list []endpoint.Endpoint) {
	for _, url := range urls {
		scheme, address, _ := strings.Cut(url, "://")
		list = append(list, endpoint.Endpoint{Scheme: scheme, Address: address})
	}
	return list
}

// startServer runs a Server until the test ends, and waits until it listens.
// The Server has one admin listener on a free port, unless edit changes that.
func startServer(t *testing.T, edit func(*Server)) *testServer {
	t.Helper()
	s, log := newTestServer()
	s.AdminURLs = parseURLs("http://127.0.0.1:0")
	edit(s)
	srv := &testServer{Server: s, log: log}
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan struct{})
	go func() {
		defer close(done)
		s.Run(ctx)
	}()
	srv.stop = func() {
		cancel()
		<-done
	}
	t.Cleanup(srv.stop)
	waitFor(t, "the listeners", func() bool {
		srv.adminAddr, srv.metricsAddr = log.listenerAddr("admin"), log.listenerAddr("metrics")
		return (srv.adminAddr != "" || len(s.AdminURLs) == 0) && (srv.metricsAddr != "" || len(s.MetricsURLs) == 0)
	})
	return srv
}

// An httpResult is an HTTP response whose body has been read completely.
type httpResult struct {
	status int
	header http.Header
	body   string
}

// doRequest sends one HTTP request on a new connection. If edit is not nil, it
// is applied to the request first.
func doRequest(t *testing.T, method, url string, edit func(*http.Request)) httpResult {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, method, url, nil)
	require.NoError(t, err)
	if edit != nil {
		edit(request)
	}
	response, err := (&http.Transport{DisableKeepAlives: true}).RoundTrip(request)
	require.NoError(t, err)
	defer closeQuietly(response.Body)
	body, err := io.ReadAll(response.Body)
	require.NoError(t, err)
	return httpResult{response.StatusCode, response.Header, string(body)}
}

func httpGet(t *testing.T, url string) (int, string) {
	t.Helper()
	result := doRequest(t, http.MethodGet, url, nil)
	return result.status, result.body
}

// sendRawRequest writes request verbatim to a new connection, and returns the
// status line of the response.
func sendRawRequest(t *testing.T, address, request string) string {
	t.Helper()
	conn, err := net.DialTimeout("tcp", address, testTimeout)
	require.NoError(t, err)
	defer closeQuietly(conn)
	require.NoError(t, conn.SetDeadline(time.Now().Add(testTimeout)))
	_, err = io.WriteString(conn, request)
	require.NoError(t, err)
	line, err := bufio.NewReader(conn).ReadString('\n')
	require.NoError(t, err)
	return strings.TrimSpace(line)
}
