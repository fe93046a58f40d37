// Package listen opens the TCP and unix sockets on which Parallax accepts
// connections.
//
// It also supports handoff, which is a restart during which the address stays
// open: a replacement process starts listening on the same port with
// SO_REUSEPORT before the old process closes its listener.
//
// The package does not implement TLS. A [Listener] returns plain connections,
// and indicates whether their clients will start a TLS handshake.
package listen

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// DefaultSocketMode is the default file mode of a unix socket. It allows only
// root and the user that runs Parallax to connect, because every client of the
// socket acts with Parallax's credentials.
const DefaultSocketMode fs.FileMode = 0o600

// Options configures [Open]. Options that do not apply to the type of socket
// are ignored.
type Options struct {
	// SocketMode is the file mode of a unix socket. If zero, DefaultSocketMode
	// is used.
	SocketMode fs.FileMode

	// ReusePort sets SO_REUSEPORT on a TCP socket, so that a replacement
	// process can listen on the port before this one exits. All processes that
	// share the port must set it, and must run as the same user.
	ReusePort bool
}

// A Listener is an open TCP or unix socket that accepts connections. Accept returns a plain
// [*net.TCPConn] or [*net.UnixConn], so that callers can reach the file descriptor. The methods of
// a Listener are safe for concurrent use.
type Listener struct {
	net.Listener

	// TLS reports whether the address has the https scheme, in which case
	// clients start with a TLS handshake.
	TLS bool

	rawConn syscall.RawConn // the listening socket, for polling its accept queue during a handoff
}

// Open listens on address. Its errors include advice for the common causes of failure, such as an
// address that is in use. Canceling ctx after Open has returned does not affect the listener.
//
// For a unix socket, Open replaces a stale socket file, but never a socket that is in use or any
// other kind of file. Closing the listener leaves the file in place.
func Open(ctx context.Context, address endpoint.Endpoint, options Options) (*Listener, error) {
	l := &Listener{TLS: address.UsesTLS()}
	var err error
	if address.Network() == "unix" {
		l.Listener, err = listenUnix(ctx, address.Address, options.SocketMode)
	} else {
		l.Listener, err = listenTCP(ctx, address.Address, options.ReusePort)
	}
	if err != nil {
		return nil, fmt.Errorf("listen on %s: %w", address, err)
	}

	if l.rawConn, err = l.Listener.(syscall.Conn).SyscallConn(); err != nil {
		_ = l.Close()
		return nil, fmt.Errorf("listen on %s: %w", address, err)
	}
	return l, nil
}

// socketControl returns a [net.ListenConfig.Control] function that calls
// configure with the file descriptor of the socket before it is bound.
func socketControl(configure func(fd int) error) func(_, _ string, rawConn syscall.RawConn) error {
	return func(_, _ string, rawConn syscall.RawConn) (err error) {
		controlErr := rawConn.Control(func(fd uintptr) { err = configure(int(fd)) })
		return cmp.Or(controlErr, err)
	}
}

func listenTCP(ctx context.Context, hostPort string, reusePort bool) (net.Listener, error) {
	var listenConfig net.ListenConfig
	// Go enables Multipath TCP on listeners by default, but no etcd client
	// uses it.
	listenConfig.SetMultipathTCP(false)
	if reusePort {
		listenConfig.Control = socketControl(func(fd int) error {
			return unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_REUSEPORT, 1)
		})
	}

	l, err := listenConfig.Listen(ctx, "tcp", hostPort)
	switch {
	case errors.Is(err, syscall.EADDRINUSE) && reusePort:
		return nil, fmt.Errorf("%w; to share the address, the other process must also use --reuse-port and run as "+
			"the same user", err)
	case errors.Is(err, syscall.EADDRINUSE):
		return nil, fmt.Errorf("%w; stop the process that is using the address, or choose a different one", err)
	case errors.Is(err, syscall.EACCES):
		return nil, fmt.Errorf("%w; use a port above 1023, or grant Parallax the CAP_NET_BIND_SERVICE capability", err)
	case errors.Is(err, syscall.EINVAL) && strings.Contains(hostPort, "%"):
		return nil, fmt.Errorf("%w; the IPv6 zone after the %% must be the name of a network interface "+
			"on this host", err)
	case errors.Is(err, syscall.EADDRNOTAVAIL):
		return nil, fmt.Errorf("%w; use one of this host's IP addresses, or 0.0.0.0 to listen on all of them",
			err)
	}
	return l, err
}
