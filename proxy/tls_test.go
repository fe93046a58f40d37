package proxy

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	mathrand "math/rand/v2"
	"net"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	promtest "github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	pb "google.golang.org/grpc/interop/grpc_testing"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// The proxy offers the member the ALPN protocol that the client negotiated or,
// if it negotiated none, the protocol that the client's first bytes indicate.
func TestTLS_OffersClientProtocolToMember(t *testing.T) {
	pki := newPKI(t)
	const http1 = "GET /version HTTP/1.1\r\n\r\n"
	for _, tc := range []struct {
		name   string
		client *tls.Config // nil for a plaintext client
		input  string
		want   string
	}{
		{"plaintext HTTP/2", nil, http2.ClientPreface, "h2"},
		{"plaintext HTTP/1.1", nil, http1, "http/1.1"},
		{"ALPN h2", pki.clientConfig("h2"), http2.ClientPreface, "h2"},
		{"ALPN http/1.1", pki.clientConfig("http/1.1"), http1, "http/1.1"},
		{"ALPN with both protocols", pki.clientConfig("http/1.1", "h2"), http2.ClientPreface, "h2"},
		{"HTTP/2 without ALPN", pki.clientConfig(), http2.ClientPreface, "h2"},
		{"HTTP/1.1 without ALPN", pki.clientConfig(), http1, "http/1.1"},
		{"HTTP/1.1 despite ALPN h2", pki.clientConfig("h2"), http1, "h2"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			states := make(chan tls.ConnectionState, 1)
			p := New(Config{MemberTLSConfig: pki.memberTLSConfig, Metrics: NewMetrics(nil),
				Endpoints: []endpoint.Endpoint{pki.startMember(t, func(c *tls.Conn) {
					states <- c.ConnectionState()
					_, _ = io.Copy(c, c)
				})}})
			var c net.Conn
			if tc.client == nil {
				c = dialTCP(t, startProxy(t, p))
			} else {
				c = pki.dialTLS(t, pki.startProxy(t, p), tc.client)
			}

			_, _ = io.WriteString(c, tc.input)
			got := make([]byte, len(tc.input))
			if _, err := io.ReadFull(c, got); err != nil || string(got) != tc.input {
				t.Errorf("the client read %q, %v, want its own data", got, err)
			}
			if s := <-states; s.NegotiatedProtocol != tc.want || peerCommonName(s) != proxyName {
				t.Errorf("the member negotiated %q with %q, want %q with %q", s.NegotiatedProtocol, peerCommonName(s),
					tc.want, proxyName)
			}
			_ = c.Close()
			verifyNoLeaks(t, p)
		})
	}
}

// Calls are relayed and decoded with TLS on the client side, the member side or
// both.
func TestTLS_OnEitherOrBothSides(t *testing.T) {
	pki := newPKI(t)
	for _, tc := range []struct {
		name                 string
		clientTLS, memberTLS bool
	}{{"clients", true, false}, {"members", false, true}, {"both", true, true}} {
		t.Run(tc.name, func(t *testing.T) {
			p := New(Config{MemberTLSConfig: pki.memberTLSConfig, Inspect: inspectAll, Metrics: NewMetrics(nil),
				KnownMethods: []string{unaryMethod}})
			if tc.memberTLS {
				p.setEndpoints([]endpoint.Endpoint{pki.startGRPCMember(t, &testService{})})
			} else {
				p.setEndpoints([]endpoint.Endpoint{startGRPCMember(t, &testService{})})
			}
			const callers, calls = 4, 50
			var client pb.TestServiceClient
			if tc.clientTLS {
				client = pki.newGRPCClient(t, pki.startProxy(t, p))
			} else {
				client = newGRPCClient(t, startProxy(t, p))
			}

			runCalls(t, client, callers, calls)
			if got := p.TotalCalls(); got != callers*calls {
				t.Errorf("the tap counted %v calls, want %d", got, callers*calls)
			}
			if n := promtest.CollectAndCount(p.cfg.Metrics.tapFailures); n != 0 {
				t.Error("the tap failed")
			}
			p.Close()
			verifyNoLeaks(t, p)
		})
	}
}

