//go:build !race

// The race detector multiplies the resident memory. "make test-long" runs this test, and
// "make test-race" does not.

package main

import (
	"context"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/procfs"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
)

// A flood describes what each of 1,000 clients sends to an HTTP listener. A client reconnects
// whenever Parallax closes its connection.
type flood struct {
	payload string
	repeats bool // the client sends the payload again after each response
}

// newFloods returns the floods for a listener that accepts requests of up to maxRequestSize. Some
// floods exceed that limit. Others just fit, so that Parallax has to keep their requests.
func newFloods(maxRequestSize int) map[string]flood {
	const (
		get     = "GET /readyz HTTP/1.1\r\nHost: localhost\r\n"
		chunked = get + "Transfer-Encoding: chunked\r\n"
		end     = "\r\n"
	)
	room := maxRequestSize - 1000
	tinyHeaders := numbered("%x:\n", 19_000)
	longHeader := "Cookie: " + strings.Repeat("a=b; ", room/5) + "\r\n"
	floods := map[string]flood{
		"tiny headers, unfinished":  {payload: get + tinyHeaders},
		"long header, repeated":     {payload: get + longHeader + end, repeats: true},
		"long header, reconnecting": {payload: get + longHeader + "Connection: close\r\n" + end},
	}
	if !testutil.IsFull() {
		return floods
	}

	fewTinyHeaders := numbered("%02x:\n", room/104*4) // each line of 4 bytes counts as 104
	maps.Copy(floods, map[string]flood{
		"tiny headers, repeated":      {payload: get + tinyHeaders + end, repeats: true},
		"tiny headers, pipelined":     {payload: strings.Repeat(get+end+get+tinyHeaders+end, 2)},
		"few tiny headers, repeated":  {payload: get + fewTinyHeaders + end, repeats: true},
		"few tiny headers, pipelined": {payload: get + end + get + fewTinyHeaders + end},
		"long header, unfinished":     {payload: get + longHeader},
		"long header, body not sent":  {payload: get + longHeader + "Content-Length: 9\r\n" + end},
		"oversized header":            {payload: get + "Cookie: " + strings.Repeat("x", 19_000) + end + end},
		"query parameters":            {payload: strings.Replace(get, "z", "z?"+numbered("%x&", 19_000), 1) + end},
		"media types":                 {payload: get + "Accept: " + numbered("a/%x,", room) + end + end},
		"declared trailers":           {payload: chunked + "Trailer: " + numbered("%x,", room) + end + end},
		"trailers":                    {payload: chunked + end + "0\r\n" + numbered("%x:\r\n", 4000) + end},
		"body":                        {payload: get + "Content-Length: 99000\r\n" + end + tinyHeaders},
	})
	return floods
}

// During a flood of an unauthenticated listener, memory must stay bounded, and probes and ordinary
// scrapes must succeed.
func TestServe_SurvivesHTTPFloods(t *testing.T) {
	testutil.SkipIfShort(t)
	type limits struct{ requestSize, memoryMiB int }
	listeners := map[string]limits{"metrics": {8 << 10, 100}}
	if testutil.IsFull() {
		// The admin listener accepts larger requests, with which the worst floods come close to 100 MiB.
		listeners["admin"] = limits{16 << 10, 128}
	}

	for listener, limit := range listeners {
		for name, f := range newFloods(limit.requestSize) {
			t.Run(listener+", "+name, func(t *testing.T) {
				c := startConsistentCluster(t)
				p := startServeProcess(t, endpointsFlag(c), "--listen-metrics-urls=http://127.0.0.1:0")
				address := p.adminAddr
				if listener == "metrics" {
					address = servetest.WaitForAddress(t, p.stderr, servetest.MetricsListenerLog)
				}
				p.waitUntilReady(t)

				f.start(t, address)
				// Keep probing for long enough that the heap reaches its steady state.
				for start := time.Now(); time.Since(start) < 2*time.Second; {
					for _, path := range []string{"/livez", "/readyz", "/metrics"} {
						requireServed(t, "http://"+address+path)
					}
				}

				peak := p.peakRSSMiB(t)
				t.Logf("peak resident memory: %d MiB", peak)
				require.Less(t, peak, limit.memoryMiB)
			})
		}
	}
}

// numbered formats 0, 1, 2 and so on, until the result has numBytes.
func numbered(format string, numBytes int) string {
	var b strings.Builder
	for i := 0; b.Len() < numBytes; i++ {
		fmt.Fprintf(&b, format, i)
	}
	return b.String()
}

// start floods address until the test ends. It returns once every client has sent its payload.
func (f flood) start(t *testing.T, address string) {
	const numClients = 1000
	ctx := t.Context()
	var clients, started sync.WaitGroup
	t.Cleanup(clients.Wait)
	started.Add(numClients)
	for range numClients {
		clients.Go(func() {
			onSent := sync.OnceFunc(started.Done)
			defer onSent()
			for ctx.Err() == nil {
				conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
				if err != nil {
					assert.Error(t, ctx.Err(), "a client could not connect: %v", err)
					return
				}
				f.send(ctx, conn.(*net.TCPConn), onSent)
			}
		})
	}
	started.Wait()
}

// send floods conn until Parallax closes it or ctx ends.
func (f flood) send(ctx context.Context, conn *net.TCPConn, onSent func()) {
	defer func() { _ = conn.Close() }()
	defer context.AfterFunc(ctx, func() { closeQuietly(conn) })()
	_ = conn.SetLinger(0) // sockets in TIME_WAIT would use up the ports of other tests

	_, err := io.WriteString(conn, f.payload)
	onSent()
	for response := make([]byte, 1024); err == nil; {
		if _, err = conn.Read(response); err == nil && f.repeats {
			_, err = io.WriteString(conn, f.payload)
		}
	}
}

// requireServed requires that a request with a bearer token of 3 KB succeeds. Like the kubelet, it
// gives up after three failures in a row. On a loaded machine, this process can stall between
// connecting and sending for so long that the flood evicts the connection.
func requireServed(t *testing.T, url string) {
	t.Helper()
	request, err := http.NewRequestWithContext(t.Context(), http.MethodGet, url, nil)
	require.NoError(t, err)
	request.Header.Set("Authorization", "Bearer "+strings.Repeat("x", 3000))
	client := http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: testTimeout}

	for range 3 {
		var response *http.Response
		if response, err = client.Do(request); err == nil {
			_, err = io.Copy(io.Discard, response.Body)
			_ = response.Body.Close()
			require.Equal(t, http.StatusOK, response.StatusCode, url)
		}
		if err == nil {
			return
		}
		t.Logf("an attempt failed: %v", err)
	}
	require.NoError(t, err)
}

// peakRSSMiB returns the highest resident memory that the process has had.
func (p serveProcess) peakRSSMiB(t *testing.T) int {
	t.Helper()
	proc, err := procfs.NewProc(p.Process.Pid)
	require.NoError(t, err)
	status, err := proc.NewStatus()
	require.NoError(t, err)
	return int(status.VmHWM >> 20)
}
