package etcdtest

import (
	"context"
	"errors"
	"io"
	"net"
	"net/netip"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/test/bufconn"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

var (
	memoryListeners sync.Map // from host:port to *memoryListener
	lastMemoryPort  atomic.Uint32
)

// isTimeSimulated reports whether the caller runs in a synctest bubble, whose clock starts in the
// year 2000. Real sockets don't work there, because the fake clock cannot advance while a goroutine
// is blocked on network I/O.
func isTimeSimulated() bool { return time.Now().Year() == 2000 }

// Listen is like [net.Listen], but fails the test on error. If the address is in use, it first waits
// for up to [testutil.WaitTimeout]. In a synctest bubble, it returns an in-memory listener that only
// [Dial] can connect to, and address must be an IP address and a port.
func Listen(t testing.TB, network, address string) net.Listener {
	t.Helper()
	if !isTimeSimulated() {
		return listenWhenFree(t, network, address)
	}

	const firstPort, numPorts, bufferSize = 10_000, 50_000, 64 << 10
	addr := net.TCPAddrFromAddrPort(netip.MustParseAddrPort(address))
	if addr.Port == 0 {
		addr.Port = firstPort + int(lastMemoryPort.Add(1)%numPorts)
	}
	listener := &memoryListener{bufconn.Listen(bufferSize), addr}
	memoryListeners.Store(addr.String(), listener)
	t.Cleanup(func() { memoryListeners.Delete(addr.String()) })
	return listener
}

// listenWhenFree waits until address is free, and listens on it. The address can still be in use after
// its listener was closed: if a parallel test is starting a process, the child has a copy of the
// socket until it calls exec.
func listenWhenFree(t testing.TB, network, address string) net.Listener {
	t.Helper()
	var listener net.Listener
	var err error
	testutil.Eventually(t, address+" to be free", func() bool {
		listener, err = net.Listen(network, address)
		return !errors.Is(err, syscall.EADDRINUSE)
	})
	require.NoError(t, err)
	return listener
}

// Dial connects to a fake member or any other listener created by [Listen]. Outside a synctest
// bubble, it is equivalent to [net.Dialer.DialContext]. Inside a bubble, it fails with ECONNREFUSED
// if nothing listens at address.
func Dial(ctx context.Context, network, address string) (net.Conn, error) {
	if !isTimeSimulated() {
		return new(net.Dialer).DialContext(ctx, network, address)
	}
	if parsed, err := netip.ParseAddrPort(address); err == nil {
		address = net.TCPAddrFromAddrPort(parsed).String() // ::ffff:127.0.0.1 becomes 127.0.0.1
	}
	if listener, ok := memoryListeners.Load(address); ok {
		if conn, err := listener.(*memoryListener).DialContext(ctx); err == nil {
			return &memoryConn{Conn: conn}, nil
		}
	}
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	return nil, &net.OpError{Op: "dial", Net: network, Err: os.NewSyscallError("connect", syscall.ECONNREFUSED)}
}

// A memoryListener is an in-memory listener that reports a TCP address.
type memoryListener struct {
	*bufconn.Listener
	addr net.Addr
}

func (l *memoryListener) Addr() net.Addr { return l.addr }

// A memoryConn returns the same errors as a socket after either side has closed it.
type memoryConn struct {
	net.Conn
	isClosed atomic.Bool
}

func (c *memoryConn) Close() error {
	c.isClosed.Store(true)
	return c.Conn.Close()
}

func (c *memoryConn) Read(b []byte) (int, error)  { return c.translate(c.Conn.Read(b)) }
func (c *memoryConn) Write(b []byte) (int, error) { return c.translate(c.Conn.Write(b)) }

// translate maps bufconn's io.ErrClosedPipe to net.ErrClosed if this side closed the connection,
// and to EPIPE if the peer did.
func (c *memoryConn) translate(n int, err error) (int, error) {
	switch {
	case !errors.Is(err, io.ErrClosedPipe):
		return n, err
	case c.isClosed.Load():
		return n, net.ErrClosed
	}
	return n, syscall.EPIPE
}
