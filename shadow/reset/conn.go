package reset

// This file follows the Watch streams of one connection, and aborts those that a reset selects.

import (
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/pkg/inspect"
	"github.com/etcd-parallax/parallax/pkg/keyspan"
	"github.com/etcd-parallax/parallax/shadow/internal/decode"
)

const (
	// maxRounds limits how often a reset ends a connection's watches, because some clients never
	// list again. Calico lists after five errors.
	maxRounds = 8
	// Different watches that end within roundTime count as one round, because the caches of one client
	// retry separately.
	roundTime = 250 * time.Millisecond

	// maxDescribedStreams limits the memory for the keys of watches. On a connection with more Watch streams,
	// anyWatch stands for each new watch.
	maxDescribedStreams = 1 << 10
)

var compacted = inspect.Status{
	Code: status.Code(rpctypes.ErrGRPCCompacted), Message: rpctypes.ErrorDesc(rpctypes.ErrGRPCCompacted),
}

// compactedMessage is how the gateway says that a watch has fallen behind a compaction.
const compactedMessage = `{"result":{"header":{"revision":"%d"},"canceled":true,"compact_revision":"%[1]d"}}` + "\n"

// A Conn is the part that one client connection plays in the resets.
type Conn struct {
	resetter *Resetter
	info     inspect.Conn

	// The Resetter's lock guards the remaining fields.
	streams       map[uint32]*stream // the open Watch streams that have a watch, by call ID
	numEnding     int                // the streams that have been aborted, and are still open
	reads         readLog            // see log
	isUndecodable bool
	erredAt       time.Time // when a stream last ended with a reset's error

	numRounds  int
	roundAt    time.Time    // when the latest round of errors began
	roundCause keyspan.Span // the keys of the watch that began it
}

// NewConn returns the Conn for a new client connection. The caller must call [Conn.Close].
func (r *Resetter) NewConn(info inspect.Conn) *Conn {
	c := &Conn{resetter: r, info: info, streams: map[uint32]*stream{}}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.conns[c] = true
	return c
}

// StartCall returns the consumer for a new call, or nil if the resets have no interest in it.
func (c *Conn) StartCall(call inspect.Call) decode.Consumer {
	switch call.Method {
	case pb.Watch_Watch_FullMethodName:
		return &stream{conn: c, id: call.ID, isJSON: call.IsJSON}
	case pb.KV_Range_FullMethodName, pb.KV_RangeStream_FullMethodName:
		if c.resetter.isLasting.Load() {
			return &readCall{conn: c}
		}
	}
	return nil
}

// EndUndecodedCall implements part of [inspect.Handler].
func (c *Conn) EndUndecodedCall(id uint32, code int) { c.forget(id, code) }

// OnUndecodable implements part of [inspect.Handler].
func (c *Conn) OnUndecodable() {
	c.resetter.mu.Lock()
	defer c.resetter.mu.Unlock()
	if c.numEnding > 0 {
		c.reportFailure()
	}
	if c.resetter.awaitsReconnects() {
		c.reportUndecodable()
	}
	c.isUndecodable, c.streams, c.numEnding = true, nil, 0
}

// Close implements part of [inspect.Handler].
func (c *Conn) Close() {
	c.resetter.mu.Lock()
	defer c.resetter.mu.Unlock()
	delete(c.resetter.conns, c)
	c.reads = nil // a read that c has claimed can keep c in memory
}

func (c *Conn) lastError() time.Time {
	c.resetter.mu.Lock()
	defer c.resetter.mu.Unlock()
	return c.erredAt
}

// reportFailure leaves the report to another goroutine, because every connection needs the Resetter's lock.
func (c *Conn) reportFailure() { go c.resetter.onFailure(c.info.Client) }

// reportUndecodable reports c's client, unless the connection is as short as a health check.
func (c *Conn) reportUndecodable() {
	time.AfterFunc(Delay, func() {
		c.resetter.mu.Lock()
		defer c.resetter.mu.Unlock()
		if c.resetter.conns[c] {
			c.reportFailure()
		}
	})
}

// begin applies a new reset to the open streams. The Resetter's lock must be held.
func (c *Conn) begin(r *reset) {
	if c.isUndecodable {
		c.reportUndecodable()
	}
	for _, s := range c.streams {
		if r.selects(*s.watches) {
			c.abort(s, r, keyspan.Span{})
		}
	}
}

