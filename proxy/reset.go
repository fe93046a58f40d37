package proxy

import (
	"bytes"
	"slices"
	"time"

	"golang.org/x/net/http2"
)

const (
	// ResetDelay is how long a reset waits for a client that has just reconnected to
	// resume its watches.
	ResetDelay = 2 * time.Second
	// resetWindow is how long a reset waits for clients that are between two
	// connections, or between a list and its watch.
	resetWindow = 10 * time.Second
)

// compactedTrailers is the header block of etcd's ErrGRPCCompacted. It consists of
// literals without indexing (RFC 7541, Section 6.2.2), so the client's HPACK table
// stays the same as the member's.
const compactedTrailers = "\x00\x0bgrpc-status\x0211" +
	"\x00\x0cgrpc-message\x36etcdserver: mvcc: required revision has been compacted"

// ResetWatches ends Watch streams with etcd's compaction error, after which clients
// list again instead of resuming. It applies once to each connection that is open or
// opens within ten seconds, after [ResetDelay]. It does not block.
//
// A connection without a working tap is passed to [Proxy.OnResetFailure] instead.
func (p *Proxy) ResetWatches() {
	p.init()
	p.resetUntil.Store(new(time.Now().Add(resetWindow)))
	for _, conns := range p.connsByEndpoint() {
		for _, c := range conns {
			c.joinReset()
		}
	}
}

// IsResetting reports whether [Proxy.ResetWatches] has yet to end watches on an open
// connection, or is giving clients time to reconnect.
func (p *Proxy) IsResetting() bool {
	until := p.resetUntil.Load()
	isRecent := until != nil && time.Now().Before(*until)
	return isRecent || slices.ContainsFunc(p.openConns(), func(c *conn) bool { return c.awaitsReset.Load() })
}

// joinReset applies the latest reset to c, unless it is over or c has joined it.
func (c *conn) joinReset() {
	until := c.proxy.resetUntil.Load()
	if until != nil && time.Now().Before(*until) && c.joinedReset.Swap(until) != until {
		c.awaitsReset.Store(true)
		time.AfterFunc(ResetDelay, func() { c.selectWatches(*until) })
	}
}

// selectWatches asks copyToClient to end the watches that are open now. If there are
// none, it tries again until the given time.
func (c *conn) selectWatches(until time.Time) {
	if _, isOpen := c.memberEndpoint(); !isOpen {
		return
	}
	if c.tapDisabled.Load() {
		c.reportResetFailure()
	} else if ids := c.tap.Watches(); len(ids) > 0 {
		c.awaitsReset.Store(true) // an earlier reset may have cleared it
		c.selectedWatches.Store(&ids)
		c.wakeCopyToClient()
		return
	} else if time.Now().Before(until) {
		time.AfterFunc(ResetDelay, func() { c.selectWatches(until) })
		return
	}
	c.awaitsReset.Store(false)
}

func (c *conn) reportResetFailure() {
	if c.proxy.OnResetFailure != nil {
		c.proxy.OnResetFailure(c.identify())
	}
}

// forwardEndingWatches is like forwardToClient, but ends each selected watch at the
// first position that allows it. Until then, it forwards one frame at a time, because
// on a busy connection no read may ever end between two messages.
func (c *conn) forwardEndingWatches(b []byte) error {
	if c.selectedWatches.Load() != nil {
		c.watchesToEnd = *c.selectedWatches.Swap(nil)
	}
	for len(c.watchesToEnd) > 0 {
		if err := c.forwardToClient(c.takeTrailers()); err != nil || len(b) == 0 {
			return err
		}
		n := min(len(b), c.http2.memberFrameRemaining())
		if err := c.forwardToClient(b[:n]); err != nil {
			return err
		}
		b = b[n:]
	}
	return c.forwardToClient(b)
}

// takeTrailers returns the frames for the watches that can end now, and keeps the other
// open ones in c.watchesToEnd. The client then cancels those streams at the member.
func (c *conn) takeTrailers() []byte {
	var frames bytes.Buffer
	var remaining []uint32
	for _, id := range c.watchesToEnd {
		if canEnd, isOpen := c.tap.CanEndWatch(id); canEnd {
			// This cannot fail, because it writes to memory and the ID is valid.
			_ = http2.NewFramer(&frames, nil).WriteHeaders(http2.HeadersFrameParam{
				StreamID: id, BlockFragment: []byte(compactedTrailers), EndStream: true, EndHeaders: true,
			})
		} else if isOpen {
			remaining = append(remaining, id)
		}
	}
	c.watchesToEnd = remaining
	if _, hasFailed := c.tap.Failed(); hasFailed {
		c.reportResetFailure()
	}
	if len(remaining) == 0 {
		c.awaitsReset.Store(false)
	}
	return frames.Bytes()
}
