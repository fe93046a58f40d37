package rawconn

import (
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// A Conn is a plaintext or TLS connection to a client or an etcd member.
//
// ReadChunk and ReleaseBuffer must be called from a single goroutine. Calls of
// Write and CloseWrite must not overlap with each other. The other methods are
// safe for concurrent use.
type Conn struct {
	// The reading goroutine owns socketReader and useBulkBuffer. The writing goroutine owns writer,
	// except that with TLS, recordConn.mu guards it.
	socketReader
	writer        socketWriter
	useBulkBuffer bool        // the previous read returned at least BufferSize bytes
	tls           *tlsSession // nil for a plaintext connection

	// resetOnClose is set if Close should abort the connection with a TCP reset.
	resetOnClose atomic.Bool

	// writeSawReset is set if a write failed with ECONNRESET. The kernel reports
	// a reset only once, so later reads see an ordinary EOF.
	writeSawReset atomic.Bool

	// writeClosed is set once the sending direction has been shut down.
	writeClosed atomic.Bool
}

// NewPlaintext returns a Conn that reads and writes c without TLS, using buffers from pool. The
// caller must not read from or write to c afterward. Closing the Conn closes c.
func NewPlaintext(pool *BufferPool, c net.Conn) *Conn {
	conn := new(Conn)
	conn.init(pool, c)
	conn.writer.init(c, conn.raw)
	return conn
}

// ReadChunk blocks until data is available and returns it. It returns either
// data or an error, never both. The data is valid until the next call to
// ReleaseBuffer or ReadChunk.
//
// The error tells how the stream ended:
//
//   - [io.EOF]: the peer shut down its sending direction in an orderly way.
//   - [ErrNoCloseNotify]: a TLS stream ended between records, without a close_notify alert.
//   - [io.ErrUnexpectedEOF]: a TLS stream ended inside a record, or with a reset that Write saw
//     first.
//   - [syscall.ECONNRESET]: any other reset.
//
// Use [errors.Is], and test for ErrNoCloseNotify before io.ErrUnexpectedEOF, which it wraps.
// ReadChunk may be called again after it returns [os.ErrDeadlineExceeded].
func (c *Conn) ReadChunk() ([]byte, error) {
	if c.tls != nil {
		b, err := c.tls.readChunk()
		if err != nil && errors.Is(err, ErrNoCloseNotify) && (c.writeSawReset.Load() || c.isReset()) {
			// The EOF was really a reset, so data may have been lost. ErrNoCloseNotify would tell
			// the caller that everything the peer wrote has arrived. The proxy handles
			// io.ErrUnexpectedEOF like ECONNRESET, and resets the other connection.
			err = io.ErrUnexpectedEOF
		}
		return b, err
	}

	size := BufferSize
	if c.useBulkBuffer {
		size = BulkBufferSize
	}
	if err := c.fill(0, size); err != nil {
		if errors.Is(err, io.EOF) && (c.writeSawReset.Load() || c.isReset()) {
			// A write consumed the reset error. Don't pass off a truncated stream as complete.
			err = os.NewSyscallError("read", syscall.ECONNRESET)
		}
		return nil, err
	}

	b := c.buf[c.readPos:c.writePos]
	c.readPos = c.writePos
	c.useBulkBuffer = len(b) >= BufferSize
	return b, nil
}

// isReset reports whether the kernel considers the TCP connection closed even
// though neither side has sent a FIN. That happens when a concurrent write has
// just consumed the ECONNRESET error but has not set writeSawReset yet. Without
// this check, about one such reset in sixty was mistaken for an orderly close
// (see TestRelay_PropagatesReset).
func (c *Conn) isReset() bool {
	if c.raw == nil || c.writeClosed.Load() {
		return false
	}

	var reset bool
	// Control fails only if the connection is closed.
	_ = c.raw.Control(func(fd uintptr) { reset = wasResetBeforeFIN(int(fd), c.bytesRead) })
	return reset
}

// AwaitHangup blocks until the connection is reset, fails, or is shut down in both directions. Call
// it after ReadChunk has returned [io.EOF], when the peer may still be reading. It returns false if
// the wait was interrupted, for example by Close, or if the connection has no file descriptor to
// poll.
func (c *Conn) AwaitHangup() bool {
	if c.raw == nil {
		return false
	}

	err := c.raw.Read(func(fd uintptr) bool {
		// No events are requested: poll(2) always reports POLLHUP and POLLERR.
		n, _ := unix.Poll([]unix.PollFd{{Fd: int32(fd)}}, 0)
		return n > 0
	})
	return err == nil
}

// Write blocks until the kernel has accepted all of b, an error occurs or the
// connection is closed.
func (c *Conn) Write(b []byte) (int, error) {
	var n int
	var err error
	if c.tls != nil {
		n, err = c.tls.write(b)
	} else {
		n, err = c.writer.write(b)
	}

	if err != nil && errors.Is(err, syscall.ECONNRESET) {
		c.writeSawReset.Store(true)
	}
	return n, err
}

// Cork sets TCP_CORK, so that the kernel holds back the last partial segment of
// subsequent writes. CloseWrite then sends that data and the FIN in one
// segment, and the peer receives both together. Cork has no effect on sockets
// that are not TCP.
func (c *Conn) Cork() {
	if c.raw != nil {
		_ = c.raw.Control(func(fd uintptr) { cork(int(fd)) })
	}
}

// CloseWrite shuts down the sending direction, after sending a close_notify
// alert if the connection uses TLS. The connection can still be read.
func (c *Conn) CloseWrite() error {
	var err error
	if c.tls != nil {
		err = c.tls.sendCloseNotify()
	}
	return errors.Join(err, c.CloseWriteWithoutNotify())
}

// CloseWriteWithoutNotify is like CloseWrite, but sends no TLS close_notify
// alert. The peer still receives everything that was written. Use it to
// propagate [ErrNoCloseNotify] from another connection.
func (c *Conn) CloseWriteWithoutNotify() error {
	// Set the flag before sending the FIN, so that a concurrent isReset or ResetOnClose sees it.
	c.writeClosed.Store(true)
	halfCloser, ok := c.conn.(interface{ CloseWrite() error })
	if !ok {
		return fmt.Errorf("cannot half-close a connection of type %T: %w", c.conn, errors.ErrUnsupported)
	}
	return halfCloser.CloseWrite()
}

// ResetOnClose makes Close abort the connection with a TCP reset, so that the
// peer does not mistake a truncated stream for a complete one. A TLS connection
// is closed without a close_notify alert, which signals the same on transports
// other than TCP.
//
// ResetOnClose does nothing after CloseWrite, because the stream is complete
// and a reset would discard data that is still in transit.
func (c *Conn) ResetOnClose() {
	if c.writeClosed.Load() {
		return
	}

	c.resetOnClose.Store(true)

	// With a linger time of zero, close(2) sends a reset instead of a FIN.
	if tcp, ok := c.conn.(interface{ SetLinger(int) error }); ok {
		_ = tcp.SetLinger(0) // fails only if the connection is closed
	}
}

// Close closes the connection and unblocks ReadChunk and Write. It does not
// wait for the peer.
func (c *Conn) Close() error {
	if c.tls != nil && !c.resetOnClose.Load() {
		return c.tls.close()
	}
	return c.conn.Close()
}

// TLSState returns the TLS connection state, or nil for a plaintext connection.
func (c *Conn) TLSState() *tls.ConnectionState {
	if c.tls == nil {
		return nil
	}
	state := c.tls.conn.ConnectionState()
	return &state
}

// SetReadDeadline makes pending and future calls to ReadChunk return
// [os.ErrDeadlineExceeded] after t, until the deadline is changed. The zero
// time means no deadline. No data is lost when a read times out.
func (c *Conn) SetReadDeadline(t time.Time) error { return c.conn.SetReadDeadline(t) }

// SetWriteDeadline makes pending and future calls to Write fail after t. The
// connection must not be written to again after a write has timed out.
func (c *Conn) SetWriteDeadline(t time.Time) error { return c.conn.SetWriteDeadline(t) }

// RemoteAddr returns the address of the peer.
func (c *Conn) RemoteAddr() net.Addr { return c.conn.RemoteAddr() }
