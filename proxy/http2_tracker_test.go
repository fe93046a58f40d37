package proxy

import (
	"bytes"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"

	"github.com/etcd-parallax/parallax/proxy/tap"
)

// encodeFrame returns the bytes that write produces.
func encodeFrame(t testing.TB, write func(*http2.Framer) error) []byte {
	t.Helper()
	var b bytes.Buffer
	f := http2.NewFramer(&b, nil)
	f.AllowIllegalWrites = true
	require.NoError(t, write(f))
	return b.Bytes()
}

func writeSettings(f *http2.Framer) error {
	return f.WriteSettings(http2.Setting{ID: http2.SettingMaxFrameSize, Val: 1 << 14})
}

func writeSettingsAck(f *http2.Framer) error { return f.WriteSettingsAck() }
func writePing(f *http2.Framer) error        { return f.WritePing(false, [8]byte{1}) }
func writeData(f *http2.Framer) error        { return f.WriteData(1, false, make([]byte, 300)) }
func writeGoAway(f *http2.Framer) error      { return f.WriteGoAway(7, http2.ErrCodeNo, nil) }

func headersWriter(endHeaders bool) func(*http2.Framer) error {
	return func(f *http2.Framer) error {
		return f.WriteHeaders(http2.HeadersFrameParam{
			StreamID: 1, BlockFragment: []byte("abc"), EndHeaders: endHeaders,
		})
	}
}

func continuationWriter(endHeaders bool) func(*http2.Framer) error {
	return func(f *http2.Framer) error { return f.WriteContinuation(1, endHeaders, []byte("def")) }
}

func rawFrameWriter(s string) func(*http2.Framer) error {
	return func(f *http2.Framer) error { return f.WriteRawFrame(http2.FrameType(s[0]), 0, 0, []byte(s)) }
}

// Each case is a sequence of member frames, and states for each whether a
// GOAWAY may be inserted after it.
func TestHTTP2Tracker_CanInsertGoAway(t *testing.T) {
	type step struct {
		write     func(*http2.Framer) error
		canInsert bool
	}
	for name, steps := range map[string][]step{
		"normal connection": {
			{writeSettings, true}, {writeSettingsAck, true}, {headersWriter(true), true},
			{writeData, true}, {writePing, true},
		},
		"header block in several frames": {
			{writeSettings, true}, {headersWriter(false), false},
			{continuationWriter(false), false}, {continuationWriter(true), true},
		},
		"member sends its own GOAWAY": {
			{writeSettings, true}, {writeGoAway, false}, {writeData, false}, {writeSettings, false},
		},
		"first frame is a SETTINGS ACK": {{writeSettingsAck, false}, {writeSettings, false}},
		"first frame is DATA":           {{writeData, false}, {writeSettings, false}},
		"unknown frame type":            {{writeSettings, true}, {rawFrameWriter("\xffgrease"), true}},
		"PING inside a header block": {
			{writeSettings, true}, {headersWriter(false), false}, {writePing, false}, {continuationWriter(true), false},
		},
		"CONTINUATION without HEADERS": {
			{writeSettings, true}, {continuationWriter(true), false}, {writeSettings, false},
		},
		"HEADERS inside a header block": {
			{writeSettings, true}, {headersWriter(false), false}, {headersWriter(true), false},
		},
		"no frames": {{func(*http2.Framer) error { return nil }, false}},
	} {
		t.Run(name, func(t *testing.T) {
			var tracker http2Tracker
			for i, s := range steps {
				b := encodeFrame(t, s.write)
				for j := range b { // a GOAWAY must never be allowed inside a frame
					if j > 0 && tracker.canInsertGoAway() {
						t.Fatalf("step %d: a GOAWAY is allowed after %d of the frame's %d bytes", i, j, len(b))
					}
					tracker.feed(tap.ServerToClient, b[j:j+1])
				}
				if tracker.canInsertGoAway() != s.canInsert {
					t.Fatalf("step %d: canInsertGoAway() = %v, want %v", i, tracker.canInsertGoAway(), s.canInsert)
				}
			}
		})
	}

	// A GOAWAY is never inserted into another protocol.
	for _, text := range []string{"HTTP/1.1 200 OK\r\n\r\n", "\x16\x03\x01\x02\x00\x01\x00\x01\xfc",
		"SSH-2.0-OpenSSH"} {
		var tracker http2Tracker
		tracker.feed(tap.ServerToClient, []byte(text))
		if tracker.canInsertGoAway() || !tracker.goAwayForbidden {
			t.Errorf("after %q: canInsertGoAway() = %v, goAwayForbidden = %v",
				text, tracker.canInsertGoAway(), tracker.goAwayForbidden)
		}
	}
}

