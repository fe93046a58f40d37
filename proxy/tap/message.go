package tap

import "encoding/binary"

const messagePrefix = 5

// A message is the gRPC message that is being read on one half of a stream: a prefix (compressed?, length), then the
// message. DATA frames may split it anywhere, and hold several.
type message struct {
	prefix [messagePrefix]byte
	n      int    // bytes of the prefix that are here
	left   int64  // bytes of the message still to come
	keep   bool   // it is wanted
	cut    bool   // only its first bytes are wanted
	buf    []byte // the copy; its capacity is what is wanted
}

func (m *message) begun() bool { return m.n == messagePrefix }
func (m *message) whole() bool { return m.begun() && m.left == 0 }
func (m *message) size() int64 { return int64(binary.BigEndian.Uint32(m.prefix[1:])) }

// readable is false of what is compressed, or no message.
func (m *message) readable() bool { return m.prefix[0] == 0 }

// begin reads on in the prefix, and returns what follows it.
func (m *message) begin(p []byte) []byte {
	n := copy(m.prefix[m.n:], p)
	if m.n += n; m.begun() {
		m.left = m.size()
	}
	return p[n:]
}

// read reads on in the message, and returns what follows it.
func (m *message) read(p []byte) []byte {
	n := int(min(m.left, int64(len(p))))
	m.left -= int64(n)
	if m.keep {
		m.buf = append(m.buf, p[:min(n, cap(m.buf)-len(m.buf))]...)
	}
	return p[n:]
}
