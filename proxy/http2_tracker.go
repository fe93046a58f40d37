package proxy

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"io"
	"sync"
	"time"

	"golang.org/x/net/http2"

	"github.com/etcd-parallax/parallax/proxy/tap"
)

// frameHeaderLen is the size of an HTTP/2 frame header: a 3-byte payload length, the type, the
// flags and a 4-byte stream ID (RFC 9113, Section 4.1).
const frameHeaderLen = 9

// An http2Tracker follows the HTTP/2 frame headers in both directions of a connection,
// independently of the tap. It determines where a GOAWAY can be inserted, whether a request is in
// flight, and the client's round-trip time.
//
// The zero value expects the first frame of each direction, so the caller must arrange for the
// client preface to be skipped. An http2Tracker is safe for concurrent use.
type http2Tracker struct {
	mu       sync.Mutex
	scanners [2]frameScanner // indexed by tap.Direction

	// sawMemberSettings is set once the member's initial SETTINGS frame has started. A client that
	// receives a GOAWAY before that frame never becomes ready.
	sawMemberSettings bool

	// goAwayForbidden is set if a GOAWAY can never be inserted, because the member has sent its own
	// or its output cannot be parsed as HTTP/2.
	goAwayForbidden bool

	streams         map[uint32]streamFlags // streams whose response has not ended, by ID
	highestStreamID uint32                 // highest tracked stream ID that the client has opened

	// sawResponse is set once the member has sent DATA or ended a stream. HEADERS alone do not
	// count, because they may be a 100 Continue.
	sawResponse bool

	// rtt is the time from settingsSentAt, when the member's initial SETTINGS frame was forwarded,
	// until the client acknowledged it. It is zero until then.
	settingsSentAt time.Time
	rtt            time.Duration
}

// A frameScanner tracks the frame boundaries in one direction of an HTTP/2 connection.
type frameScanner struct {
	invalid          bool                 // the stream could not be parsed, and is no longer tracked
	header           [frameHeaderLen]byte // header[:headerLen] is a partially read frame header
	headerLen        int
	payloadRemaining int  // unread bytes of the current frame's payload
	inHeaderBlock    bool // only CONTINUATION frames may follow until the header block ends
}

// atFrameBoundary reports whether the last frame is complete and a frame of any type may follow it.
func (s *frameScanner) atFrameBoundary() bool {
	return !s.inHeaderBlock && s.payloadRemaining == 0 && s.headerLen == 0
}

// payloadLen returns the length in the last complete frame header.
func (s *frameScanner) payloadLen() int {
	return int(s.header[0])<<16 | int(s.header[1])<<8 | int(s.header[2])
}

// lastDataFrames returns, by stream, the offset of the last DATA frame that has a payload and begins in b,
// the bytes that follow s's position.
func (s frameScanner) lastDataFrames(b []byte) map[uint32]int {
	offsets := map[uint32]int{}
	for offset := s.payloadRemaining; offset < len(b); {
		// The first header may have begun earlier.
		begun := bytes.NewReader(s.header[:s.headerLen])
		header, err := http2.ReadFrameHeader(io.MultiReader(begun, bytes.NewReader(b[offset:])))
		if err != nil {
			break
		}
		if header.Type == http2.FrameData && header.Length > 0 && s.headerLen == 0 {
			offsets[header.StreamID] = offset
		}
		offset += frameHeaderLen - s.headerLen + int(header.Length)
		s.headerLen = 0
	}
	return offsets
}

// streamFlags records the progress of an HTTP/2 stream whose response has not ended.
type streamFlags uint8

const (
	requestEnded    streamFlags = 1 << iota // the client has sent END_STREAM
	responseStarted                         // the member has sent response headers
)

// maxTrackedStreams limits the memory that a single client can make an http2Tracker use. Draining
// does not wait for streams beyond this number.
const maxTrackedStreams = 1 << 14

