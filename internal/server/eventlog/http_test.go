package eventlog

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// startLogServer serves an in-memory log over in-process connections, and
// returns a client for it. The server has short timeouts, which streaming
// responses must outlast.
func startLogServer(t *testing.T) (*runningLog, *http.Client) {
	l := startLog(t, Options{})
	mux := http.NewServeMux()
	l.RegisterHandlers(mux, func() iter.Seq[[]byte] {
		return slices.Values([][]byte{[]byte(`{"key":"/a"}` + "\n"), []byte(`{"key":"/b"}` + "\n")})
	})

	listener := pipeListener{make(chan net.Conn), make(chan struct{})}
	server := &http.Server{Handler: mux, ReadHeaderTimeout: time.Second, WriteTimeout: time.Second}
	serveErr := make(chan error, 1)
	go func() { serveErr <- server.Serve(listener) }()

	transport := &http.Transport{DialContext: func(context.Context, string, string) (net.Conn, error) {
		clientConn, serverConn := net.Pipe()
		listener.conns <- serverConn
		return clientConn, nil
	}}
	t.Cleanup(func() {
		l.cancel()
		transport.CloseIdleConnections()
		_ = server.Close()
		if err := <-serveErr; !errors.Is(err, http.ErrServerClosed) {
			t.Error(err)
		}
	})
	return l, &http.Client{Transport: transport}
}

// A pipeListener is a net.Listener that accepts connections from a channel.
type pipeListener struct {
	conns  chan net.Conn
	closed chan struct{}
}

func (l pipeListener) Accept() (net.Conn, error) {
	select {
	case conn := <-l.conns:
		return conn, nil
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

func (l pipeListener) Close() error {
	close(l.closed)
	return nil
}

func (l pipeListener) Addr() net.Addr { return &net.UnixAddr{} }

// doRequest sends a request to /v1/incident followed by suffix, and reads the
// entire response.
func doRequest(t *testing.T, client *http.Client, method, suffix string) (code int, header http.Header, body string) {
	t.Helper()
	request, err := http.NewRequestWithContext(t.Context(), method, "http://parallax/v1/incident"+suffix, nil)
	if err != nil {
		t.Fatal(err)
	}
	response, err := client.Do(request)
	if err != nil {
		t.Fatal(err)
	}
	defer response.Body.Close()

	content, err := io.ReadAll(response.Body)
	if err != nil {
		t.Fatal(err)
	}
	return response.StatusCode, response.Header, string(content)
}

func TestHandlers_ServeLinesAndKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, client := startLogServer(t)
		if code, _, body := doRequest(t, client, http.MethodGet, ""); code != http.StatusNoContent || body != "" {
			t.Errorf("empty log: got status %d and body %q, want 204 and no body", code, body)
		}

		firstSeq := l.appendText("a")
		l.appendText("b")
		l.appendText("c")
		for suffix, want := range map[string]string{
			"":                              "c",
			"?follow=false":                 "c",
			"?after=0":                      "a b c",
			fmt.Sprint("?after=", firstSeq): "b c",
			"?after=9007199254740991":       "",
			"?after=9223372036854775807":    "",
			"/keys":                         "", // its body is checked below
		} {
			code, header, body := doRequest(t, client, http.MethodGet, suffix)
			var texts []string
			for line := range strings.Lines(body) {
				if suffix != "/keys" {
					texts = append(texts, recordText(t, []byte(line)))
				}
			}
			got := strings.Join(texts, " ")
			if code != http.StatusOK || got != want || header.Get("Content-Type") != "application/x-ndjson" {
				t.Errorf("%s: got status %d, body %q and header %v, want lines %q", suffix, code, body, header, want)
			}
		}

		const wantKeys = "{\"key\":\"/a\"}\n{\"key\":\"/b\"}\n"
		if _, _, body := doRequest(t, client, http.MethodGet, "/keys"); body != wantKeys {
			t.Errorf("got keys %q, want %q", body, wantKeys)
		}
	})
}

