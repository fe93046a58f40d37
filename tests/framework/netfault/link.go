// Package netfault provides a TCP relay that simulates network faults between
// two processes: latency, packet loss, blackholes and connection resets.
//
//	link, err := netfault.Listen("127.4.5.6", "127.1.2.3:2379")
//	... // connect the client to link.Address
//	link.Set(netfault.Conditions{Blackhole: true})
//
// The relay works on the byte stream rather than on packets. Delay and loss
// apply to each chunk, which is the data returned by one read from a socket.
package netfault

import (
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"sync"
	"syscall"
	"time"
)

// Conditions describes the network faults that a [Link] simulates. The zero
// value forwards all data without delay.
type Conditions struct {
	// Delay is the mean one-way latency that is added to each chunk of data.
	// The actual delay varies randomly by up to 50% in either direction.
	Delay time.Duration

	// LossRate is the fraction of chunks that are treated as lost. A lost chunk
	// arrives 200 ms late, as if TCP had retransmitted it.
	LossRate float64

	// Blackhole stops forwarding data in both directions. Existing connections
	// stay open and new ones are accepted. The data that was held back is
	// delivered when the blackhole is lifted.
	Blackhole bool

	// BlackholeToServer is like Blackhole, but only stops data from the client
	// to the server.
	BlackholeToServer bool

	// Reject resets all existing connections and every new one.
	Reject bool
}

// retransmitDelay is the extra latency of a lost chunk. It equals the minimum
// TCP retransmission timeout on Linux.
const retransmitDelay = 200 * time.Millisecond

// A Link relays TCP connections to one target address, subject to the current
// [Conditions]. Its methods are safe for concurrent use.
type Link struct {
	// Address is the host:port at which the link accepts connections.
	Address string

	target   string
	listener net.Listener
	wg       sync.WaitGroup

	// mu guards the fields below.
	mu         sync.Mutex
	conditions Conditions
	changed    chan struct{} // closed and replaced by Set and Close, to wake blocked relays
	conns      map[net.Conn]struct{}
	closed     bool
}

// Listen starts a link that forwards connections to target, which is a
// host:port. The link listens on ip, at the same port number as the target.
func Listen(ip, target string) (*Link, error) {
	_, port, err := net.SplitHostPort(target)
	if err != nil {
		return nil, err
	}
	listener, err := net.Listen("tcp", net.JoinHostPort(ip, port))
	if err != nil {
		return nil, err
	}

	l := &Link{
		Address:  listener.Addr().String(),
		target:   target,
		listener: listener,
		changed:  make(chan struct{}),
		conns:    make(map[net.Conn]struct{}),
	}
	l.wg.Go(l.acceptLoop)
	return l, nil
}

// Set changes the network conditions for both new and existing connections.
func (l *Link) Set(conditions Conditions) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.conditions = conditions
	l.notifyChangedLocked()
	if conditions.Reject {
		l.resetConnsLocked()
	}
}

// Reset aborts all open connections with a TCP reset.
func (l *Link) Reset() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.resetConnsLocked()
}

// Close resets all connections, stops listening, and waits for the link's
// goroutines to exit. It is safe to call Close more than once.
func (l *Link) Close() error {
	l.mu.Lock()
	if !l.closed {
		l.closed = true
		l.notifyChangedLocked()
	}
	l.resetConnsLocked()
	l.mu.Unlock()

	err := l.listener.Close()
	l.wg.Wait()
	if errors.Is(err, net.ErrClosed) {
		return nil
	}
	return err
}

// notifyChangedLocked wakes the goroutines that are waiting for a blackhole to
// be lifted. The caller must hold l.mu.
func (l *Link) notifyChangedLocked() {
	close(l.changed)
	l.changed = make(chan struct{})
}

// resetConnsLocked resets all open connections. The caller must hold l.mu.
func (l *Link) resetConnsLocked() {
	for conn := range l.conns {
		resetConn(conn)
	}
}

// resetConn closes conn with a TCP RST instead of a FIN.
func resetConn(conn net.Conn) {
	_ = conn.(*net.TCPConn).SetLinger(0)
	_ = conn.Close()
}

// currentState returns the network conditions, a channel that is closed when
// they change, and whether the link has been closed.
func (l *Link) currentState() (conditions Conditions, changed <-chan struct{}, closed bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.conditions, l.changed, l.closed
}