// runCalls makes unary calls on client from several goroutines and verifies the
// responses.
func runCalls(t *testing.T, client pb.TestServiceClient, callers, calls int) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	var wg sync.WaitGroup
	for i := range callers {
		wg.Go(func() {
			rng := mathrand.New(mathrand.NewPCG(uint64(i), 0))
			for k := range calls {
				if err := runRandomCall(ctx, client, fmt.Sprintf("%d/%d", i, k), rng); err != nil {
					t.Errorf("call %d/%d: %v", i, k, err)
					return
				}
			}
		})
	}
	wg.Wait()
}

// A member whose certificate is from an untrusted CA receives no client data,
// and the next endpoint is tried.
func TestTLS_VerifiesMemberCertificate(t *testing.T) {
	trusted, untrusted := newPKI(t), newPKI(t)
	impostor := untrusted.startMember(t, func(*tls.Conn) {
		t.Error("the handshake with the untrusted member succeeded")
	})
	genuine := trusted.startMember(t, func(c *tls.Conn) { _, _ = io.Copy(c, c) })
	p := New(Config{Endpoints: []endpoint.Endpoint{impostor, genuine}, MemberTLSConfig: trusted.memberTLSConfig,
		Metrics: NewMetrics(nil)})
	dials := countDials(p, impostor)
	address := startProxy(t, p)
	for range 4 {
		if !receivesEcho(dialTCP(t, address)) {
			t.Fatal("the client was not served by the trusted member")
		}
	}
	// The clients do not use HTTP/2, so later ones go directly to the same member.
	if got := dials.Load(); got != 1 {
		t.Errorf("%v failed dials to the untrusted member, want 1", got)
	}
}

// A member's rejection of the proxy's certificate is logged once. That includes
// TLS 1.3, where the rejection arrives only after the proxy's handshake has
// completed.
func TestTLS_LogsRejectedProxyCertificate(t *testing.T) {
	trusted, untrusted := newPKI(t), newPKI(t)
	for version, wantLog := range map[uint16]string{tls.VersionTLS12: "no etcd endpoint is reachable",
		tls.VersionTLS13: "etcd rejected Parallax's TLS handshake"} {
		var log testutil.LogBuffer
		var memberTrustsProxy atomic.Bool
		p := New(Config{MemberTLSConfig: trusted.memberTLSConfig, Logger: log.Logger(),
			Endpoints: []endpoint.Endpoint{withHTTPS(startMember(t, func(c net.Conn) {
				config := trusted.serverConfig("http/1.1")
				config.ClientAuth, config.MaxVersion = tls.RequireAndVerifyClientCert, version
				if !memberTrustsProxy.Load() {
					config.ClientCAs = untrusted.roots
				}
				s := tls.Server(c, config)
				_, _ = io.Copy(s, s)
			}))}})
		address := startProxy(t, p)

		for range 3 {
			if receivesEcho(dialTCP(t, address)) {
				t.Fatal("the client was served although the member rejects the proxy")
			}
		}
		name := tls.VersionName(version)
		assert.Equal(t, 1, log.Count("\n"), "%s: lines in:\n%s", name, log.String())
		assert.Equal(t, 1, log.Count(wantLog), "%s: %q in:\n%s", name, wantLog, log.String())
		assert.Equal(t, 1, log.Count("remote error: tls: "), "%s: TLS alerts in:\n%s", name, log.String())

		memberTrustsProxy.Store(true)
		eventually(t, "a client to be served", func() bool {
			return receivesEcho(dialTCP(t, address))
		})
	}
}

