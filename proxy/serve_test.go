package proxy

import (
	"context"
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// An acceptResult is what one call to fakeListener.Accept returns.
type acceptResult struct {
	conn net.Conn
	err  error
}

// A fakeListener is a net.Listener whose Accept returns the results sent on
// accepts.
type fakeListener struct {
	accepts chan acceptResult
	closed  chan struct{}
	once    sync.Once
}

func newFakeListener() *fakeListener {
	return &fakeListener{accepts: make(chan acceptResult, 100), closed: make(chan struct{})}
}

func (l *fakeListener) Accept() (net.Conn, error) {
	select {
	case a := <-l.accepts:
		return a.conn, a.err
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

func (l *fakeListener) Close() error {
	l.once.Do(func() { close(l.closed) })
	return nil
}

func (l *fakeListener) Addr() net.Addr { return &net.TCPAddr{} }

// After EMFILE errors, Serve keeps accepting with a backoff that grows to one
// second, and logs the failure once.
func TestServe_BacksOffAfterAcceptErrors(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log testutil.LogBuffer
		client, proxySide := net.Pipe()
		dialed := make(chan time.Time, 1)
		p := New(Config{
			Endpoints: []endpoint.Endpoint{{Address: "pipe"}},
			dialContext: func(context.Context, endpoint.Endpoint) (net.Conn, error) {
				dialed <- time.Now()
				c, _ := net.Pipe()
				return c, nil
			},
			Logger:  log.Logger(),
			Metrics: NewMetrics(nil),
		})
		l := newFakeListener()
		const failures = 20
		for range failures {
			l.accepts <- acceptResult{err: &net.OpError{Op: "accept", Err: syscall.EMFILE}}
		}
		l.accepts <- acceptResult{conn: proxySide}
		go func() { _, _ = client.Write([]byte("x")) }()
		start := time.Now()
		serveOn(t, p, l)

		// The first eight delays (5 ms to 640 ms) add up to 1.275 s, and the other
		// twelve are 1 s each. synctest makes the total exact.
		if took := (<-dialed).Sub(start); took != 13275*time.Millisecond {
			t.Errorf("accepted after %v, want 13.275s", took)
		}
		if n := log.Count("descriptors are exhausted"); n != 1 {
			t.Errorf("logged the failure %d times, want once:\n%s", n, log.String())
		}
		_ = client.Close()
	})
}

// Every second connection fails for a minute, and then all succeed. The cause is
// logged once.
func TestServe_LogsIntermittentFailuresOnce(t *testing.T) {
	for name, tc := range map[string]struct {
		acceptErr, dialErr error
		wantLog            string
		wantReason         string
	}{
		"EMFILE on accept": {acceptErr: syscall.EMFILE, wantLog: "descriptors are exhausted"},
		"EMFILE on dial": {dialErr: syscall.EMFILE, wantLog: "descriptors are exhausted",
			wantReason: reasonFDExhausted},
		"ENFILE on dial": {dialErr: syscall.ENFILE, wantLog: "descriptors are exhausted",
			wantReason: reasonFDExhausted},
		"client disconnects before accept": {acceptErr: syscall.ECONNABORTED, wantLog: "failed to accept"},
		"flapping member": {dialErr: syscall.ECONNREFUSED, wantLog: "no etcd endpoint is reachable",
			wantReason: reasonNoMember},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var log testutil.LogBuffer
				var failing atomic.Bool
				p := New(Config{Endpoints: []endpoint.Endpoint{{Address: "pipe"}}, Logger: log.Logger(),
					Metrics: NewMetrics(nil), dialContext: func(context.Context, endpoint.Endpoint) (net.Conn, error) {
						if failing.Load() && tc.dialErr != nil {
							return nil, &net.OpError{Op: "dial", Err: os.NewSyscallError("socket", tc.dialErr)}
						}
						c, memberSide := net.Pipe()
						go echo(memberSide)
						return c, nil
					}})
				l := newFakeListener()
				serveOn(t, p, l)

				for i := range 240 {
					failing.Store(i < 120 && i%2 == 0)
					if failing.Load() && tc.acceptErr != nil {
						l.accepts <- acceptResult{err: &net.OpError{Op: "accept", Err: tc.acceptErr}}
					}
					client, proxySide := net.Pipe()
					l.accepts <- acceptResult{conn: proxySide}
					_, _ = client.Write([]byte("x"))
					time.Sleep(time.Second / 2)
					_ = client.Close()
				}

				if log.Count(tc.wantLog) != 1 || log.Count("\n") != 1 {
					t.Errorf("want only one line, with %q:\n%s", tc.wantLog, log.String())
				}
				if tc.wantReason != "" && rejectionCount(p, tc.wantReason) != 60 {
					t.Errorf("counted %v rejections with reason %s, want 60",
						rejectionCount(p, tc.wantReason), tc.wantReason)
				}
			})
		})
	}
}