// canInsertGoAway reports whether a GOAWAY may be inserted directly after the member bytes that
// have been scanned so far. t.mu must be held.
func (t *http2Tracker) canInsertGoAway() bool {
	return t.sawMemberSettings && !t.goAwayForbidden && t.scanners[tap.ServerToClient].atFrameBoundary()
}

// feed scans b, the next bytes sent in direction dir, and returns the position at the start of b.
func (t *http2Tracker) feed(dir tap.Direction, b []byte) (before frameScanner) {
	t.mu.Lock()
	defer t.mu.Unlock()
	before = t.scanners[dir]
	t.scan(dir, b, false)
	return before
}

// findGoAwayOffset scans b, the next bytes from the member, up to the first position where a GOAWAY
// may be inserted, and returns that position. If there is none, it scans all of b and returns
// len(b) and false.
func (t *http2Tracker) findGoAwayOffset(b []byte) (offset int, ok bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	offset = t.scan(tap.ServerToClient, b, true)
	return offset, t.canInsertGoAway()
}

// memberFrameRemaining returns the number of bytes that will complete the header or the payload of
// the member's current frame. It is at least 1.
func (t *http2Tracker) memberFrameRemaining() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	s := &t.scanners[tap.ServerToClient]
	return cmp.Or(s.payloadRemaining, frameHeaderLen-s.headerLen)
}

// isClientBetweenFrames reports whether a frame may be inserted directly after the client's bytes that
// have been scanned so far.
func (t *http2Tracker) isClientBetweenFrames() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	s := &t.scanners[tap.ClientToServer]
	return !s.invalid && s.atFrameBoundary()
}

// clientFrameProgress returns how many bytes of the client's unfinished frame have been scanned. It is zero or less
// if there is no such frame.
func (t *http2Tracker) clientFrameProgress() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	switch s := &t.scanners[tap.ClientToServer]; {
	case s.invalid:
		return 0
	case s.payloadRemaining > 0:
		return frameHeaderLen + s.payloadLen() - s.payloadRemaining
	default:
		return s.headerLen
	}
}

// isGoAwayForbidden reports whether a GOAWAY can never be inserted on this connection.
func (t *http2Tracker) isGoAwayForbidden() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.goAwayForbidden
}

// isIdle reports whether no request is waiting for its response.
//
// Streams that are open in both directions (Watch and LeaseKeepAlive) stop counting once their
// response has started, because they never end by themselves. A partial frame does count, because
// it may be the start of a request or part of a response.
func (t *http2Tracker) isIdle() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	for i := range t.scanners {
		if t.scanners[i].invalid {
			return true // the state is unknown, so do not wait
		}
	}

	// A stream with responseStarted but not requestEnded is open in both directions.
	for _, flags := range t.streams {
		if flags != responseStarted {
			return false
		}
	}
	return t.scanners[tap.ClientToServer].atFrameBoundary() && t.scanners[tap.ServerToClient].atFrameBoundary()
}

// hasResponse reports whether the member has responded to any request.
func (t *http2Tracker) hasResponse() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.sawResponse
}

// clientRTT returns the client's round-trip time, or 0 if it is not known.
func (t *http2Tracker) clientRTT() time.Duration {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.rtt
}

// scan advances through the frames in b and returns the number of bytes consumed. If stopForGoAway
// is set, it stops at the first position where a GOAWAY may be inserted. t.mu must be held.
func (t *http2Tracker) scan(dir tap.Direction, b []byte, stopForGoAway bool) int {
	total := len(b)
	s := &t.scanners[dir]
	for len(b) > 0 && !s.invalid && (!stopForGoAway || !t.canInsertGoAway()) {
		if s.payloadRemaining > 0 {
			n := min(s.payloadRemaining, len(b))
			s.payloadRemaining -= n
			b = b[n:]
			continue
		}

		n := copy(s.header[s.headerLen:], b)
		b = b[n:]
		s.headerLen += n
		if s.headerLen == len(s.header) {
			s.headerLen = 0
			t.onFrameHeader(dir, s)
		}
	}

	// An unparsable stream has no known frame boundaries, so the caller should relay all of b.
	if s.invalid {
		return total
	}
	return total - len(b)
}