// onWatch adds a new watch to s, and applies the resets to it.
func (c *Conn) onWatch(s *stream, w Watch) {
	if w.IsInRegistry {
		c.resetter.hasSeenKubernetes.Store(true)
	}

	c.resetter.mu.Lock()
	defer c.resetter.mu.Unlock()
	if c.isUndecodable {
		return
	}

	switch {
	case len(c.streams) > maxDescribedStreams:
		s.watches = &anyWatch
	case s.watches == nil:
		s.watches = &w
	default:
		s.watches = new(s.watches.merge(w))
	}
	c.streams[s.id] = s

	for _, r := range slices.Backward(c.resetter.resets) {
		if w.StartRevision > 0 && r.selects(w) && !c.isExcused(w, r) {
			c.abort(s, r, w.Keys)
			return
		}
	}
}

// abort has the proxy end s for r, unless the connection has had all its rounds. cause holds the keys of the watch
// that the client has just created, if any. The Resetter's lock must be held.
func (c *Conn) abort(s *stream, r *reset, cause keyspan.Span) {
	now := time.Now()
	switch isRetry := c.numEnding == 0 && (cause == c.roundCause || now.Sub(c.roundAt) >= roundTime); {
	case c.roundAt.Before(r.beganAt):
		c.numRounds, c.roundAt, c.roundCause = 1, now, cause
	case isRetry:
		c.numRounds, c.roundAt, c.roundCause = c.numRounds+1, now, cause
	}

	switch {
	case c.numRounds > maxRounds:
		c.reportFailure()
	case !s.isEnding:
		s.isEnding = true
		c.numEnding++
		ending := inspect.Ending{Status: compacted, At: r.beganAt.Add(Delay), LastMessage: s.lastMessage}
		c.info.Control.Abort(s.id, ending)
	}
}

// forget drops a stream that has ended with the given code.
func (c *Conn) forget(id uint32, code int) {
	c.resetter.mu.Lock()
	defer c.resetter.mu.Unlock()
	if s := c.streams[id]; s != nil && s.isEnding {
		c.numEnding--
		// The member may have ended the stream first. The code of a gateway call is not known exactly.
		if code == int(compacted.Code) || (s.isJSON && code != int(codes.Canceled)) {
			c.erredAt = time.Now()
			c.client().errors.add(read{keys: s.watches.Keys, at: c.erredAt, claimant: c})
		}
	}
	delete(c.streams, id)
}

// A stream consumes one Watch call.
type stream struct {
	decode.IgnoreResponses
	conn   *Conn
	id     uint32
	isJSON bool
	// revision is the highest in the responses so far. Only the goroutine that relays responses uses it.
	revision int64

	// The Resetter's lock guards these.
	watches  *Watch // all watches that have been created on the stream, merged; never modified
	isEnding bool
}

func (*stream) WantsRequest() bool { return true }

func (s *stream) OnRequest(request decode.Request) {
	if w, ok := watchOf(request); ok {
		s.conn.onWatch(s, w)
	}
}

func (s *stream) OnResponse(response decode.Response) {
	s.revision = max(s.revision, response.Header.Revision)
}

func (s *stream) End(code int, wasInterrupted bool) {
	if code != inspect.NoCode || !wasInterrupted {
		s.conn.forget(s.id, code)
		return
	}

	s.conn.onWatch(s, compressedWatch) // it goes on until EndUndecodedCall
}

// lastMessage implements [inspect.Ending.LastMessage]. Closing the connection would be enough for Patroni, but
// APISIX lists again only after a compaction. It resumes from the revision of the compaction, so that must be one
// that the member has reached.
func (s *stream) lastMessage() []byte {
	// Unlike Go's gRPC client, neither of them drops the error, so it counts as their list. APISIX lists the parts
	// of its prefix separately, which would never cover the watch.
	s.conn.resetter.mu.Lock()
	defer s.conn.resetter.mu.Unlock()
	s.conn.log().add(read{keys: s.watches.Keys, at: time.Now()})
	return fmt.Appendf(nil, compactedMessage, s.revision)
}