// If other code closes the listener, Serve returns the Accept error instead of
// retrying.
func TestServe_ReturnsWhenListenerIsClosed(t *testing.T) {
	p := New(Config{Endpoints: []endpoint.Endpoint{{Scheme: "http", Address: "127.0.0.1:1"}}})
	defer p.Close()
	l := newFakeListener()
	_ = l.Close()
	if err := p.Serve(&Listener{Listener: l}); !errors.Is(err, net.ErrClosed) {
		t.Errorf("Serve returned %v, want net.ErrClosed", err)
	}
}

// If a dial fails, the next endpoint is tried, and it receives the data that
// the client has already sent.
func TestDial_FailsOverWhenDialFails(t *testing.T) {
	alive, dead := startMember(t, echo), unusedEndpoint(t)
	p := New(Config{Endpoints: []endpoint.Endpoint{dead, alive}, Metrics: NewMetrics(nil)})
	dials := countDials(p, dead)
	address := startProxy(t, p)
	for range 4 {
		c := dialTCP(t, address)
		_, _ = io.WriteString(c, http2.ClientPreface)
		_ = c.CloseWrite()
		if got, err := io.ReadAll(c); string(got) != http2.ClientPreface || err != nil {
			t.Errorf("the client read %q, %v, want its own data", got, err)
		}
	}
	if n := dials.Load(); n != 2 {
		t.Errorf("the dead endpoint was dialed %d times, want 2", n)
	}
}

// An unresponsive endpoint delays a client by the dial timeout, after which the
// next endpoint is tried.
func TestDial_FailsOverWhenDialHangs(t *testing.T) {
	alive := startMember(t, respondWith("b"))
	p := New(Config{
		Endpoints:   []endpoint.Endpoint{{Address: "hangs"}, alive},
		dialTimeout: 10 * time.Millisecond,
		dialContext: func(ctx context.Context, ep endpoint.Endpoint) (net.Conn, error) {
			if ep.Address == "hangs" {
				<-ctx.Done()
				return nil, ctx.Err()
			}
			return dialEndpoint(t.Context(), ep) // on a busy machine, this can exceed the short timeout too
		},
	})
	if got := readMemberName(t, startProxy(t, p)); got != "b" {
		t.Errorf("the client was routed to member %q, want b", got)
	}
}

// The first endpoint is restarting and the host of the last one is down. The
// client must be rejected after the short dial timeout, so that it can soon
// reconnect to the first endpoint.
func TestDial_LastOfSeveralEndpointsUsesShortTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client, proxySide := net.Pipe()
		p := New(Config{
			Endpoints: []endpoint.Endpoint{{Address: "restarts"}, {Address: "gone"}},
			dialContext: func(ctx context.Context, ep endpoint.Endpoint) (net.Conn, error) {
				if ep.Address == "gone" {
					<-ctx.Done()
				}
				return nil, errors.New("unreachable")
			},
		})
		l := newFakeListener()
		l.accepts <- acceptResult{conn: proxySide}
		serveOn(t, p, l)

		start := time.Now()
		_, err := io.WriteString(client, "hello")
		require.NoError(t, err)
		if _, err := client.Read(make([]byte, 1)); err == nil || time.Since(start) > 2*time.Second {
			t.Errorf("Read returned after %v with error %v, want a rejection within 2s", time.Since(start), err)
		}
	})
}

// Close and Shutdown may be called repeatedly and without a prior Serve.
// Afterwards, Serve returns ErrClosed.
func TestClose_IsIdempotentAndPreventsServe(t *testing.T) {
	p := New(Config{Endpoints: []endpoint.Endpoint{{Scheme: "http", Address: "127.0.0.1:1"}}})
	p.Close()
	if err := p.Shutdown(t.Context()); err != nil {
		t.Error(err)
	}
	p.Close()
	if err := p.Serve(&Listener{Listener: newFakeListener()}); !errors.Is(err, ErrClosed) {
		t.Error(err)
	}
}
