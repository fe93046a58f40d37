package admin

import (
	"bufio"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/common/expfmt"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/test/bufconn"

	"github.com/etcd-parallax/parallax/internal/server/listen"
)

const requestStart = "GET /livez HTTP/1.1\r\nHost: localhost\r\n"

// serveInMemory runs a listener of the given kind with an empty handler, and returns a function that
// connects to it. It is meant for a synctest bubble.
func serveInMemory(t *testing.T, kind string) (dial func() net.Conn) {
	s, _ := newTestServer()
	listener := bufconn.Listen(64 << 10)
	var serving sync.WaitGroup
	t.Cleanup(serving.Wait)
	serving.Go(func() {
		handler := http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})
		_ = s.serve(t.Context(), &listen.Listener{Listener: listener}, kind, handler)
	})
	return func() net.Conn {
		conn, err := listener.Dial()
		require.NoError(t, err)
		t.Cleanup(func() { closeQuietly(conn) })
		return conn
	}
}

// requireOK sends the requests in one write, and requires a response with status 200 to each.
func requireOK(t *testing.T, conn net.Conn, requests ...string) {
	t.Helper()
	_, err := io.WriteString(conn, strings.Join(requests, ""))
	require.NoError(t, err)
	responses := bufio.NewReader(conn)
	for range requests {
		response, err := http.ReadResponse(responses, nil)
		require.NoError(t, err)
		require.NoError(t, response.Body.Close())
		require.Equal(t, http.StatusOK, response.StatusCode)
	}
}

// The metrics listener gets a scrape with a token, and the admin listener a browser's request with
// cookies. The size limit applies to each request, so a connection can send any number of them.
func TestServer_ServesLargeOrdinaryRequestsAtOnce(t *testing.T) {
	for kind, headers := range map[string]string{
		metricsListener: "Accept: " + strings.Repeat("text/plain;version=0.0.4;q=0.2,", 6) + "*/*\r\n" +
			"Authorization: Bearer " + strings.Repeat("x", 3000) + "\r\n",
		adminListener: strings.Repeat("Accept-Language: en-US,en;q=0.9\r\n", 16) +
			"Cookie: " + strings.Repeat("name="+strings.Repeat("x", 93)+"; ", 120) + "\r\n",
	} {
		t.Run(kind, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				conn := serveInMemory(t, kind)()
				for range 10 {
					time.Sleep(time.Second)
					start := time.Now()
					requireOK(t, conn, requestStart+headers+"\r\n")
					require.Zero(t, time.Since(start))
				}
			})
		})
	}
}

// Each request is unfinished, so without the size limit only a timeout would close its connection.
func TestServer_ClosesConnectionOfOversizedRequest(t *testing.T) {
	const chunked = requestStart + "Transfer-Encoding: chunked\r\n"
	tinyHeaders := strings.Repeat("a:\n", 500)
	for name, request := range map[string]string{
		"long header":            requestStart + "Cookie: " + strings.Repeat("x", 9000),
		"tiny headers":           requestStart + tinyHeaders,
		"pipelined tiny headers": requestStart + "\r\n" + requestStart + tinyHeaders,
		"query parameters":       "GET /readyz?" + strings.Repeat("a&", 500),
		"declared trailers":      chunked + "Trailer: " + strings.Repeat("a,", 500),
		"trailers":               chunked + "\r\n0\r\n" + tinyHeaders,
		"tiny chunks":            chunked + "\r\n" + strings.Repeat("1\r\nx\r\n", 500),
		"body":                   requestStart + "Content-Length: 99000\r\n\r\n" + strings.Repeat("x", 30_000),
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				conn := serveInMemory(t, metricsListener)()
				start := time.Now()
				_, _ = io.WriteString(conn, request) // the server may close the connection first
				_, _ = io.Copy(io.Discard, conn)
				require.Less(t, time.Since(start), readHeaderTimeout)
				time.Sleep(time.Second) // net/http may linger after it has closed the connection
			})
		})
	}
}

func TestServer_ServesOneRequestPerRound(t *testing.T) {
	const numConns, numRequests = 200, 5
	for name, requestsPerWrite := range map[string]int{"one at a time": 1, "pipelined": numRequests} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				dial := serveInMemory(t, metricsListener)
				var conn net.Conn
				for range numConns {
					conn = dial()
				}

				start := time.Now()
				for range numRequests / requestsPerWrite {
					requireOK(t, conn, slices.Repeat([]string{requestStart + "\r\n"}, requestsPerWrite)...)
				}
				require.Equal(t, (numRequests-1)*numConns*turnDuration, time.Since(start))
			})
		})
	}
}

func TestMetricsListener_IgnoresEndOfLongAcceptHeader(t *testing.T) {
	s, _ := newTestServer()
	handler := s.newHandler(metricsListener)
	protobuf, filler := string(expfmt.NewFormat(expfmt.TypeProtoDelim)), strings.Repeat(",a/b,", 500)
	for want, accept := range map[string]string{protobuf: protobuf + filler, "text/plain": filler + protobuf} {
		request, response := httptest.NewRequest(http.MethodGet, "/metrics", nil), httptest.NewRecorder()
		request.Header.Set("Accept", accept)
		handler.ServeHTTP(response, request)
		if got := response.Header().Get("Content-Type"); !strings.HasPrefix(got, want) {
			t.Errorf("got the content type %q, want %q", got, want)
		}
	}
}