func TestHandlers_RejectInvalidRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, client := startLogServer(t)
		l.appendText("a")

		veryLongNumber := strings.Repeat("9", 5000)
		for suffix, wantMessage := range map[string]string{
			"?after=-1":                   "use the seq field",
			"?after=":                     "use the seq field",
			"?after=1e3":                  "use the seq field",
			"?after=99999999999999999999": "use the seq field",
			"?after=" + veryLongNumber:    "use the seq field",
			"?follow=yes":                 "use true or false",
			"?folow=true":                 "unknown query parameter",
			"?%zz":                        "URL-encoded",
			"/keys?prefix=/a":             "does not accept query parameters",
		} {
			code, _, body := doRequest(t, client, http.MethodGet, suffix)
			if code != http.StatusBadRequest || !strings.Contains(body, wantMessage) || len(body) > 300 {
				t.Errorf("%.40s: got status %d and body %q, want 400 and a short body containing %q",
					suffix, code, body, wantMessage)
			}
		}

		for _, method := range []string{http.MethodHead, http.MethodPost, http.MethodDelete} {
			code, header, _ := doRequest(t, client, method, "?follow=true")
			if code != http.StatusMethodNotAllowed || header.Get("Allow") != http.MethodGet {
				t.Errorf("%s: got status %d and header %v, want 405 and Allow: GET", method, code, header)
			}
		}
	})
}

// followLog opens a streaming request and sends the text of each line that it
// receives to the returned channel. An empty line is sent as "keepalive".
func followLog(t *testing.T, client *http.Client, extraQuery string) (texts <-chan string, disconnect func()) {
	t.Helper()
	body, disconnect := openStream(t, client, extraQuery)
	received := make(chan string, 1000)
	go func() {
		defer close(received)
		for scanner := bufio.NewScanner(body); scanner.Scan(); {
			if line := scanner.Bytes(); len(line) > 0 {
				received <- recordText(t, line)
			} else {
				received <- "keepalive"
			}
		}
	}()
	return received, disconnect
}

// openStream sends a request with follow=true and returns the unread response
// body.
func openStream(t *testing.T, client *http.Client, extraQuery string) (body io.Reader, disconnect func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	url := "http://parallax/v1/incident?follow=true" + extraQuery
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		t.Fatal(err)
	}
	response, err := client.Do(request) //nolint:bodyclose // closed by disconnect
	if err != nil {
		t.Fatal(err)
	}
	return response.Body, func() {
		cancel()
		response.Body.Close()
	}
}

// A streaming client first receives the newest line, or the lines that it
// requested. It then receives every new line, and an empty line every 15
// seconds, until the log shuts down.
func TestHandlers_FollowStreamsNewLines(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, client := startLogServer(t)
		early, disconnectEarly := followLog(t, client, "")
		defer disconnectEarly()
		l.appendText("a")
		l.appendText("b")
		late, disconnectLate := followLog(t, client, "")
		defer disconnectLate()
		fromStart, disconnectFromStart := followLog(t, client, "&after=0")
		defer disconnectFromStart()

		advanceTime(keepAliveInterval)
		l.appendText("c")
		advanceTime(keepAliveInterval + time.Minute) // exceeds all timeouts
		l.cancel()

		for _, tt := range []struct {
			name        string
			texts       <-chan string
			wantInitial string
		}{
			{"connected before the first line", early, "a b"},
			{"connected after two lines", late, "b"},
			{"connected with after=0", fromStart, "a b"},
		} {
			var got []string
			for text := range tt.texts {
				got = append(got, text)
			}
			want := tt.wantInitial + " keepalive c" + strings.Repeat(" keepalive", 5)
			if strings.Join(got, " ") != want {
				t.Errorf("client %s: got %q, want %q", tt.name, got, want)
			}
		}
	})
}

// A client that stops reading must not delay Append, and is eventually
// disconnected.
func TestHandlers_DisconnectStalledClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, client := startLogServer(t)
		l.appendText("a")
		_, disconnect := openStream(t, client, "&after=0")
		defer disconnect()

		start := time.Now()
		for range 20 {
			l.appendText(strings.Repeat("x", 5000))
		}
		if elapsed := time.Since(start); elapsed > 0 {
			t.Errorf("Append blocked for %v, want 0", elapsed)
		}

		advanceTime(2 * clientWriteTimeout)
		if n := len(l.readerSlots); n != 0 {
			t.Errorf("%d clients are still connected, want 0", n)
		}
	})
}

func TestHandlers_LimitConcurrentReaders(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, client := startLogServer(t)
		for range maxReaders {
			l.readerSlots <- struct{}{}
		}

		code, header, body := doRequest(t, client, http.MethodGet, "")
		if code != http.StatusServiceUnavailable || header.Get("Retry-After") == "" ||
			!strings.Contains(body, "too many") {
			t.Errorf("got status %d, header %v and body %q, want 503 with Retry-After", code, header, body)
		}
	})
}
