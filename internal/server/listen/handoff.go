package listen

import (
	"context"
	"net"
	"strconv"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// backlogDrainTimeout is how long the accept loop is given to empty the
	// accept queue. That takes microseconds, unless the process has run out of
	// file descriptors.
	backlogDrainTimeout = time.Second
	backlogPollInterval = time.Millisecond

	// probeTimeout limits a connection attempt that checks for another listener on this host. The
	// attempt normally succeeds or is refused at once. The timeout is for a listener whose accept
	// queue is full, which does not respond at all.
	probeTimeout = time.Second
)

// CloseForHandoff closes the listener once its accept queue is empty, one second has passed, or ctx
// is done. The caller's accept loop must keep running during the call.
//
// It reports whether a replacement process is listening on the same address, in
// which case clients can be given time to move to that process.
func (l *Listener) CloseForHandoff(ctx context.Context) (hasReplacement bool) {
	// Close first, or the probe for a replacement could connect to this listener.
	l.closeGracefully(ctx)
	return l.hasReplacement(ctx)
}

// closeGracefully closes the listener as soon as its accept queue is empty, or
// after backlogDrainTimeout. The accept loop must keep running until then.
//
// A plain Close makes the kernel reset the queued connections, whose clients may already have sent
// a request. Waiting for an empty queue leaves only a small race: a connection whose handshake
// completes at the moment of closing is still reset. Its client reconnects and reaches the
// replacement process.
func (l *Listener) closeGracefully(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, backlogDrainTimeout)
	defer cancel()
	ticker := time.NewTicker(backlogPollInterval)
	defer ticker.Stop()

	for ctx.Err() == nil {
		// Control fails only if the listener is already closed, and then leaves
		// stopped set to true.
		stopped := true
		_ = l.rawConn.Control(func(fd uintptr) { stopped = shutdownIfBacklogEmpty(int(fd)) })
		if stopped {
			break
		}

		select {
		case <-ticker.C:
		case <-ctx.Done():
		}
	}

	_ = l.Close()
}

// shutdownIfBacklogEmpty makes the listening socket fd refuse new connections
// if none is waiting to be accepted, and reports whether it did so.
func shutdownIfBacklogEmpty(fd int) bool {
	// A listening socket is readable while its accept queue is not empty.
	numReady, err := unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}, 0)
	if numReady > 0 || err != nil {
		// After an error such as EINTR, the caller tries again.
		return false
	}

	// Shutdown takes effect immediately, whereas Close first waits for the accept loop to release
	// the descriptor, and more connections could queue up meanwhile. The error can be ignored,
	// because the caller closes the listener next.
	_ = unix.Shutdown(fd, unix.SHUT_RD)
	return true
}

// hasReplacement reports whether another listener accepts connections on the
// address of l, which must already be closed. A wildcard address is probed on
// loopback, with IPv4 first because not every host has ::1.
func (l *Listener) hasReplacement(ctx context.Context) bool {
	addresses := []string{l.Addr().String()}
	if tcpAddr, ok := l.Addr().(*net.TCPAddr); ok && tcpAddr.IP.IsUnspecified() {
		port := strconv.Itoa(tcpAddr.Port)
		addresses = []string{net.JoinHostPort("127.0.0.1", port), net.JoinHostPort("::1", port)}
	}

	dialer := net.Dialer{Timeout: probeTimeout}
	for _, address := range addresses {
		if conn, err := dialer.DialContext(ctx, l.Addr().Network(), address); err == nil {
			_ = conn.Close()
			return true
		}
	}
	return false
}
