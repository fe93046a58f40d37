// Package decode is the one place where the bytes of a client's call become etcd's messages. It decodes
// each message at most once, within one memory budget, and hands the result to each [Consumer]: the
// gate, the rules of package guarantee, the sampler and the watch reset.
//
// A request is decoded whole (request.go), unless etcd might read it differently (ambiguity.go). A list or
// a watch response is decoded in parts as it arrives, so that at most one record is buffered (call.go),
// and no value is copied (records.go).
// The header of a response is always read (header.go), and its records only if a consumer wants them.
// The calls of the JSON gateway yield the same messages (json.go, jsonrequest.go, jsonresponse.go).
//
// The package does no I/O. It runs on the goroutines that relay client traffic.
package decode

import "google.golang.org/protobuf/proto"

// A Consumer receives the decoded messages of one call. Its methods are called like those of an
// [inspect.Inspector]. All consumers share the messages, and must not modify them.
type Consumer interface {
	// WantsRequest reports whether the consumer needs the call's requests. It is asked once.
	WantsRequest() bool
	// OnRequest receives a complete request if any consumer wants it. Only a watch has more than one.
	// The message may be kept until the call ends, but the values of its puts are removed as soon as all
	// consumers have seen it.
	OnRequest(Request)

	// WantsRecords reports whether the consumer needs the rest of the current response, which has at least
	// size bytes. It is called for each chunk. Once all consumers return false, the rest of the response is
	// not decoded.
	WantsRecords(size int) bool
	// OnPart receives some fields of the current response, in the order in which they were sent, if any
	// consumer wants them. part is a *RangeResponse, also for a RangeStream, or else the method's response
	// type. Only lists and watch responses have more than one part. Their values are valid only during
	// the call, but their keys may be kept.
	OnPart(part proto.Message)
	// OnResponse is called at the end of each response.
	OnResponse(Response)

	// End is like the End method of an [inspect.Inspector].
	End(code int, wasInterrupted bool)
}

// A Response describes a response message that has ended.
type Response struct {
	// Header is zero if the message has none, like all but the last message of a RangeStream.
	Header Header
	// Loss says why parts are missing although a consumer wanted them. If a watch response is lost to
	// [OverLimit] after a part, only events or the reason for a cancellation are missing.
	Loss Loss
}

// A Loss says why a message could not be decoded.
type Loss uint8

const (
	// NoLoss means that the message was decoded.
	NoLoss Loss = iota
	// Unreadable means that the message is malformed or ambiguous, or is a transaction with too many parts.
	Unreadable
	// OverLimit means that the message did not fit into the [Budget].
	OverLimit
)

// IgnoreResponses implements the response methods of a [Consumer] that needs only requests.
type IgnoreResponses struct{}

// WantsRecords returns false.
func (IgnoreResponses) WantsRecords(int) bool { return false }

// OnPart does nothing.
func (IgnoreResponses) OnPart(proto.Message) {}

// OnResponse does nothing.
func (IgnoreResponses) OnResponse(Response) {}

// End does nothing.
func (IgnoreResponses) End(int, bool) {}