// Each case is a sequence of frames in both directions, and states whether the
// connection is idle afterwards.
func TestHTTP2Tracker_IsIdle(t *testing.T) {
	type step struct {
		dir   tap.Direction
		write func(*http2.Framer) error
	}
	headers := func(id uint32, endStream bool) func(*http2.Framer) error {
		return func(f *http2.Framer) error {
			return f.WriteHeaders(http2.HeadersFrameParam{
				StreamID: id, BlockFragment: []byte("abc"), EndHeaders: true, EndStream: endStream,
			})
		}
	}
	body := func(id uint32, endStream bool) func(*http2.Framer) error {
		return func(f *http2.Framer) error { return f.WriteData(id, endStream, []byte("data")) }
	}
	reset := func(id uint32) func(*http2.Framer) error {
		return func(f *http2.Framer) error { return f.WriteRSTStream(id, http2.ErrCodeCancel) }
	}
	client, member := tap.ClientToServer, tap.ServerToClient
	for name, tc := range map[string]struct {
		steps    []step
		wantIdle bool
	}{
		"no requests": {nil, true},
		"complete request": {[]step{
			{client, headers(1, false)}, {client, body(1, true)},
		}, false},
		"partial request":         {[]step{{client, headers(1, false)}}, false},
		"partial request headers": {[]step{{client, headersWriter(false)}}, false},
		"partial response": {[]step{
			{client, headers(1, true)}, {member, headers(1, false)}, {member, body(1, false)},
		}, false},
		"complete response": {[]step{
			{client, headers(1, true)},
			{member, headers(1, false)},
			{member, body(1, false)},
			{member, headers(1, true)},
		}, true},
		"response before the end of the request": {[]step{
			{client, headers(1, false)}, {member, headers(1, true)}, {client, body(1, true)},
		}, true},
		"request with trailers": {[]step{
			{client, headers(1, false)}, {client, headers(1, true)}, {member, headers(1, true)},
		}, true},
		"one of two responses": {[]step{
			{client, headers(1, true)}, {client, headers(3, true)}, {member, headers(3, true)},
		}, false},
		"reset by the client": {[]step{
			{client, headers(1, true)}, {client, reset(1)},
		}, true},
		"reset by the member": {[]step{
			{client, headers(1, true)}, {member, reset(1)},
		}, true},
		"established watch": {[]step{
			{client, headers(1, false)},
			{client, body(1, false)},
			{member, headers(1, false)},
			{member, body(1, false)},
		}, true},
		"watch without a response": {[]step{
			{client, headers(1, false)}, {client, body(1, false)},
		}, false},
		"watch half-closed by the client": {[]step{
			{client, headers(1, false)}, {member, headers(1, false)}, {client, body(1, true)},
		}, false},
		"request pending after the member's GOAWAY": {[]step{
			{client, headers(1, true)}, {member, writeGoAway}, {member, writePing},
		}, false},
		"response after the member's GOAWAY": {[]step{
			{client, headers(1, true)}, {member, writeGoAway}, {member, headers(1, true)},
		}, true},
		"reserved bit in the stream ID": {[]step{
			{client, func(f *http2.Framer) error {
				f.AllowIllegalWrites = true
				return headers(1<<31|1, true)(f)
			}},
			{member, headers(1, true)},
		}, true},
		"invalid HTTP/2 counts as idle": {[]step{
			{client, headers(1, true)}, {member, continuationWriter(true)},
		}, true},
	} {
		t.Run(name, func(t *testing.T) {
			var tracker http2Tracker
			tracker.feed(member, encodeFrame(t, writeSettings))
			for i, s := range tc.steps {
				b := encodeFrame(t, s.write)
				for j := range b {
					tracker.feed(s.dir, b[j:j+1])
					if j < len(b)-1 && tracker.isIdle() && !tracker.scanners[s.dir].invalid {
						t.Fatalf("step %d: idle in the middle of a frame", i)
					}
				}
			}
			if tracker.isIdle() != tc.wantIdle {
				t.Errorf("isIdle() = %v, want the opposite", tracker.isIdle())
			}
		})
	}
}

