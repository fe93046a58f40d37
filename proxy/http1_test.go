package proxy

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/proxy/http1"
)

// HTTP/1.1 requests (/version, /health and the JSON gateway) are relayed
// unchanged, including responses that never end.
func TestRelay_HTTP1(t *testing.T) {
	mux := http.NewServeMux()
	mux.HandleFunc("POST /v3/kv/range", func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		_, _ = w.Write(bytes.ToUpper(body))
	})
	mux.HandleFunc("POST /v3/watch", func(w http.ResponseWriter, r *http.Request) {
		for i := 0; r.Context().Err() == nil; i++ {
			_, _ = fmt.Fprintf(w, "event %d\n", i)
			_ = http.NewResponseController(w).Flush()
			select {
			case <-time.After(time.Millisecond):
			case <-r.Context().Done():
			}
		}
	})

	p := New(Config{
		Endpoints: []endpoint.Endpoint{startHTTPMember(t, mux)}, Inspect: inspectAll, Metrics: NewMetrics(nil),
	})
	url := "http://" + startProxy(t, p)
	transport := &http.Transport{}
	defer transport.CloseIdleConnections()
	client := &http.Client{Transport: transport}

	for i := range 100 {
		request := strings.Repeat(fmt.Sprintf("q%d ", i), i*i)
		got := httpPost(t, client, url+"/v3/kv/range", request)
		response, err := io.ReadAll(got)
		_ = got.Close()
		if err != nil || string(response) != strings.ToUpper(request) {
			t.Fatalf("sent %d bytes, received %d that do not match; error %v", len(request), len(response), err)
		}
	}

	watch := httpPost(t, client, url+"/v3/watch", "{}")
	events := make([]byte, len("event 0\nevent 1\nevent 2\n"))
	if _, err := io.ReadFull(watch, events); err != nil || string(events) != "event 0\nevent 1\nevent 2\n" {
		t.Errorf("the watch returned %q, %v", events, err)
	}
	_ = watch.Close()
	if got := testutil.CollectAndCount(p.cfg.Metrics.tapFailures); got != 0 {
		t.Errorf("got %d tap failure series, want none", got)
	}
}

// The tracker finds the end of a response, however the response is split into
// reads.
func TestHTTP1Tracker_FindsEndOfResponse(t *testing.T) {
	const ok = "HTTP/1.1 200 OK\r\n"
	for name, tc := range map[string]struct {
		response     string
		wantComplete bool
	}{
		"Content-Length":     {ok + "Content-Length: 4\r\n\r\n\r\n\r\n", true},
		"empty body":         {ok + "Content-Length: 0\r\n\r\n", true},
		"204 No Content":     {"HTTP/1.1 204 No Content\r\n\r\n", true},
		"chunked":            {ok + "Transfer-Encoding: chunked\r\n\r\n3\r\n\r\n0\r\n0\r\n\r\n", true},
		"chunked and empty":  {ok + "Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n", true},
		"after 100 Continue": {"HTTP/1.1 100 Continue\r\n\r\n" + ok + "Content-Length: 1\r\n\r\nx", true},
		"only 100 Continue":  {"HTTP/1.1 100 Continue\r\n\r\n", false},
		"unfinished watch":   {ok + "Transfer-Encoding: chunked\r\n\r\n1\r\nx\r\n", false},
		"ended by closing":   {"HTTP/1.0 200 OK\r\n\r\nsome", false},
		"partial body":       {ok + "Content-Length: 9\r\n\r\nsome", false},
		"not HTTP":           {"SSH-2.0-OpenSSH\r\n\r\n", false},
		"partial header":     {ok, false},
		"endless header":     {ok + "X: " + strings.Repeat("x", 2*http1.MaxHeaderBytes), false},
		"protocol upgrade":   {"HTTP/1.1 101 Switching Protocols\r\n\r\n\x81\x05Hello", false},
	} {
		t.Run(name, func(t *testing.T) {
			for _, size := range []int{1, 7, len(tc.response)} {
				var tracker http1Tracker
				tracker.onRequestBytes()
				isComplete := false
				for chunk := range slices.Chunk([]byte(tc.response), size) {
					if isComplete {
						t.Fatalf("in chunks of %d bytes: complete before the end of the response", size)
					}
					isComplete = tracker.onResponseBytes(chunk)
				}
				if isComplete != tc.wantComplete {
					t.Errorf("in chunks of %d bytes: complete = %v", size, isComplete)
				}
			}
		})
	}
}

