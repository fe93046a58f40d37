package proxy

// This file relays an HTTP/2 connection. http2_abort.go ends its calls.

import (
	"bytes"
	"math"
	"time"

	"golang.org/x/net/http2"

	"github.com/etcd-parallax/parallax/proxy/tap"
)

// An http2Conn is the [protocol] of an HTTP/2 connection.
type http2Conn struct {
	http2Tracker
	conn    *conn
	cancels cancelQueue
	// unsent is the start of the client's current frame, if the member has none of it yet. Only copyToMember uses it.
	unsent []byte
}

// maxUnsent limits the frame that is kept whole. It is four times the size of grpc-go's frames.
const maxUnsent = 64 << 10

func newHTTP2Conn(c *conn) *http2Conn {
	h := &http2Conn{conn: c}
	// The client preface is not a frame, so skip it like a payload.
	h.scanners[tap.ClientToServer].payloadRemaining = len(http2.ClientPreface)
	return h
}

func (*http2Conn) isHTTP2() bool { return true }

// writeToMember also sends the RST_STREAM frames that are due.
func (h *http2Conn) writeToMember(b []byte) error {
	before := h.feed(tap.ClientToServer, b)
	refused, err := h.conn.inspectRequest(b)
	if err != nil {
		return err
	}
	if h.unsent != nil {
		b, before = append(h.unsent, b...), frameScanner{}
	}
	if len(refused) > 0 {
		if b, err = h.refuse(b, before, refused); err != nil {
			return err
		}
	}

	if b = h.keepUnfinishedFrame(b); len(b) > 0 {
		if _, err := h.conn.member.Write(b); err != nil {
			return err
		}
	}
	h.writeCancels()
	return nil
}

// keepUnfinishedFrame returns the part of b that is forwarded now. A transaction can be refused only if the member
// has no byte of its last frame. Keeping an unfinished frame delays nothing, because the member would wait for the
// rest too.
func (h *http2Conn) keepUnfinishedFrame(b []byte) []byte {
	n, isOwnBuffer := h.clientFrameProgress(), h.unsent != nil
	if n <= 0 || n > min(len(b), maxUnsent) || h.conn.tapDisabled.Load() || !h.conn.tap.HasPartialTransaction() {
		h.unsent = nil
		return b
	}

	if h.unsent = b[len(b)-n:]; n < len(b) || !isOwnBuffer {
		h.unsent = bytes.Clone(h.unsent)
	}
	return b[:len(b)-n]
}

func (h *http2Conn) forwardToClient(b []byte) error {
	// Trailers must not split a frame or one of the call's gRPC messages. On a busy connection, a
	// read might never end at such a boundary, so step through b one frame header or payload at a
	// time, and try again after each step.
	c := h.conn
	for due := c.aborts.due(); len(due) > 0; due = c.aborts.due() {
		// The trailers take the same path as the member's bytes, so the tap and the request tracker
		// also see the streams end. If b is used up, the remaining calls wait for the next read.
		if err := c.inspectAndWrite(h.takeTrailers(due)); err != nil || len(b) == 0 {
			return err
		}

		n := min(len(b), h.memberFrameRemaining())
		if err := c.inspectAndWrite(b[:n]); err != nil {
			return err
		}
		b = b[n:]
	}
	return c.forwardEndOfChunk(b)
}

// writeToClient inserts a GOAWAY if the connection is being drained.
func (h *http2Conn) writeToClient(b []byte) (err error) {
	c := h.conn
	if c.isDraining() && !c.drainGraceStarted {
		if b, err = h.insertGoAway(b); err != nil {
			return err
		}
	}
	if len(b) == 0 {
		return nil // the read was interrupted, or insertGoAway wrote everything
	}

	h.feed(tap.ServerToClient, b)
	c.noteResponse()
	_, err = c.client.Write(b)
	return err
}

// goAwayFrame instructs the client to open no new streams on the connection. Its last stream ID is
// the maximum, so no request that was already sent is refused. A server sends the same frame to
// start a graceful shutdown (RFC 9113, Section 6.8).
var goAwayFrame = func() string {
	var frame bytes.Buffer
	_ = http2.NewFramer(&frame, nil).WriteGoAway(math.MaxInt32, http2.ErrCodeNo, nil) // it writes to memory
	return frame.String()
}()

// insertGoAway writes b to the client up to the first position where a GOAWAY is allowed, writes
// the GOAWAY, and returns the rest of b. If there is no such position, it writes all of b.
func (h *http2Conn) insertGoAway(b []byte) (rest []byte, err error) {
	c := h.conn
	offset, found := h.findGoAwayOffset(b)
	c.exemptIfResponded() // b[:offset] may hold the first response

	if offset > 0 {
		if _, err := c.client.Write(b[:offset]); err != nil {
			return nil, err
		}
	}
	if found {
		if _, err := c.client.Write([]byte(goAwayFrame)); err != nil {
			return nil, err
		}
	}

	// No GOAWAY is possible if the member has sent its own, or its output is not valid HTTP/2.
	if found || h.isGoAwayForbidden() {
		c.startDrainGrace(h.drainGrace(), c.closeIfIdle)
	}
	return b[offset:], nil
}

// drainGrace returns how long the client is given to receive a GOAWAY.
func (h *http2Conn) drainGrace() time.Duration {
	if rtt := h.clientRTT(); rtt > 0 {
		return min(minDrainGrace+4*rtt, maxDrainGrace)
	}
	return maxDrainGrace
}