func (l *Link) acceptLoop() {
	for {
		conn, err := l.listener.Accept()
		if err != nil {
			return // Close has closed the listener
		}
		if conditions, _, _ := l.currentState(); conditions.Reject {
			resetConn(conn)
			continue
		}
		l.wg.Go(func() { l.handleConn(conn) })
	}
}

// handleConn dials the target and relays data in both directions until both
// have finished.
func (l *Link) handleConn(client net.Conn) {
	if !l.trackConn(client) {
		return
	}
	defer l.closeAndUntrack(client)

	server, err := net.Dial("tcp", l.target)
	if err != nil {
		// Make the deferred close send a reset, as a direct connection to a
		// closed port would receive.
		_ = client.(*net.TCPConn).SetLinger(0)
		return
	}
	if !l.trackConn(server) {
		return
	}
	defer l.closeAndUntrack(server)

	var toClient sync.WaitGroup
	toClient.Go(func() { l.relay(client, server, false) })
	l.relay(server, client, true)
	toClient.Wait()
}

// trackConn adds conn to the set of open connections. If the link is closed or
// is rejecting connections, it closes conn instead and returns false.
func (l *Link) trackConn(conn net.Conn) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed || l.conditions.Reject {
		_ = conn.Close()
		return false
	}
	l.conns[conn] = struct{}{}
	return true
}

func (l *Link) closeAndUntrack(conn net.Conn) {
	_ = conn.Close()
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.conns, conn)
}

// relay copies data from src to dst under the current network conditions. It
// forwards EOF as a half-close. After any other error, it resets both
// connections.
func (l *Link) relay(dst, src net.Conn, toServer bool) {
	buf := make([]byte, 32<<10)
	for {
		n, err := src.Read(buf)
		if n > 0 {
			if !l.waitForDelivery(toServer) || writeChunk(dst, buf[:n], IsAtEOF(src)) != nil {
				err = net.ErrClosed
			}
		}
		if err == nil {
			continue
		}

		if errors.Is(err, io.EOF) && l.waitForDelivery(toServer) {
			_ = dst.(*net.TCPConn).CloseWrite()
			return
		}
		resetConn(dst)
		resetConn(src)
		return
	}
}

// writeChunk writes chunk to dst. If isLast is true, it also half-closes dst,
// and corks the socket first so that the FIN is sent in the same segment as the
// data. The FIN then arrives without any additional delay.
func writeChunk(dst net.Conn, chunk []byte, isLast bool) error {
	conn := dst.(*net.TCPConn)
	if raw, err := conn.SyscallConn(); isLast && err == nil {
		_ = raw.Control(func(fd uintptr) {
			_ = syscall.SetsockoptInt(int(fd), syscall.IPPROTO_TCP, syscall.TCP_CORK, 1)
		})
	}
	_, err := conn.Write(chunk)
	if isLast && err == nil {
		err = conn.CloseWrite()
	}
	return err
}

// IsAtEOF reports whether the next read from conn would return EOF. It neither
// blocks nor consumes data. conn must be a *net.TCPConn.
func IsAtEOF(conn net.Conn) bool {
	raw, err := conn.(*net.TCPConn).SyscallConn()
	if err != nil {
		return false
	}
	atEOF := false
	_ = raw.Control(func(fd uintptr) {
		n, _, err := syscall.Recvfrom(int(fd), make([]byte, 1), syscall.MSG_PEEK|syscall.MSG_DONTWAIT)
		atEOF = n == 0 && err == nil
	})
	return atEOF
}

// waitForDelivery blocks while the given direction is blackholed, and then
// sleeps for the simulated latency of one chunk. It returns false if it finds
// that the link has been closed.
func (l *Link) waitForDelivery(toServer bool) bool {
	conditions, changed, closed := l.currentState()
	for conditions.Blackhole || (conditions.BlackholeToServer && toServer) {
		if closed {
			return false
		}
		<-changed
		conditions, changed, closed = l.currentState()
	}

	delay := time.Duration(float64(conditions.Delay) * (0.5 + rand.Float64()))
	if rand.Float64() < conditions.LossRate {
		delay += retransmitDelay
	}
	time.Sleep(delay)
	return !closed
}