// A member that never responds to the TLS handshake delays a client by the dial
// timeout, after which the next endpoint is tried.
func TestDial_FailsOverWhenHandshakeHangs(t *testing.T) {
	pki := newPKI(t)
	hung := withHTTPS(startMember(t, discardAll))
	p := New(Config{
		Endpoints:       []endpoint.Endpoint{hung, pki.startMember(t, func(c *tls.Conn) { _, _ = io.Copy(c, c) })},
		MemberTLSConfig: pki.memberTLSConfig,
		dialTimeout:     50 * time.Millisecond, Metrics: NewMetrics(nil),
	})
	dials := countDials(p, hung)
	// Retry, because on a busy machine the healthy member may also miss the short
	// timeout.
	address := startProxy(t, p)
	eventually(t, "a client to be served", func() bool {
		before := dials.Load()
		served := receivesEcho(dialTCP(t, address))
		return served && dials.Load() > before
	})
}

// All members may be slow, for example when thousands of clients reconnect and
// each needs a TLS handshake. With direct connections those clients would wait
// and be served. Closing their connections would only make them retry and add
// load, so the last endpoint may exceed the dial timeout.
func TestDial_WaitsForSlowLastEndpoint(t *testing.T) {
	t.Parallel() // the test mostly sleeps
	pki := newPKI(t)
	alive := pki.startMember(t, func(c *tls.Conn) { _, _ = io.Copy(c, c) })
	const timeout, delay = time.Second, time.Second * 5 / 4
	slowTLSConfig := func(host string, protocols ...string) *tls.Config {
		sleep(t.Context(), delay)
		return pki.memberTLSConfig(host, protocols...)
	}
	// This simulates an overloaded proxy, or a SYN that was lost twice.
	slowDial := func(ctx context.Context, ep endpoint.Endpoint) (net.Conn, error) {
		sleep(ctx, delay)
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
		return dialEndpoint(ctx, ep)
	}
	for name, cfg := range map[string]Config{
		"slow handshake": {Endpoints: []endpoint.Endpoint{alive}, MemberTLSConfig: slowTLSConfig},
		"slow handshake after a failed dial": {
			Endpoints: []endpoint.Endpoint{unusedEndpoint(t), alive}, MemberTLSConfig: slowTLSConfig,
		},
		"slow connect": {
			Endpoints: []endpoint.Endpoint{alive}, MemberTLSConfig: pki.memberTLSConfig, dialContext: slowDial,
		},
	} {
		cfg.dialTimeout = timeout
		p := New(cfg)
		if !receivesEcho(dialTCP(t, startProxy(t, p))) {
			t.Errorf("%s: the client was not served", name)
		}
	}
}

// A TLS handshake that is making progress is not abandoned for another endpoint
// at the dial timeout, whether the proxy or the member is the slow side.
func TestDial_KeepsSlowHandshakeInProgress(t *testing.T) {
	t.Parallel() // the test mostly sleeps
	pki := newPKI(t)
	const timeout, delay = time.Second, time.Second * 5 / 4
	for name, slow := range map[string]struct{ proxy, member time.Duration }{
		"slow proxy":   {proxy: delay},
		"slow members": {member: delay},
	} {
		p := New(Config{Metrics: NewMetrics(nil), dialTimeout: timeout,
			MemberTLSConfig: func(host string, protocols ...string) *tls.Config {
				sleep(t.Context(), slow.proxy)
				return pki.memberTLSConfig(host, protocols...)
			}})
		for range 3 {
			backend := pki.startMember(t, func(c *tls.Conn) { _, _ = io.Copy(c, c) })
			p.setEndpoints(append(p.cfg.Endpoints, withHTTPS(startMember(t, func(c net.Conn) {
				relayWithPause(t, c, backend, slow.member)
			}))))
		}
		dials := countDials(p, p.cfg.Endpoints[1])
		if !receivesEcho(dialTCP(t, startProxy(t, p))) {
			t.Errorf("%s: the client was not served", name)
		}
		if n := dials.Load(); n > 0 {
			t.Errorf("%s: %v handshakes were abandoned", name, n)
		}
	}
}

