package proxy

// This file ends HTTP/2 calls on behalf of the member. See "Transparency" in docs/design/guarantees.md.

import (
	"bytes"
	"maps"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"github.com/etcd-parallax/parallax/pkg/inspect"
)

// takeTrailers returns the frames that end each of the due calls that can end at the current position, and cancels
// those calls on the member. The other calls stay due. Only copyToClient may call it.
func (h *http2Conn) takeTrailers(due map[uint32]inspect.Ending) []byte {
	c := h.conn
	var frames bytes.Buffer
	framer := http2.NewFramer(&frames, nil) // it cannot fail, because it writes to memory and the IDs are valid
	for _, id := range slices.Sorted(maps.Keys(due)) {
		canEnd, isOpen := c.tap.CanEndCall(id)
		if canEnd || !isOpen {
			c.aborts.remove(id)
		}
		if !canEnd {
			continue
		}

		block := encodeTrailers(due[id].Status)
		if !c.tap.HasResponseStarted(id) {
			// A defragmenting member sends no headers for a new call. gRPC calls a response that has
			// its headers and trailers in one block Trailers-Only.
			block = responseHeaders + block
		}
		_ = framer.WriteHeaders(http2.HeadersFrameParam{
			StreamID: id, BlockFragment: []byte(block), EndStream: true, EndHeaders: true,
		})

		// Close the client's half too, as a gRPC server does (RFC 9113, Section 8.1). nghttp2 ignores the
		// member's late frames on a closed stream, but ends the connection if the stream is half-closed.
		_ = framer.WriteRSTStream(id, http2.ErrCodeNo)
		h.cancelOnMember(id)
	}
	return frames.Bytes()
}

// responseHeaders is the HPACK header block with which a gRPC response begins.
var responseHeaders = encodeHeaders(":status", "200", "content-type", "application/grpc")

func encodeTrailers(s inspect.Status) string {
	return encodeHeaders("grpc-status", strconv.Itoa(int(s.Code)), "grpc-message", s.Message)
}

// encodeHeaders returns an HPACK header block. The member never sees this block, so its fields are never indexed.
// Otherwise the client's HPACK table would be out of sync with the member's.
func encodeHeaders(namesAndValues ...string) string {
	var block bytes.Buffer
	encoder := hpack.NewEncoder(&block)
	for field := range slices.Chunk(namesAndValues, 2) {
		_ = encoder.WriteField(hpack.HeaderField{Name: field[0], Value: field[1], Sensitive: true}) // to memory
	}
	return block.String()
}

// refuse returns the bytes to forward instead of b, in which the refused requests end. before is the position in the
// client's frames at the start of b.
//
// The member gets an RST_STREAM just before the frame that would complete a request. It then discards that frame
// but still counts it, so flow control stays intact and the other calls go on.
func (h *http2Conn) refuse(b []byte, before frameScanner, refused map[uint32]inspect.Status) ([]byte, error) {
	// cuts maps each position in b at which to insert an RST_STREAM to its stream.
	cuts, lastFrames, canAnswer := map[int]uint32{}, before.lastDataFrames(b), true
	for id := range refused {
		isJSON := h.conn.tap.Refuse(id)
		offset, canCut := lastFrames[id]
		canAnswer = canAnswer && canCut && !isJSON // the body of a gateway's error would disturb flow control
		cuts[offset] = id
	}

	// Queue the errors first. Some members answer the discarded frame with an error of their own.
	if err := h.conn.answerRefused(refused, canAnswer); err != nil {
		return nil, err
	}

	var out bytes.Buffer
	start := 0
	for _, offset := range slices.Sorted(maps.Keys(cuts)) {
		out.Write(b[start:offset])
		_ = http2.NewFramer(&out, nil).WriteRSTStream(cuts[offset], http2.ErrCodeCancel) // it writes to memory
		start = offset
	}
	return append(out.Bytes(), b[start:]...), nil
}

// A cancelQueue holds the RST_STREAM frames that have yet to be sent to the member. The zero value is
// empty. It is safe for concurrent use.
type cancelQueue struct {
	isPending atomic.Bool // saves taking mu for every relayed chunk
	mu        sync.Mutex
	frames    bytes.Buffer
}

// add queues a frame for the stream, and reports whether the queue was empty.
func (q *cancelQueue) add(streamID uint32) (wasEmpty bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	_ = http2.NewFramer(&q.frames, nil).WriteRSTStream(streamID, http2.ErrCodeCancel)
	return !q.isPending.Swap(true)
}

func (q *cancelQueue) take() []byte {
	q.mu.Lock()
	defer q.mu.Unlock()
	frames := q.frames.Bytes()
	q.frames = bytes.Buffer{}
	q.isPending.Store(false)
	return frames
}

// cancelOnMember makes the member drop a call that the proxy has ended. A client whose stream is closed
// sends nothing more on it, so the member would otherwise keep a watcher for the life of the connection.
func (h *http2Conn) cancelOnMember(streamID uint32) {
	if wasEmpty := h.cancels.add(streamID); wasEmpty {
		// A write to a stalled member can block, and must not hold up the client's trailers.
		go func() {
			h.conn.memberWriteMu.Lock()
			defer h.conn.memberWriteMu.Unlock()
			h.writeCancels()
		}()
	}
}

// writeCancels sends the queued RST_STREAM frames, unless they would split one of the client's frames.
// copyToMember tries again after each chunk. The connection's memberWriteMu must be held.
func (h *http2Conn) writeCancels() {
	c := h.conn
	if h.cancels.isPending.Load() && h.isClientBetweenFrames() && !c.isFenced() && !c.clientHasEnded.Load() {
		_, _ = c.member.Write(h.cancels.take()) // the relay goroutines notice a broken connection
	}
}