// onFrameHeader processes the complete frame header in s. t.mu must be held.
func (t *http2Tracker) onFrameHeader(dir tap.Direction, s *frameScanner) {
	s.payloadRemaining = s.payloadLen()
	typ := http2.FrameType(s.header[3])
	flags := http2.Flags(s.header[4])
	id := binary.BigEndian.Uint32(s.header[5:]) &^ (1 << 31) // the high bit is reserved

	isFirstMemberFrame := dir == tap.ServerToClient && !t.sawMemberSettings
	switch {
	case isFirstMemberFrame && (typ != http2.FrameSettings || flags.Has(http2.FlagSettingsAck) || id != 0):
		s.invalid = true // an HTTP/2 server must start with a SETTINGS frame
	case s.inHeaderBlock != (typ == http2.FrameContinuation):
		s.invalid = true // the receiver will treat this as a connection error
	case typ == http2.FrameHeaders, typ == http2.FramePushPromise, typ == http2.FrameContinuation:
		s.inHeaderBlock = !flags.Has(http2.FlagHeadersEndHeaders)
	}

	if dir == tap.ClientToServer {
		t.onClientFrame(typ, flags, id)
		return
	}

	// Never add a GOAWAY after the member's own: grpc-go fails the connection if a second GOAWAY
	// has a higher last stream ID than the first.
	t.goAwayForbidden = t.goAwayForbidden || s.invalid || typ == http2.FrameGoAway
	t.onMemberFrame(typ, flags, id)
	t.sawMemberSettings = true
}

// onClientFrame updates the streams and the round-trip time for a frame from the client. t.mu must
// be held.
func (t *http2Tracker) onClientFrame(typ http2.FrameType, flags http2.Flags, id uint32) {
	switch typ {
	case http2.FrameSettings:
		if flags.Has(http2.FlagSettingsAck) && t.rtt == 0 {
			// Zero means unknown, so use at least 1 ns. settingsSentAt is recorded before the
			// member's SETTINGS frame is forwarded, so it is unset only if the client acknowledges
			// a frame that it has not received.
			t.rtt = time.Nanosecond
			if !t.settingsSentAt.IsZero() {
				t.rtt = max(time.Nanosecond, time.Since(t.settingsSentAt))
			}
		}
	case http2.FrameHeaders, http2.FrameData:
		// HEADERS on a stream that was opened earlier are trailers.
		if typ == http2.FrameHeaders && id > t.highestStreamID && len(t.streams) < maxTrackedStreams {
			t.highestStreamID = id
			if t.streams == nil {
				t.streams = make(map[uint32]streamFlags)
			}
			t.streams[id] = 0
		}
		if flags.Has(http2.FlagDataEndStream) { // the same bit as FlagHeadersEndStream
			t.setStreamFlag(id, requestEnded)
		}
	case http2.FrameRSTStream:
		delete(t.streams, id)
	}
}

// onMemberFrame updates the streams for a frame from the member. t.mu must be held.
func (t *http2Tracker) onMemberFrame(typ http2.FrameType, flags http2.Flags, id uint32) {
	switch typ {
	case http2.FrameSettings:
		if !t.sawMemberSettings {
			t.settingsSentAt = time.Now()
		}
	case http2.FrameHeaders, http2.FrameData:
		t.sawResponse = t.sawResponse || typ == http2.FrameData || flags.Has(http2.FlagDataEndStream)
		if flags.Has(http2.FlagDataEndStream) {
			delete(t.streams, id)
		} else if typ == http2.FrameHeaders {
			t.setStreamFlag(id, responseStarted)
		}
	case http2.FrameRSTStream:
		delete(t.streams, id)
	}
}

// setStreamFlag sets flag on a stream, if that stream is still tracked. t.mu must be held.
func (t *http2Tracker) setStreamFlag(id uint32, flag streamFlags) {
	if flags, ok := t.streams[id]; ok {
		t.streams[id] = flags | flag
	}
}
