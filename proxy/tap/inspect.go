package tap

import (
	"math"
	"runtime/debug"

	"github.com/etcd-parallax/parallax/config/endpoint"
)

// An Inspector examines the messages of gRPC calls as they are relayed. Unlike
// an [Observer], it receives every message in both directions, and nothing is
// copied for it. Like those of an Observer, its methods run on the goroutines
// that relay client traffic, with the tap's lock held, so they must not block
// or call the [Tap].
type Inspector interface {
	// StartCall returns the CallInspector for a new call, or nil to ignore the
	// call. It is called when the request headers are fed to the tap, which is
	// before the member at ep receives them.
	StartCall(method string, ep endpoint.Endpoint) CallInspector
}

// A CallInspector receives the messages of one gRPC call. Its methods are never
// called concurrently. Like those of an [Observer], they must not block or call
// the [Tap].
type CallInspector interface {
	// RequestData receives the next part of the body of a request message, before
	// the member does. size is the length of the entire body, and isLast is true
	// for its last part. data is valid only during the call, must not be modified,
	// and is empty only if size is zero. Returning false ends the inspection.
	RequestData(data []byte, size int, isLast bool) bool

	// ResponseData is like RequestData for response messages. The client may
	// already have received data, and may even have reacted to it.
	ResponseData(data []byte, size int, isLast bool) bool

	// End is called exactly once, and is the last call. It follows the end of the
	// response, a reset of the stream, the failure or closing of the tap, or a
	// result of false from one of the other methods.
	//
	// wasInterrupted is true if the tap failed, if a message was compressed or
	// larger than gRPC permits, or if the call ended in the middle of a message.
	// It is also true if too many calls of the connection were already being
	// inspected. It is false if the CallInspector itself ended the inspection.
	End(wasInterrupted bool)
}

// A callInspection is the tap's state for one inspected call: the call's
// CallInspector, and how much of the current request and response message has
// been read.
type callInspection struct {
	inspector CallInspector
	// readers is indexed by Direction. The readers only track message boundaries,
	// and never copy a message body.
	readers [2]messageReader
}

// hasPartialMessage reports whether either direction is in the middle of a
// message. It returns false if in is nil.
func (in *callInspection) hasPartialMessage() bool {
	return in != nil && (in.readers[ClientToServer].prefixLen > 0 || in.readers[ServerToClient].prefixLen > 0)
}

// startInspection starts inspecting the call on s if the Inspector selects it.
func (t *Tap) startInspection(s *stream, method string) {
	if t.cfg.Inspector == nil || method == "" {
		return
	}
	inspector := t.cfg.Inspector.StartCall(method, t.cfg.Endpoint)
	if inspector == nil {
		return
	}
	if t.numInspections >= maxInspections {
		inspector.End(true)
		return
	}

	if n := len(t.freeInspections); n > 0 {
		s.inspection, t.freeInspections = t.freeInspections[n-1], t.freeInspections[:n-1]
	} else {
		s.inspection = new(callInspection)
	}
	s.inspection.inspector = inspector
	t.numInspections++
}

// inspectData splits the payload of an HTTP/2 DATA frame at the boundaries of
// gRPC messages, and passes the parts of their bodies to the CallInspector of
// s, if it has one.
func (t *Tap) inspectData(s *stream, dir Direction, data []byte) {
	if s.inspection == nil {
		return
	}
	inspector, msg := s.inspection.inspector, &s.inspection.readers[dir]
	for len(data) > 0 {
		if !msg.hasPrefix() {
			data = msg.readPrefix(data)
			if !msg.hasPrefix() {
				return
			}
			if !msg.isUncompressed() || msg.size() > math.MaxInt32 {
				t.endInspection(s, true)
				return
			}
			if len(data) == 0 && !msg.isComplete() {
				return
			}
		}

		rest := msg.readBody(data)
		part, size, isLast := data[:len(data)-len(rest)], int(msg.size()), msg.isComplete()
		data = rest
		if isLast {
			msg.prefixLen = 0
		}

		var wantsMore bool
		if dir == ClientToServer {
			wantsMore = inspector.RequestData(part, size, isLast)
		} else {
			wantsMore = inspector.ResponseData(part, size, isLast)
		}
		if !wantsMore {
			t.endInspection(s, false)
			return
		}
	}
}

// endInspection ends the inspection of s, if there is one. It detaches the
// CallInspector first, so that a panic in End cannot lead to a second call.
func (t *Tap) endInspection(s *stream, wasInterrupted bool) {
	if s.inspection == nil {
		return
	}
	inspector := s.inspection.inspector
	if len(t.freeInspections) < maxFreeStreams {
		*s.inspection = callInspection{}
		t.freeInspections = append(t.freeInspections, s.inspection)
	}
	s.inspection = nil
	t.numInspections--
	inspector.End(wasInterrupted)
}

// endAllInspections ends the inspections that are in progress when the tap
// fails or is closed.
func (t *Tap) endAllInspections() {
	hasFailed := t.failure.Load() != nil
	for _, s := range t.streams {
		t.endInspectionCatchingPanic(s, hasFailed || s.inspection.hasPartialMessage())
	}
}

// endInspectionCatchingPanic is like endInspection, but recovers from a panic
// in the CallInspector. Its callers are not protected by the recovery in Feed.
func (t *Tap) endInspectionCatchingPanic(s *stream, wasInterrupted bool) {
	defer func() {
		if !t.propagatePanics && recover() != nil && t.panicStack == nil {
			t.panicStack = debug.Stack()
		}
	}()
	t.endInspection(s, wasInterrupted)
}
