package admin

import (
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"testing"
	"time"
)

const maxConnsPerIP = 20

// A fakeConn has a remote address and records whether it was closed.
type fakeConn struct {
	net.Conn
	remoteIP net.IP
	closed   bool
}

func (c *fakeConn) RemoteAddr() net.Addr { return &net.TCPAddr{IP: c.remoteIP, Port: 1} }

func (c *fakeConn) Close() error {
	c.closed = true
	return nil
}

// The total limit protects the file descriptors and memory that etcd clients
// need. The per-IP limit keeps one address from locking out the others.
func TestConnLimiter_EnforcesTotalAndPerIPLimits(t *testing.T) {
	limiter := newConnLimiter(4 * maxConnsPerIP)
	var conns []*fakeConn
	connect := func(remoteIP net.IP) *fakeConn {
		conn := &fakeConn{remoteIP: remoteIP}
		conns = append(conns, conn)
		limiter.onConnState(conn, http.StateNew)
		if conn.closed {
			limiter.onConnState(conn, http.StateClosed)
		} else {
			limiter.onConnState(conn, http.StateActive) // a request is in progress
		}
		return conn
	}
	fillPerIPLimit := func(remoteIP net.IP) {
		t.Helper()
		for i := range maxConnsPerIP {
			if connect(remoteIP).closed {
				t.Fatalf("connection %d of %v was closed", i, remoteIP)
			}
		}
		if !connect(remoteIP).closed {
			t.Errorf("%v was allowed to exceed the per-IP limit", remoteIP)
		}
	}
	firstIP := net.IPv4(10, 0, 0, 1)
	fillPerIPLimit(firstIP)
	fillPerIPLimit(net.IPv4(10, 0, 0, 2))
	limiter.onConnState(conns[0], http.StateClosed)
	if connect(firstIP).closed {
		t.Error("the slot of a closed connection was not reused")
	}
	fillPerIPLimit(net.ParseIP("fe80::1"))
	fillPerIPLimit(net.ParseIP("fe80::2"))
	if !connect(net.IPv4(10, 0, 0, 3)).closed {
		t.Error("the total limit was exceeded")
	}
	for _, conn := range conns[1:] {
		if !conn.closed {
			limiter.onConnState(conn, http.StateClosed)
		}
	}
	if n := len(limiter.conns.All()); n != 0 {
		t.Errorf("%d connections are still tracked after all were closed", n)
	}
}

// Connections that send nothing, send an incomplete request, or stay idle after
// a request must not keep a probe from getting a response, on either kind of
// listener.
func TestServer_EvictsIdleConnectionsForProbes(t *testing.T) {
	srv := startServer(t, func(s *Server) {
		s.MetricsURLs = parseURLs("http://127.0.0.1:0")
		s.MaxConnections = 4 * maxConnsPerIP
	})
	for address, listener := range map[string]string{srv.adminAddr: "admin", srv.metricsAddr: "metrics"} {
		for name, payload := range map[string]string{
			"no data":              "",
			"incomplete request":   "GET /readyz HTTP/1.1\r\nHost: ",
			"idle after a request": "GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n",
		} {
			t.Run(listener+", "+name, func(t *testing.T) {
				closed := make(chan struct{}, maxConnsPerIP+50)
				for range cap(closed) {
					conn, err := net.Dial("tcp", address)
					if err != nil {
						t.Fatal(err)
					}
					t.Cleanup(func() { closeQuietly(conn) })
					_, _ = fmt.Fprint(conn, payload)
					go func() {
						_, _ = io.Copy(io.Discard, conn)
						closed <- struct{}{}
					}()
				}
				for range 20 {
					conn, err := net.Dial("tcp", address)
					if err != nil {
						t.Fatal(err)
					}
					_, writeErr := fmt.Fprint(conn, "GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
					deadlineErr := conn.SetDeadline(time.Now().Add(testTimeout))
					_, readErr := conn.Read(make([]byte, 1))
					if err := errors.Join(writeErr, deadlineErr, readErr); err != nil {
						t.Fatalf("a probe got no response: %v", err)
					}
					closeQuietly(conn)
				}
				select {
				case <-closed:
				case <-time.After(testTimeout):
					t.Error("no connection was evicted")
				}
			})
		}
	}
}
