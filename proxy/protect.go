package proxy

import (
	"encoding/binary"
	"sync/atomic"
)

// protect a client from eviction when it has shown who it is, by its certificate, or by a call that a member
// answered. What a member says without being asked proves nothing: it greets whoever connects with its SETTINGS, or
// with its own certificate.
func (p *Proxy) protect(c *conn) {
	c.protected = true
	p.mu.Lock()
	defer p.mu.Unlock()
	p.conns.Protect(c)
}

// answered says whether a call of the client was answered. In ciphertext no call is seen: there the member goes on to
// speak when it has checked the client's certificate.
func (c *conn) answered() bool {
	switch {
	case c.frames != nil:
		return c.frames.answered()
	case c.http1 != nil:
		return c.http1.answered()
	}
	return c.handshake.done.Load()
}

// A handshakeFollower is shown what a client says in passthrough, as far as the end of its TLS handshake. In TLS 1.3
// the last word of that looks like application data. A client that forges such a record is thrown out by the member.
type handshakeFollower struct {
	done  atomic.Bool
	head  [5]byte // of the record that is coming; the first headN bytes
	headN int
	left  int // bytes of it that have not come
}

func (f *handshakeFollower) follow(b []byte) {
	const applicationData = 23
	for !f.done.Load() {
		if f.headN < len(f.head) {
			n := copy(f.head[f.headN:], b)
			b = b[n:]
			if f.headN += n; f.headN < len(f.head) {
				return
			}
			f.left = int(binary.BigEndian.Uint16(f.head[3:]))
		}
		n := min(f.left, len(b))
		b = b[n:]
		if f.left -= n; f.left > 0 {
			return
		}
		f.headN = 0
		f.done.Store(f.head[0] == applicationData)
	}
}