// relayWithPause relays c to member. It forwards the first five bytes of the
// member's handshake, and the rest only after pause.
func relayWithPause(t *testing.T, c net.Conn, member endpoint.Endpoint, pause time.Duration) {
	upstream, err := net.Dial("tcp", member.Address)
	if err != nil {
		return
	}
	defer upstream.Close()
	go func() {
		_, _ = io.Copy(upstream, c)
		_ = upstream.Close()
	}()
	if _, err := io.CopyN(c, upstream, 5); err != nil {
		return
	}
	sleep(t.Context(), pause)
	_, _ = io.Copy(c, upstream)
}

// Close does not block on TLS connections whose peers have stopped reading and
// whose buffers are full.
func TestClose_DoesNotBlockOnFullTLSBuffers(t *testing.T) {
	pki := newPKI(t)
	p := New(Config{MemberTLSConfig: pki.memberTLSConfig, Metrics: NewMetrics(nil),
		Endpoints: []endpoint.Endpoint{pki.startMember(t, func(c *tls.Conn) { writeUntilClosed(c) })}})
	c := pki.dialTLS(t, pki.startProxy(t, p), pki.clientConfig("h2"))
	writeUntilBlocked(c)
	start := time.Now()
	p.Close()
	// The limit is below the 5 s that crypto/tls would wait to send a
	// close_notify alert.
	if took := time.Since(start); took > 4*time.Second {
		t.Errorf("Close took %v", took)
	}
	verifyNoLeaks(t, p)
}

// writeUntilClosed writes to c, without reading, until a write fails.
func writeUntilClosed(c net.Conn) {
	for {
		if _, err := c.Write(make([]byte, 1<<20)); err != nil {
			return
		}
	}
}

// writeUntilBlocked writes to c until a write times out. A TLS connection
// cannot be written to afterwards.
func writeUntilBlocked(c net.Conn) {
	for {
		_ = c.SetWriteDeadline(time.Now().Add(300 * time.Millisecond))
		if _, err := c.Write(make([]byte, 1<<20)); err != nil {
			return
		}
	}
}

// A TLS client receives a close_notify alert, the equivalent of a FIN, when the
// member closes in an orderly way and when the proxy is closed.
func TestTLS_SendsCloseNotifyToClient(t *testing.T) {
	pki := newPKI(t)
	t.Run("member closes", func(t *testing.T) {
		p := New(Config{Endpoints: []endpoint.Endpoint{startMember(t, func(c net.Conn) {
			_, _ = io.ReadFull(c, make([]byte, 1))
			_, _ = io.WriteString(c, "bye")
		})}, Metrics: NewMetrics(nil)})
		recorder := &readRecorder{Conn: dialTCP(t, pki.startProxy(t, p))}
		c := tls.Client(recorder, pki.clientConfig())
		_, _ = io.WriteString(c, "x")
		if got, err := io.ReadAll(c); string(got) != "bye" || err != nil {
			t.Errorf("the client read %q, %v", got, err)
		}
		// Inspect the raw bytes, because crypto/tls also returns io.EOF if the
		// stream ends between records.
		if !recorder.endsWithAlert() {
			t.Error("no close_notify alert was received")
		}
	})
	t.Run("proxy closes", func(t *testing.T) {
		p := New(Config{Endpoints: []endpoint.Endpoint{startMember(t, echo)}, Metrics: NewMetrics(nil)})
		raw := dialTCP(t, pki.startProxy(t, p))
		recorder := &readRecorder{Conn: raw}
		c := tls.Client(recorder, pki.clientConfig())
		_, _ = io.WriteString(c, http2.ClientPreface)
		_, err := io.ReadFull(c, make([]byte, len(http2.ClientPreface)))
		require.NoError(t, err)
		waitForConn(t, p, "the proxy's write to finish", func(c *conn) bool {
			return !c.writingToClient.Load()
		})
		go p.Close()
		if _, err := c.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
			t.Errorf("the client got %v, want io.EOF", err)
		}
		if !recorder.endsWithAlert() {
			t.Error("no close_notify alert was received")
		}
	})
}

