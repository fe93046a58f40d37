package proxy

import (
	"context"
	"crypto/sha256"
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// memberDialers provide member connections with and without a file descriptor,
// which the relay reads differently. A nil dialer selects the default.
var memberDialers = map[string]func(context.Context, endpoint.Endpoint) (net.Conn, error){
	"tcp": nil,
	"no file descriptor": func(ctx context.Context, ep endpoint.Endpoint) (net.Conn, error) {
		c, err := dialEndpoint(ctx, ep)
		if err != nil {
			return nil, err
		}
		return noFDConn{c}, nil
	},
}

// A noFDConn hides the file descriptor of a TCP connection. It exposes only
// net.Conn and CloseWrite.
type noFDConn struct{ net.Conn }

func (c noFDConn) CloseWrite() error { return c.Conn.(*net.TCPConn).CloseWrite() }

// The client and the member receive exactly the bytes that the other sent. Both
// directions are saturated with chunks of random sizes, and each is half-closed
// while the other may still be running.
func TestRelay_PreservesBytes(t *testing.T) {
	const size = 24 << 20
	for name, dialer := range memberDialers {
		t.Run(name, func(t *testing.T) {
			type digest struct {
				hash [sha256.Size]byte
				n    int64
				err  error
			}
			receive := func(c io.Reader) (s digest) {
				h := sha256.New()
				s.n, s.err = io.Copy(h, c)
				h.Sum(s.hash[:0])
				return s
			}
			// send writes at least size random bytes and then half-closes c.
			send := func(c net.Conn, seed uint64) (s digest) {
				rng, content := rand.New(rand.NewPCG(seed, 1)), rand.NewChaCha8([32]byte{byte(seed)})
				h := sha256.New()
				for s.n < size && s.err == nil {
					chunk := make([]byte, 1+rng.IntN([]int{16, 2 << 10, 200 << 10}[rng.IntN(3)]))
					_, _ = content.Read(chunk)
					h.Write(chunk)
					_, s.err = c.Write(chunk)
					s.n += int64(len(chunk))
				}
				h.Sum(s.hash[:0])
				return digest{s.hash, s.n, errors.Join(s.err, c.(interface{ CloseWrite() error }).CloseWrite())}
			}

			memberSent, memberGot := make(chan digest, 1), make(chan digest, 1)
			p := New(Config{dialContext: dialer, timeouts: testTimeouts, Metrics: NewMetrics(nil),
				Endpoints: []endpoint.Endpoint{startMember(t, func(c net.Conn) {
					var sending sync.WaitGroup
					sending.Go(func() { memberSent <- send(c, 2) })
					memberGot <- receive(c)
					sending.Wait() // returning closes the connection
				})}})
			c := dialTCP(t, startProxy(t, p))
			clientSent := make(chan digest, 1)
			go func() { clientSent <- send(c, 1) }()
			clientGot := receive(c)

			if sent, got := <-clientSent, <-memberGot; sent != got {
				t.Errorf("client to member: sent %+v, got %+v", sent, got)
			}
			sent := <-memberSent
			if sent != clientGot {
				t.Errorf("member to client: sent %+v, got %+v", sent, clientGot)
			}
			eventually(t, "the connection to close after both half-closes", func() bool {
				return testutil.ToFloat64(p.cfg.Metrics.clientConns) == 0
			})
		})
	}
}

// After a member has half-closed its connection, it still receives the client's
// data.
func TestRelay_MemberHalfClose(t *testing.T) {
	got := make(chan string, 1)
	p := New(Config{Endpoints: []endpoint.Endpoint{startMember(t, func(c net.Conn) {
		_, _ = io.WriteString(c, "no more from me")
		_ = c.(*net.TCPConn).CloseWrite()
		received, _ := io.ReadAll(c)
		got <- string(received)
	})}})
	c := dialTCP(t, startProxy(t, p))
	_, _ = io.WriteString(c, "hello, ")
	if got, err := io.ReadAll(c); string(got) != "no more from me" || err != nil {
		t.Fatalf("the client read %q, %v", got, err)
	}
	_, _ = io.WriteString(c, "and more from me")
	_ = c.CloseWrite()
	if got := <-got; got != "hello, and more from me" {
		t.Errorf("the member read %q", got)
	}
}

// A TCP reset from either side reaches the other side as a reset.
func TestRelay_PropagatesReset(t *testing.T) {
	t.Run("by the member", func(t *testing.T) {
		p := New(Config{Endpoints: []endpoint.Endpoint{startMember(t, func(c net.Conn) {
			_, _ = io.WriteString(c, "partial res")
			_, _ = io.ReadFull(c, make([]byte, 2)) // wait until the client has read the response
			_ = c.(*net.TCPConn).SetLinger(0)
		})}})
		c := dialTCP(t, startProxy(t, p))
		_, _ = c.Write([]byte("x"))
		_, err := io.ReadFull(c, make([]byte, 11))
		require.NoError(t, err)
		_, _ = c.Write([]byte("x"))
		if _, err := c.Read(make([]byte, 1)); !errors.Is(err, syscall.ECONNRESET) {
			t.Errorf("the client got %v, want a reset", err)
		}
	})
	t.Run("by the client", func(t *testing.T) {
		got := make(chan error, 1)
		p := New(Config{Endpoints: []endpoint.Endpoint{startMember(t, func(c net.Conn) {
			_, _ = c.Read(make([]byte, 1))
			_, _ = io.WriteString(c, "hello")
			_, err := c.Read(make([]byte, 1))
			got <- err
		})}})
		c := dialTCP(t, startProxy(t, p))
		_, _ = c.Write([]byte("x"))
		_, err := io.ReadFull(c, make([]byte, 5))
		require.NoError(t, err)
		_ = c.SetLinger(0)
		_ = c.Close()
		if err := <-got; !errors.Is(err, syscall.ECONNRESET) {
			t.Errorf("the member got %v, want a reset", err)
		}
	})
}

// A member may send a final message and disconnect while the client is still
// sending, as etcd does with its "too_many_pings" GOAWAY. The failed write to
// the member must not prevent that message from reaching the client.
func TestRelay_DeliversMemberDataAfterWriteFailure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client, proxySide := net.Pipe()
		memberSide, proxyToMember := net.Pipe()
		p := New(Config{
			Endpoints: []endpoint.Endpoint{{Address: "pipe"}},
			dialContext: func(context.Context, endpoint.Endpoint) (net.Conn, error) {
				return brokenPipeConn{proxyToMember}, nil
			},
		})
		l := newFakeListener()
		l.accepts <- acceptResult{conn: proxySide}
		serveOn(t, p, l)

		_, err := io.WriteString(client, "ping")
		require.NoError(t, err)
		synctest.Wait() // until the relay has handled the failed write
		go func() {
			_, _ = io.WriteString(memberSide, "too_many_pings")
			_ = memberSide.Close()
		}()
		if got, err := io.ReadAll(client); string(got) != "too_many_pings" || err != nil {
			t.Errorf("the client read %q, %v", got, err)
		}
	})
}

// A brokenPipeConn is a connection on which every write fails with EPIPE.
type brokenPipeConn struct{ net.Conn }

func (brokenPipeConn) Write([]byte) (int, error) { return 0, syscall.EPIPE }

// If a client does not close its connection after the member has, the proxy
// closes it after a timeout, so that it does not count toward the connection
// limit forever.
func TestRelay_ClosesHalfClosedClientAfterTimeout(t *testing.T) {
	const request = "GET / HTTP/1.1\r\n\r\n"
	p := New(Config{Metrics: NewMetrics(nil), timeouts: timeouts{clientClose: 200 * time.Millisecond},
		Endpoints: []endpoint.Endpoint{startMember(t, func(c net.Conn) {
			if _, err := io.ReadFull(c, make([]byte, len(request))); err == nil {
				_, _ = io.WriteString(c, "HTTP/1.1 200 OK\r\n\r\n")
			}
		})}})
	c := dialTCP(t, startProxy(t, p))
	_, _ = io.WriteString(c, request)
	if got, err := io.ReadAll(c); len(got) != 19 || err != nil {
		t.Errorf("the client read %q, %v", got, err)
	}
	verifyNoLeaks(t, p) // the client never closes its connection
}
