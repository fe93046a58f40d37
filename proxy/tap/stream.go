package tap

import (
	"maps"
	"slices"
	"time"
)

// A stream is the state of one open HTTP/2 stream, which carries one gRPC call.
// It is tracked whether or not the call is captured. The client and the member
// end their directions independently.
type stream struct {
	capture       *capture // nil if the call was not selected, or has been delivered or skipped
	requestEnded  bool     // the client has sent END_STREAM
	responseEnded bool     // the member has sent END_STREAM

	inspection *callInspection // nil if the call is not being inspected

	requestEndedAt time.Time           // set only if the call's latency is measured
	observeLatency func(time.Duration) // returned by Config.OnCallStart; may be nil
}

// onRequestHeaders handles a header block from the client, which normally opens
// a new stream.
func (t *Tap) onRequestHeaders(id uint32, h *headerDecoder) FailureReason {
	if id%2 == 0 {
		return ReasonProtocol // clients use the odd stream IDs
	}
	if id <= t.highestStreamID {
		// These are request trailers, or the stream is no longer tracked.
		if h.endStream {
			return t.onEndStream(ClientToServer, id)
		}
		return ""
	}
	t.highestStreamID = id
	if id > t.goAwayStreamID {
		return "" // the member has sent a GOAWAY and will ignore this stream
	}
	if len(t.streams) >= maxOpenStreams {
		return ReasonMemory
	}

	s := t.newStream()
	t.streams[id] = s
	if t.cfg.OnCallStart != nil {
		s.observeLatency = t.cfg.OnCallStart(h.path)
	}
	t.startCapture(s, h)
	t.startInspection(s, h.path)
	if h.endStream {
		t.endRequest(id, s)
	}
	return ""
}

// onResponseHeaders handles a header block from the member: response headers,
// trailers, or both combined in a trailers-only response.
func (t *Tap) onResponseHeaders(id uint32, h *headerDecoder) FailureReason {
	s, reason := t.lookupStream(id)
	if s == nil || s.responseEnded {
		return reason
	}
	if h.endStream {
		if s.capture != nil {
			s.capture.statusCode = parseStatusCode(h.grpcStatus)
		}
		t.endResponse(id, s)
	}
	return ""
}

// onStreamData handles DATA payload that was sent in direction dir.
func (t *Tap) onStreamData(s *stream, dir Direction, data []byte) {
	if dir == ClientToServer && s.requestEnded || dir == ServerToClient && s.responseEnded {
		return
	}
	if s.capture != nil {
		if dir == ClientToServer {
			t.captureRequest(s, data)
		} else {
			t.captureResponse(s, data)
		}
	}
	t.inspectData(s, dir, data)
}

// onEndStream handles an END_STREAM flag that was sent in direction dir.
func (t *Tap) onEndStream(dir Direction, id uint32) FailureReason {
	s, reason := t.lookupStream(id)
	if s == nil {
		return reason
	}
	if dir == ClientToServer {
		t.endRequest(id, s)
	} else {
		t.endResponse(id, s)
	}
	return ""
}

// endRequest records that the client has ended its direction of the stream.
func (t *Tap) endRequest(id uint32, s *stream) {
	if s.requestEnded {
		return
	}
	s.requestEnded = true
	if s.capture != nil && !s.capture.requestComplete {
		t.skipCall(s, SkippedIncomplete)
	}
	if s.responseEnded {
		t.removeStream(id, s)
		return
	}
	if s.observeLatency != nil && isTimed(id) {
		s.requestEndedAt = t.cfg.Clock()
	}
}

// isTimed reports whether the latency of the call with this stream ID is
// measured. It selects the first call of a connection and, on average, one in
// sixteen after it, because reading the clock twice for every call would add a
// tenth to the cost of relaying a small call.
//
// Selecting every sixteenth call would never measure the Txn of a client that
// alternates between Range and Txn. Fibonacci hashing spreads the selected
// calls evenly without a short period.
func isTimed(id uint32) bool {
	const (
		multiplier = 2654435769 // 2^32 divided by the golden ratio
		threshold  = 1 << 32 / 16
	)
	callNumber := id / 2 // clients use the odd stream IDs
	return callNumber*multiplier < threshold
}

// endResponse records that the member has ended its direction of the stream.
func (t *Tap) endResponse(id uint32, s *stream) {
	if s.responseEnded {
		return
	}
	s.responseEnded = true
	t.endInspection(s, s.inspection.hasPartialMessage())
	t.deliverIfComplete(s)
	if s.requestEnded {
		if s.observeLatency != nil && isTimed(id) {
			s.observeLatency(t.cfg.Clock().Sub(s.requestEndedAt))
		}
		t.removeStream(id, s)
	}
}

// onResetStream handles a RST_STREAM frame from either side, which ends both
// directions of the stream.
func (t *Tap) onResetStream(id uint32) FailureReason {
	s, reason := t.lookupStream(id)
	if s != nil {
		t.abortStream(id, s)
	}
	return reason
}

// onGoAway handles a GOAWAY frame from the member. It aborts the streams above
// lastStreamID, which the member will not process and the client will retry on
// another connection.
func (t *Tap) onGoAway(lastStreamID uint32) {
	if lastStreamID >= t.goAwayStreamID {
		return
	}
	t.goAwayStreamID = lastStreamID
	if lastStreamID >= t.highestStreamID {
		return
	}
	// Sort the IDs, so that calls are reported in the order in which they
	// started.
	for _, id := range slices.Sorted(maps.Keys(t.streams)) {
		if id > lastStreamID {
			t.abortStream(id, t.streams[id])
		}
	}
}

// abortStream removes a stream that ended abnormally. A captured call is
// delivered if its request message is complete, and skipped otherwise.
func (t *Tap) abortStream(id uint32, s *stream) {
	t.endInspection(s, s.inspection.hasPartialMessage())
	if s.capture != nil {
		if s.capture.requestComplete {
			t.deliver(s)
		} else {
			t.skipCall(s, SkippedIncomplete)
		}
	}
	t.removeStream(id, s)
}

// lookupStream returns the stream with the given ID, or nil if it is no longer
// tracked. The tap sees each request before the member does, so a frame for a
// stream that the client has not opened is a protocol error in either
// direction.
func (t *Tap) lookupStream(id uint32) (*stream, FailureReason) {
	if id%2 == 0 || id > t.highestStreamID {
		return nil, ReasonProtocol
	}
	return t.streams[id], ""
}

// newStream returns an empty stream, from the free list if possible.
func (t *Tap) newStream() *stream {
	if n := len(t.freeStreams); n > 0 {
		s := t.freeStreams[n-1]
		t.freeStreams = t.freeStreams[:n-1]
		return s
	}
	return new(stream)
}

// removeStream stops tracking s, and adds it to the free list if there is room.
func (t *Tap) removeStream(id uint32, s *stream) {
	delete(t.streams, id)
	if len(t.freeStreams) < maxFreeStreams {
		*s = stream{}
		t.freeStreams = append(t.freeStreams, s)
	}
}