// A readRecorder records the raw bytes that are read from a connection.
type readRecorder struct {
	net.Conn
	mu   sync.Mutex
	data []byte
}

func (r *readRecorder) Read(b []byte) (int, error) {
	n, err := r.Conn.Read(b)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.data = append(r.data, b[:n]...)
	return n, err
}

// endsWithAlert reports whether the last TLS record has the length of an
// encrypted TLS 1.3 alert: two bytes, the content type and the authentication
// tag.
func (r *readRecorder) endsWithAlert() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	const recordHeaderLen, alertLen = 5, 2 + 1 + 16
	start := len(r.data) - alertLen - recordHeaderLen
	return start > 0 && bytes.Equal(r.data[start:][:recordHeaderLen], []byte{23, 3, 3, 0, alertLen})
}

// When a member is killed, its kernel sends the data that it had written and
// then a FIN, with no close_notify alert. A slow client must receive all that
// data and the same kind of close as on a direct connection. If the stream ends
// inside a TLS record, the client must see a reset, so that the data does not
// appear complete.
func TestTLS_PropagatesCloseOfKilledMember(t *testing.T) {
	pki := newPKI(t)
	response := bytes.Repeat([]byte("answer"), 100_000)
	for _, useTLS := range []bool{true, false} {
		for name, tc := range map[string]struct {
			trailing []byte // written directly to the socket after the response
			want     error
		}{
			"between records": {nil, nil}, // crypto/tls treats this as an orderly close
			"inside a record": {[]byte{23, 3, 3, 1, 0, 'x'}, syscall.ECONNRESET},
		} {
			t.Run(fmt.Sprintf("%s, client with TLS %t", name, useTLS), func(t *testing.T) {
				p := New(Config{MemberTLSConfig: pki.memberTLSConfig, Metrics: NewMetrics(nil),
					Endpoints: []endpoint.Endpoint{pki.startMember(t, func(c *tls.Conn) {
						_, _ = io.ReadFull(c, make([]byte, 1))
						_, _ = c.Write(response)
						_, _ = c.NetConn().Write(tc.trailing)
						_ = c.NetConn().Close()
					})}})
				dials := countDials(p, p.cfg.Endpoints[0])
				var c net.Conn
				var recorder readRecorder
				if useTLS {
					recorder.Conn = dialTCP(t, pki.startProxy(t, p))
					c = tls.Client(&recorder, pki.clientConfig())
				} else {
					c = dialTCP(t, startProxy(t, p))
				}

				_, _ = io.WriteString(c, "x")
				eventually(t, "the response to be forwarded", func() bool {
					conns := p.openConns()
					return dials.Load() > 0 && (len(conns) == 0 || conns[0].copyToClientDone.Load())
				})
				got, err := io.ReadAll(c)
				if assert.ErrorIs(t, err, tc.want, "read %d of %d bytes", len(got), len(response)) && err == nil {
					assert.True(t, bytes.Equal(response, got), "read %d of %d bytes", len(got), len(response))
				}
				if recorder.endsWithAlert() {
					t.Error("the client received a close_notify alert that the member did not send")
				}
				_ = c.Close()
				verifyNoLeaks(t, p)
			})
		}
	}
}

// kube-apiserver cancels many of its first dials.
func TestTLS_AbandonedHandshakeIsNotRefusal(t *testing.T) {
	pki, p := newPKI(t), New(Config{})
	c := dialTCP(t, pki.startProxy(t, p))
	_ = tls.Client(writeOnlyConn{w: c}, pki.clientConfig("h2")).Handshake()
	_ = c.CloseWrite()
	eventually(t, "the rejection", func() bool {
		return rejectionCount(p, reasonNoData)+rejectionCount(p, reasonTLSHandshake) > 0
	})
	if refusals := p.Admission().Refusals; len(refusals) > 0 {
		t.Errorf("got the refusals %+v, want none", refusals)
	}
}
