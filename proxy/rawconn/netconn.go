package rawconn

import (
	"net"
	"sync"
)

// A netConn is the [net.Conn] implementation returned by [WrapNetConn].
type netConn struct {
	net.Conn

	readMu sync.Mutex // guards socketReader
	socketReader

	writeMu sync.Mutex // guards writer
	writer  socketWriter
}

// WrapNetConn returns a [net.Conn] that reads and writes c as cheaply as a
// [Conn] does: it uses raw system calls, and holds no read buffer while idle.
// Like every net.Conn, the result is safe for concurrent use.
func WrapNetConn(pool *BufferPool, c net.Conn) net.Conn {
	wrapped := &netConn{Conn: c}
	wrapped.init(pool, c)
	wrapped.writer.init(c, wrapped.raw)
	return wrapped
}

func (c *netConn) Read(b []byte) (int, error) {
	if len(b) == 0 {
		return 0, nil
	}

	c.readMu.Lock()
	defer c.readMu.Unlock()
	if c.readPos == c.writePos {
		if err := c.fill(0, BufferSize); err != nil {
			return 0, err
		}
	}

	n := copy(b, c.buf[c.readPos:c.writePos])
	c.readPos += n
	c.ReleaseBuffer() // does nothing if b was too small for all the data
	return n, nil
}

func (c *netConn) Write(b []byte) (int, error) {
	c.writeMu.Lock()
	defer c.writeMu.Unlock()
	return c.writer.write(b)
}