// HTTP/1.1 has no GOAWAY, so a connection with a request in flight is closed
// together with its response. If there is a replacement process, an idle
// connection stays open until its next response.
func TestShutdown_WaitsForHTTP1Responses(t *testing.T) {
	for _, hasReplacement := range []bool{false, true} {
		t.Run(fmt.Sprint("hasReplacement=", hasReplacement), func(t *testing.T) {
			slowRequestStarted, proceed := make(chan struct{}), make(chan struct{})
			member := startHTTPMember(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if r.URL.Path == "/slow" {
					close(slowRequestStarted)
					<-proceed
				}
				_, _ = io.WriteString(w, "done")
			}))
			p := New(Config{Endpoints: []endpoint.Endpoint{member}})
			l, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", "127.0.0.1:0")
			require.NoError(t, err)
			serveListener(t, p, &Listener{Listener: l, Handoff: func(context.Context) bool { return hasReplacement }})
			waiting, idle := dialTCP(t, l.Addr().String()), dialTCP(t, l.Addr().String())
			sendRequest := func(c io.Writer, path string) {
				if _, err := fmt.Fprintf(c, "GET %s HTTP/1.1\r\nHost: localhost\r\n\r\n", path); err != nil {
					t.Error(err)
				}
			}
			readResponse := func(c io.Reader) {
				t.Helper()
				r := bufio.NewReader(c)
				got, err := http.ReadResponse(r, nil)
				if err != nil {
					t.Error(err)
					return
				}
				defer got.Body.Close()
				if body, err := io.ReadAll(got.Body); string(body) != "done" || err != nil {
					t.Errorf("response body = %q, %v", body, err)
				}
			}

			sendRequest(idle, "/quick")
			readResponse(idle)
			sendRequest(waiting, "/slow")
			<-slowRequestStarted

			shutdownErr := make(chan error, 1)
			go func() { shutdownErr <- p.Shutdown(t.Context()) }()
			eventually(t, "both connections to start draining", func() bool {
				for _, c := range p.openConns() {
					if c.state.Load() < stateDraining {
						return false
					}
				}
				return true
			})

			if hasReplacement {
				sendRequest(idle, "/quick")
				readResponse(idle)
			}
			if n, err := idle.Read(make([]byte, 1)); n > 0 || !errors.Is(err, io.EOF) {
				t.Errorf("the idle client read %d bytes, %v, want io.EOF", n, err)
			}

			close(proceed)
			readResponse(waiting)
			if n, err := waiting.Read(make([]byte, 1)); n > 0 || !errors.Is(err, io.EOF) {
				t.Errorf("after its response, the client read %d bytes, %v, want io.EOF", n, err)
			}
			if err := <-shutdownErr; err != nil {
				t.Error(err)
			}
		})
	}
}

// An HTTP/1.1 watch never ends by itself, and its client cannot be sent a
// GOAWAY. Shutdown closes it once the response pauses.
func TestShutdown_ClosesPausedHTTP1Watch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := New(Config{})
		client, member := servePipes(t, p)
		go func() { _, _ = io.Copy(io.Discard, member) }()
		go func() { _, _ = io.Copy(io.Discard, client) }()
		send := func(c io.Writer, text string) {
			if _, err := io.WriteString(c, text); err != nil {
				t.Error(err)
			}
		}

		send(client, "POST /v3/watch HTTP/1.1\r\nHost: etcd\r\nContent-Length: 0\r\n\r\n")
		send(member, "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
		shutdownErr := make(chan error, 1)
		go func() { shutdownErr <- p.Shutdown(t.Context()) }()
		const events, pause = 10, http1WatchPause / 3
		for range events {
			time.Sleep(pause)
			send(member, "6\r\nevent\n\r\n")
		}

		select {
		case err := <-shutdownErr:
			if err != nil {
				t.Error(err)
			}
		case <-time.After(time.Minute):
			t.Error("Shutdown is still waiting for the watch")
			p.Close()
		}
	})
}

func startHTTPMember(t testing.TB, h http.Handler) endpoint.Endpoint {
	t.Helper()
	s := httptest.NewServer(h)
	t.Cleanup(s.Close)
	return endpoint.Endpoint{Scheme: "http", Address: s.Listener.Addr().String()}
}

func httpPost(t *testing.T, client *http.Client, url, body string) io.ReadCloser {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	t.Cleanup(cancel)
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, url, strings.NewReader(body))
	require.NoError(t, err)
	response, err := client.Do(r)
	require.NoError(t, err)
	return response.Body
}
