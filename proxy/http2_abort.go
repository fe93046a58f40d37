package proxy

// This file ends calls on behalf of the member. See "Transparency" in docs/design/guarantees.md.

import (
	"bytes"
	"encoding/json"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc/codes"

	"github.com/etcd-parallax/parallax/pkg/inspect"
)

// responseHeaders is the HPACK header block with which a gRPC response begins. 0x88 is ":status: 200"
// in the static table, so the block leaves the client's dynamic table unchanged.
const responseHeaders = "\x88" + "\x00\x0ccontent-type\x10application/grpc"

// takeTrailers returns the frames that end each of the due calls that can end at the current position, and cancels
// those calls on the member. The other calls stay due. Only copyToClient may call it.
func (c *conn) takeTrailers(due map[uint32]inspect.Ending) []byte {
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
		c.cancelOnMember(id)
	}
	return frames.Bytes()
}

// encodeTrailers returns the HPACK header block of a status. The member never sees this block, so its fields are
// never indexed. Otherwise the client's HPACK table would be out of sync with the member's.
func encodeTrailers(s inspect.Status) string {
	var block bytes.Buffer
	encoder := hpack.NewEncoder(&block) // it writes to memory
	_ = encoder.WriteField(hpack.HeaderField{Name: "grpc-status", Value: strconv.Itoa(int(s.Code)), Sensitive: true})
	_ = encoder.WriteField(hpack.HeaderField{Name: "grpc-message", Value: s.Message, Sensitive: true})
	return block.String()
}

// takeLastBytes returns the bytes that end a due call, and with it the HTTP/1.1 connection. It returns nil if no
// call can end at the current position.
func (c *conn) takeLastBytes() []byte {
	for id, e := range c.aborts.due() {
		if e.LastMessage == nil {
			c.aborts.remove(id)
			return errorResponse(e.Status) // the request was refused, so no response has begun
		}

		ending, isOpen := c.tap.StreamEnding(id, e.LastMessage)
		if !isOpen || ending != nil {
			c.aborts.remove(id)
		}
		if ending != nil {
			return ending
		}
	}
	return nil
}

// errorResponse returns the gateway's response for a status. Its body has the fields of all versions of etcd.
func errorResponse(s inspect.Status) []byte {
	body, _ := json.Marshal(map[string]any{"code": int(s.Code), "error": s.Message, "message": s.Message})
	status := http.StatusBadRequest
	if s.Code == codes.PermissionDenied {
		status = http.StatusForbidden
	}
	return lastResponse(status, "application/json", string(body))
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
func (c *conn) cancelOnMember(streamID uint32) {
	if wasEmpty := c.cancels.add(streamID); wasEmpty {
		// A write to a stalled member can block, and must not hold up the client's trailers.
		go func() {
			c.memberWriteMu.Lock()
			defer c.memberWriteMu.Unlock()
			c.writeCancels()
		}()
	}
}

// writeCancels sends the queued RST_STREAM frames, unless they would split one of the client's frames.
// copyToMember tries again after each chunk. c.memberWriteMu must be held.
func (c *conn) writeCancels() {
	if c.cancels.isPending.Load() && c.http2.isClientBetweenFrames() && !c.isFenced() && !c.clientHasEnded.Load() {
		_, _ = c.member.Write(c.cancels.take()) // the relay goroutines notice a broken connection
	}
}