// FuzzGoAway inserts a GOAWAY into arbitrary member output, at an arbitrary
// time and with arbitrary chunk boundaries. It checks that no other bytes
// change, and that the golang.org/x/net framer, which enforces frame ordering,
// reads the same frames as it does without the GOAWAY.
func FuzzGoAway(f *testing.F) {
	addSeed := func(writers ...func(*http2.Framer) error) {
		var b []byte
		for _, write := range writers {
			b = append(b, encodeFrame(f, write)...)
		}
		for seed := range uint64(4) {
			f.Add(b, uint16(seed*17), seed)
		}
	}
	addSeed(writeSettings, writeSettingsAck, headersWriter(true), writeData, writePing, writeData)
	addSeed(writeSettings, headersWriter(false), continuationWriter(false), continuationWriter(true), writeData)
	addSeed(writeSettings, writeGoAway, writeData)
	addSeed(writeData, writeSettings)
	f.Add([]byte("HTTP/1.1 200 OK\r\n\r\n"), uint16(3), uint64(1))
	f.Fuzz(func(t *testing.T, in []byte, drainAfter uint16, seed uint64) {
		var tracker http2Tracker
		var out []byte
		goAwayOffset := -1
		rng := rand.New(rand.NewPCG(seed, 1))
		for b, fed := in, 0; len(b) > 0; {
			n := 1 + rng.IntN(len(b))
			chunk := b[:n]
			b = b[n:]
			if goAwayOffset < 0 && fed >= int(drainAfter) {
				if offset, ok := tracker.findGoAwayOffset(chunk); ok {
					out = append(out, chunk[:offset]...)
					goAwayOffset = len(out)
					out = append(out, goAwayFrame...)
					chunk = chunk[offset:]
				} else {
					out = append(out, chunk...)
					chunk = nil
				}
			}
			fed += n
			tracker.feed(tap.ServerToClient, chunk)
			out = append(out, chunk...)
		}

		if goAwayOffset < 0 {
			if !bytes.Equal(in, out) {
				t.Fatal("the output differs from the input although no GOAWAY was inserted")
			}
			return
		}
		if !bytes.Equal(in, append(bytes.Clone(out[:goAwayOffset]), out[goAwayOffset+len(goAwayFrame):]...)) {
			t.Fatal("the output differs from the input by more than the GOAWAY")
		}
		if without, with := describeFrames(in, false), describeFrames(out, true); without != with {
			t.Fatalf("with the GOAWAY the client reads\n%s\nbut without it\n%s", with, without)
		}
	})
}

// describeFrames returns the headers of the frames in b, one per line, followed
// by the error that ended reading. If skipGoAway is set, it omits the first
// GOAWAY that could have come from the proxy.
func describeFrames(b []byte, skipGoAway bool) (description string) {
	f := http2.NewFramer(nil, bytes.NewReader(b))
	f.SetMaxReadFrameSize(1 << 16) // the framer allocates as much as a frame header declares
	for {
		frame, err := f.ReadFrame()
		if err != nil {
			return description + err.Error()
		}
		if g, ok := frame.(*http2.GoAwayFrame); ok && skipGoAway && g.LastStreamID == 1<<31-1 {
			skipGoAway = false
			continue
		}
		description += frame.Header().String() + "\n"
	}
}
