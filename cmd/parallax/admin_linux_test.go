package main

import (
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
)

// Clients that pipeline requests for /metrics and never read the responses must
// not lock out other scrapers.
func TestMetrics_SurviveClientsThatNeverRead(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	p := startServeProcess(t, endpointsFlag(etcdtest.Start(t, 1, 10)), "--listen-metrics-urls=http://127.0.0.1:0")
	addr := servetest.WaitForAddress(t, p.stderr, servetest.MetricsListenerLog)

	requests := func(path string, n int) string {
		return strings.Repeat("GET "+path+" HTTP/1.1\r\nHost: "+addr+"\r\n\r\n", n)
	}
	for i := range 8 {
		conn, err := net.Dial("tcp", addr)
		require.NoError(t, err)
		defer closeQuietly(conn)
		// The short responses make each connection stall at a different offset. A
		// stall at the very end of a response would not block the handler.
		_, _ = io.WriteString(conn, requests("/livez", 20*i)+requests("/metrics", 1000)) // the server may hang up

		// The server becomes idle once its responses have filled the socket buffers.
		waitFor(t, "the server to become idle", func() bool {
			const window = 200 * time.Millisecond
			before := p.cpuTime(t)
			time.Sleep(window)
			return p.cpuTime(t) == before
		})
	}

	for range 5 {
		if status, body := servetest.HTTPGet(t, "http://"+addr+"/metrics"); status != http.StatusOK {
			t.Fatalf("GET /metrics = %d %s, want 200", status, body)
		}
	}
}
