// Package tap passively decodes gRPC calls from the plaintext bytes of a client
// connection.
//
// A [Tap] is fed a copy of the bytes that travel in each direction of one
// connection. It parses the HTTP/2 frames, HPACK header blocks and gRPC
// messages in them. An [Observer] chooses which calls to capture, meaning that
// their messages are copied, and receives each captured call as a [Call]. An
// [Inspector] instead examines messages in place, as their bytes pass. The
// package does no I/O or logging, starts no goroutines, and reads the time only
// through [Config.Clock].
//
// # Failures
//
// A tap understands only the subset of HTTP/2 and gRPC that etcd clients and
// members use. A call that was selected for capture but cannot be captured is
// skipped, and reported to [Config.OnSkip]. If the connection as a whole can no
// longer be parsed, the tap fails and ignores all further input; see
// [Tap.Failed]. The connection itself is not affected in either case.
package tap

import (
	"runtime/debug"
	"sync"
	"sync/atomic"
	"time"

	"github.com/etcd-parallax/parallax/config/endpoint"
)

// A Direction identifies which side of a connection sent some bytes.
type Direction uint8

// The two directions of a connection. The server is an etcd member.
const (
	ClientToServer Direction = iota
	ServerToClient
)

// A Call is a captured gRPC request together with the member's response.
type Call struct {
	// Method is the full gRPC method name, such as "/etcdserverpb.KV/Range".
	Method string

	// Endpoint is the member endpoint that served the call.
	Endpoint endpoint.Endpoint

	// Request is the first request message, truncated to the limit returned by
	// [Observer.RequestCaptureLimit]. It must not be modified, because all Calls
	// delivered for one stream share it.
	Request []byte

	// Responses holds the response messages in order: one for a unary call, and
	// possibly several for a server stream. With [CaptureOptions.PerMessage] it
	// holds exactly one.
	Responses [][]byte

	// Truncated is true if Responses holds only the beginning of the response
	// because [CaptureOptions.MaxBytes] was reached.
	Truncated bool

	// StatusCode is the value of the grpc-status trailer. It is -1 if the status
	// has not arrived yet, or never did because the stream was reset or the
	// server is not a gRPC server.
	StatusCode int
}

// CaptureOptions specifies how much of a call's response to capture.
type CaptureOptions struct {
	// MaxBytes limits the bytes captured from the entire response or, with
	// PerMessage, from each message. If it is zero, the call is not captured.
	MaxBytes int

	// PerMessage delivers each response message as a separate Call as soon as it
	// is complete. Nothing is then delivered at the end of the stream.
	PerMessage bool

	// ShouldCapture is called at the start of each response message if PerMessage
	// is set, and reports whether to capture that message. If nil, all messages
	// are captured. The restrictions on [Observer] methods also apply to it.
	ShouldCapture func() bool
}

// An Observer selects the calls to capture and receives them.
//
// Its methods are called from [Tap.Feed], on the goroutines that relay client
// traffic and with the tap's lock held. They must not block or call the Tap.
type Observer interface {
	// RequestCaptureLimit returns the maximum number of bytes to capture from the
	// first request message, or 0 to ignore the call. It is called once per call,
	// when the request headers arrive.
	RequestCaptureLimit(method string) int

	// ResponseCaptureOptions returns how much of the response to capture. It is
	// called with the captured part of the first request message once that
	// message is complete. It must not retain request, whose memory may be
	// reused.
	ResponseCaptureOptions(method string, request []byte) CaptureOptions

	// Observe receives a finished call or, with [CaptureOptions.PerMessage], a
	// single response message. Without PerMessage it also receives calls that
	// failed (a trailers-only response or a nonzero status) or were reset
	// (StatusCode -1), with whatever responses had been captured. The observer
	// may retain the slices in the Call.
	Observe(Call)
}

// Config configures the [Tap] of one connection. The restrictions on [Observer]
// methods also apply to its callbacks.
type Config struct {
	// Endpoint is the member endpoint that the connection leads to. It is copied
	// to every Call.
	Endpoint endpoint.Endpoint

	// Observer selects and receives calls. It is required.
	Observer Observer

	// Inspector, if non-nil, examines the messages of the calls that it selects,
	// whether or not they are captured.
	Inspector Inspector

	// Budget limits the captured bytes of all taps that share it. If nil, the tap
	// has its own budget of [DefaultMemoryBudget] bytes.
	Budget *MemoryBudget

	// OnSkip, if non-nil, is called with one of the Skipped constants for each
	// call that was selected for capture but cannot be delivered. With
	// [CaptureOptions.PerMessage], it is also called for each such message. It is
	// not called for the calls that are in progress when the tap fails or is
	// closed.
	OnSkip func(reason string)

	// OnCallStart, if non-nil, is called when the request headers of a call
	// arrive, whether or not the call is captured. For about one call in sixteen,
	// the function that it returns is later called with the time from the end of
	// the request to the end of the response. Aborted calls are not timed.
	OnCallStart func(method string) (observeLatency func(time.Duration))

	// Clock returns the current time. It is required if OnCallStart returns a
	// non-nil function.
	Clock func() time.Time
}

// Reasons passed to [Config.OnSkip].
const (
	// SkippedMemory means that the copy would have exceeded [MaxBytesPerConn] or
	// the shared [MemoryBudget].
	SkippedMemory = "memory"

	// SkippedMalformed means that the data was not a gRPC message, or was
	// compressed. etcd clients do not compress messages, and members do not
	// support compression.
	SkippedMalformed = "malformed"

	// SkippedIncomplete means that the stream ended (by a reset, half-close or
	// GOAWAY) or the response began before the request message was complete, or
	// that the stream ended in the middle of a response message.
	SkippedIncomplete = "incomplete"
)

// A FailureReason describes why a tap stopped decoding its connection.
type FailureReason string

const (
	// ReasonNotHTTP2 means that the connection uses another protocol, such as
	// HTTP/1.1.
	ReasonNotHTTP2 FailureReason = "not_http2"

	// ReasonProtocol means that a frame violated HTTP/2 or gRPC, for example by
	// referring to a stream that was never opened.
	ReasonProtocol FailureReason = "protocol"

	// ReasonHPACK means that a header block could not be decoded. HPACK is
	// stateful, so later blocks cannot be decoded either.
	ReasonHPACK FailureReason = "hpack"

	// ReasonMemory means that a header block or the number of open streams
	// exceeded the tap's limits.
	ReasonMemory FailureReason = "memory"

	// ReasonPanic means that the tap, its Observer or its Inspector panicked.
	// See [Tap.PanicStack].
	ReasonPanic FailureReason = "panic"
)

// A Tap decodes the gRPC calls on one connection. It is safe for concurrent
// use, so both directions may be fed at the same time.
type Tap struct {
	cfg     Config
	failure atomic.Pointer[FailureReason] // nil until the tap fails

	mu      sync.Mutex
	parsers [2]frameParser     // indexed by Direction
	streams map[uint32]*stream // open streams, by HTTP/2 stream ID

	// Free lists, so that a call that is not captured causes no allocation.
	freeStreams     []*stream
	freeCaptures    []*capture
	freeInspections []*callInspection

	highestStreamID uint32 // highest stream ID that the client has opened
	goAwayStreamID  uint32 // last stream ID in the member's GOAWAY; maxStreamID if none was sent
	numCaptures     int    // number of streams that are being captured
	numInspections  int    // number of streams that are being inspected
	reservedBytes   int64  // bytes acquired from cfg.Budget
	closed          bool
	panicStack      []byte

	propagatePanics bool // set by tests, so that a panic fails the test
}

// New returns a Tap for a new connection. It must be fed the connection's bytes
// from the beginning.
func New(cfg Config) *Tap {
	if cfg.Budget == nil {
		cfg.Budget = NewMemoryBudget(0)
	}
	if cfg.OnSkip == nil {
		cfg.OnSkip = func(string) {}
	}
	t := &Tap{cfg: cfg, streams: make(map[uint32]*stream), goAwayStreamID: maxStreamID}
	t.parsers[ClientToServer].headers.init()
	t.parsers[ClientToServer].headers.hpack.SetAllowedMaxDynamicTableSize(defaultHPACKTableSize)
	t.parsers[ServerToClient].headers.init()
	return t
}

// Feed decodes b, the next bytes sent in direction dir. The bytes may be split
// into chunks of any size, and b is not retained.
//
// A request must be fed before its response. The proxy ensures this by feeding
// client bytes before it forwards them, and member bytes afterwards.
//
// No input can make Feed block, panic or fail the connection (the fault
// isolation guarantee in docs/design/guarantees.md).
func (t *Tap) Feed(dir Direction, b []byte) {
	if len(b) == 0 || t.failure.Load() != nil {
		return
	}
	t.mu.Lock()
	defer t.recoverAndUnlock()
	if t.closed || t.failure.Load() != nil {
		return
	}
	if reason := t.parse(dir, b); reason != "" {
		t.fail(reason)
	}
}

// recoverAndUnlock recovers from a panic in Feed and unlocks t.mu. Very little
// code in Parallax recovers from panics. The tap does, so that a bug in it or
// in the Observer only stops the decoding of this connection and does not
// affect the client.
func (t *Tap) recoverAndUnlock() {
	defer t.mu.Unlock()
	if t.propagatePanics {
		return
	}
	if recover() != nil {
		t.panicStack = debug.Stack()
		t.fail(ReasonPanic)
	}
}

// Failed reports whether the tap has stopped decoding because of an error, and
// why. It is cheap enough to call after every read.
func (t *Tap) Failed() (FailureReason, bool) {
	if reason := t.failure.Load(); reason != nil {
		return *reason, true
	}
	return "", false
}

// PanicStack returns the stack trace of the panic that made the tap fail, or
// nil if there was none. The panic value is discarded, because it could contain
// client data (the confidentiality guarantee in docs/design/guarantees.md).
func (t *Tap) PanicStack() []byte {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.panicStack
}

// Close returns the tap's memory to the budget. Call it when the connection has
// closed. Calls that are still in progress are not delivered.
func (t *Tap) Close() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.closed = true
	t.releaseAll()
}

// fail permanently stops decoding. t.mu must be held.
func (t *Tap) fail(reason FailureReason) {
	t.failure.Store(&reason)
	t.releaseAll()
}

// releaseAll frees all parser and stream state, because thousands of
// connections may stay open for months after their taps have failed. t.mu must
// be held.
func (t *Tap) releaseAll() {
	t.endAllInspections()
	t.cfg.Budget.release(t.reservedBytes)
	t.reservedBytes = 0
	t.numCaptures = 0
	t.parsers = [2]frameParser{}
	t.streams = nil
	t.freeStreams = nil
	t.freeCaptures = nil
	t.freeInspections = nil
}
