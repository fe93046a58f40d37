package tap

import (
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/net/http2"
)

// A scenario is the traffic on one connection and the tap's expected output for
// it.
type scenario struct {
	name        string
	write       func(sc *script)
	want        []string      // the expected recordingInspector.summary, unless the tap fails
	wantFailure FailureReason // empty if the tap must not fail
}

var scenarios = []scenario{
	{name: "unary call", write: func(sc *script) {
		sc.sendRequest(1, rangeMethod, "key")
		sc.sendResponse(1, "value")
	}, want: []string{rangeMethod + ` ["key"] → ["value"] code=0`}},

	{name: "interleaved calls", write: func(sc *script) {
		sc.sendRequest(1, rangeMethod, "a")
		sc.sendRequest(3, rangeMethod, "b")
		sc.startResponse(3)
		sc.startResponse(1)
		sc.writeData(ServerToClient, 3, false, grpcMessage("B"))
		sc.writeData(ServerToClient, 1, false, grpcMessage("A"))
		sc.sendTrailers(1, "0", "")
		sc.sendTrailers(3, "0", "")
	}, want: []string{rangeMethod + ` ["a"] → ["A"] code=0`, rangeMethod + ` ["b"] → ["B"] code=0`}},

	{name: "empty request and response", write: func(sc *script) {
		sc.sendRequest(1, rangeMethod, "")
		sc.sendResponse(1, "")
	}, want: []string{rangeMethod + ` [""] → [""] code=0`}},

	{name: "trailers-only error response", write: func(sc *script) {
		sc.sendRequest(1, rangeMethod, "key")
		sc.writeHeaders(ServerToClient, 1, true, ":status", "200", "content-type", "application/grpc",
			"grpc-status", "11", "grpc-message", "etcdserver: mvcc: 100%25 %C3%BC, %zz")
	}, want: []string{rangeMethod + ` ["key"] → [] code=11`}},

	{name: "error status after a partial response", write: func(sc *script) {
		sc.sendRequest(1, rangeMethod, "key")
		sc.startResponse(1)
		sc.writeData(ServerToClient, 1, false, append(grpcMessage("one"), grpcMessage("two")[:6]...))
		sc.sendTrailers(1, "14", "gone")
	}, want: []string{rangeMethod + ` ["key"] → ["one"] code=14 interrupted`}},

	{name: "OK status in the middle of a message", write: func(sc *script) {
		sc.sendRequest(1, rangeMethod, "key")
		sc.startResponse(1)
		sc.writeData(ServerToClient, 1, false, grpcMessage("one")[:6])
		sc.sendTrailers(1, "0", "")
	}, want: []string{rangeMethod + ` ["key"] → [] code=0 interrupted`}},

	{name: "server stream with messages and prefixes split across DATA frames",
		write: func(sc *script) {
			sc.sendRequest(1, rangeMethod, "key")
			sc.startResponse(1)
			sc.writeData(ServerToClient, 1, false,
				append(append(grpcMessage("one"), grpcMessage("")...), grpcMessage("three")[:3]...))
			sc.writeData(ServerToClient, 1, false, nil)
			sc.writeData(ServerToClient, 1, false, grpcMessage("three")[3:7])
			sc.writeData(ServerToClient, 1, false, grpcMessage("three")[7:])
			sc.sendTrailers(1, "0", "")
		}, want: []string{rangeMethod + ` ["key"] → ["one" "" "three"] code=0`}},

	{name: "compressed messages are skipped", write: func(sc *script) {
		sc.openStream(1, rangeMethod)
		sc.writeData(ClientToServer, 1, true, grpcMessageWithFlag(1, "key"))
		sc.sendResponse(1, "value")
		sc.sendRequest(3, rangeMethod, "key")
		sc.startResponse(3)
		sc.writeData(ServerToClient, 3, false, grpcMessageWithFlag(1, "value"))
		sc.sendTrailers(3, "0", "")
		sc.sendRequest(5, rangeMethod, "key")
		sc.sendResponse(5, "value")
	}, want: []string{
		rangeMethod + ` [] → [] code=-1 interrupted`,
		rangeMethod + ` ["key"] → [] code=-1 interrupted`,
		rangeMethod + ` ["key"] → ["value"] code=0`,
	}},

	{name: "not a gRPC message", write: func(sc *script) {
		sc.openStream(1, rangeMethod)
		sc.writeData(ClientToServer, 1, true, []byte("{\"key\": \"a\"}"))
		sc.sendResponse(1, "value")
	}, want: []string{rangeMethod + ` [] → [] code=-1 interrupted`}},

	{name: "client resets the stream", write: func(sc *script) {
		sc.sendRequest(1, rangeMethod, "key")
		sc.startResponse(1)
		sc.writeData(ServerToClient, 1, false, append(grpcMessage("one"), grpcMessage("two")[:6]...))
		sc.resetStream(ClientToServer, 1)
		sc.writeData(ServerToClient, 1, false, grpcMessage("two")[6:]) // already in transit at the reset
		sc.sendTrailers(1, "0", "")
	}, want: []string{rangeMethod + ` ["key"] → ["one"] code=1 interrupted`}},

	{name: "member resets the stream", write: func(sc *script) {
		sc.sendRequest(1, rangeMethod, "key")
		sc.resetStream(ServerToClient, 1)
	}, want: []string{rangeMethod + ` ["key"] → [] code=1`}},

	{name: "client resets the stream in the middle of its request", write: func(sc *script) {
		sc.openStream(1, rangeMethod)
		sc.writeData(ClientToServer, 1, false, grpcMessage("key")[:6])
		sc.resetStream(ClientToServer, 1)
	}, want: []string{rangeMethod + ` [] → [] code=1 interrupted`}},

	{name: "request without a message", write: func(sc *script) {
		sc.openStream(1, rangeMethod)
		sc.writeData(ClientToServer, 1, true, nil)
		sc.sendResponse(1, "value")
	}, want: []string{rangeMethod + ` [] → ["value"] code=0`}},

	{name: "GOAWAY aborts streams above the last stream ID", write: func(sc *script) {
		sc.sendRequest(1, rangeMethod, "a")
		sc.sendRequest(3, rangeMethod, "b")
		sc.writeFrame(ServerToClient, func(f *http2.Framer) error {
			return f.WriteGoAway(1<<31-1, http2.ErrCodeNo, nil)
		})
		sc.writeFrame(ServerToClient, func(f *http2.Framer) error {
			return f.WriteGoAway(1, http2.ErrCodeNo, []byte("bye"))
		})
		sc.sendRequest(5, rangeMethod, "c")
		sc.sendResponse(1, "A")
	}, want: []string{
		rangeMethod + ` ["a"] → ["A"] code=0`,
		rangeMethod + ` ["b"] → [] code=1`,
	}},

	{name: "informational headers, unknown frames, padding, priority, continuation", write: func(sc *script) {
		block := sc.encodeHeaders(ClientToServer, ":path", rangeMethod, ":method", "POST")
		sc.writeFrame(ClientToServer, func(f *http2.Framer) error {
			return f.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: block[:2], PadLength: 9,
				Priority: http2.PriorityParam{StreamDep: 3, Weight: 4}})
		})
		sc.writeFrame(ClientToServer, func(f *http2.Framer) error { return f.WriteContinuation(1, false, nil) })
		sc.writeFrame(ClientToServer, func(f *http2.Framer) error { return f.WriteContinuation(1, true, block[2:]) })
		sc.writeFrame(ClientToServer, func(f *http2.Framer) error {
			return f.WriteDataPadded(1, false, grpcMessage("key")[:4], make([]byte, 255))
		})
		sc.writeFrame(ClientToServer, func(f *http2.Framer) error {
			return f.WriteRawFrame(99, 255, 1, []byte("unknown"))
		})
		sc.writeFrame(ClientToServer, func(f *http2.Framer) error { return f.WritePing(false, [8]byte{1}) })
		sc.writeFrame(ClientToServer, func(f *http2.Framer) error { return f.WriteWindowUpdate(0, 99) })
		sc.writeFrame(ClientToServer, func(f *http2.Framer) error {
			return f.WritePriority(1, http2.PriorityParam{StreamDep: 3})
		})
		sc.writeFrame(ClientToServer, func(f *http2.Framer) error {
			return f.WriteDataPadded(1, true, grpcMessage("key")[4:], make([]byte, 1))
		})
		sc.sendResponse(1, "value")
	}, want: []string{rangeMethod + ` ["key"] → ["value"] code=0`}},

	{name: "padded HEADERS without priority, priority without padding", write: func(sc *script) {
		for i, priority := range []http2.PriorityParam{{}, {StreamDep: 1 << 20, Weight: 200}} {
			id := uint32(2*i + 1)
			block := sc.encodeHeaders(ClientToServer, ":path", rangeMethod)
			sc.writeFrame(ClientToServer, func(f *http2.Framer) error {
				return f.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: block,
					EndHeaders: true, Priority: priority,
					PadLength: uint8(30 * (1 - i))})
			})
			sc.writeData(ClientToServer, id, true, grpcMessage("key"))
			sc.sendResponse(id, "value")
		}
	}, want: []string{rangeMethod + ` ["key"] → ["value"] code=0`, rangeMethod + ` ["key"] → ["value"] code=0`}},

	{name: "member HPACK table of 64 KiB", write: func(sc *script) {
		sc.encoders[ServerToClient].SetMaxDynamicTableSizeLimit(1 << 16)
		sc.encoders[ServerToClient].SetMaxDynamicTableSize(1 << 16)
		for i := range uint32(3) {
			sc.sendRequest(2*i+1, rangeMethod, "key")
			// The second and third responses refer to the dynamic table.
			sc.writeHeaders(ServerToClient, 2*i+1, false, ":status", "200", "token", strings.Repeat("t", 8000))
		}
	}, want: []string{
		rangeMethod + ` ["key"] → [] open`,
		rangeMethod + ` ["key"] → [] open`,
		rangeMethod + ` ["key"] → [] open`,
	}},

	{name: "client HPACK table exceeds the limit", write: func(sc *script) {
		sc.encoders[ClientToServer].SetMaxDynamicTableSizeLimit(4097)
		sc.encoders[ClientToServer].SetMaxDynamicTableSize(4097)
		sc.sendRequest(1, rangeMethod, "key")
	}, wantFailure: ReasonHPACK},

	{name: "member HPACK table exceeds the limit", write: func(sc *script) {
		sc.encoders[ServerToClient].SetMaxDynamicTableSizeLimit(1 << 17)
		sc.encoders[ServerToClient].SetMaxDynamicTableSize(1 << 17)
		sc.sendRequest(1, rangeMethod, "key")
		sc.sendResponse(1, "value")
	}, wantFailure: ReasonHPACK},

	{name: "error status before the request is complete", write: func(sc *script) {
		sc.openStream(1, rangeMethod)
		sc.writeData(ClientToServer, 1, false, grpcMessage("key")[:7])
		sc.sendTrailers(1, "8", "")
		sc.writeData(ClientToServer, 1, true, grpcMessage("key")[7:])
	}, want: []string{rangeMethod + ` [] → [] code=8 interrupted`}},

	{name: "response message before the request is complete", write: func(sc *script) {
		sc.openStream(1, rangeMethod)
		sc.writeData(ClientToServer, 1, false, grpcMessage("key")[:7])
		sc.sendResponse(1, "value")
		sc.writeData(ClientToServer, 1, true, grpcMessage("key")[7:])
	}, want: []string{rangeMethod + ` [] → ["value"] code=0 interrupted`}},

	{name: "response headers on an unopened stream", write: func(sc *script) {
		sc.sendRequest(1, rangeMethod, "a")
		sc.startResponse(3)
	}, wantFailure: ReasonProtocol},

	{name: "member resets an unopened stream", write: func(sc *script) {
		sc.resetStream(ServerToClient, 1)
	}, wantFailure: ReasonProtocol},

	{name: "response DATA on an unopened stream", write: func(sc *script) {
		sc.writeData(ServerToClient, 1, false, grpcMessage("A"))
	}, wantFailure: ReasonProtocol},

	{name: "response on a server-initiated stream", write: func(sc *script) {
		sc.startResponse(2)
	}, wantFailure: ReasonProtocol},

	{name: "response from a server that is not gRPC", write: func(sc *script) {
		sc.sendRequest(1, rangeMethod, "a")
		sc.writeHeaders(ServerToClient, 1, false, ":status", "502", "content-type", "text/html")
		sc.writeData(ServerToClient, 1, true, []byte("<html>"))
	}, want: []string{rangeMethod + ` ["a"] → [] code=-1 interrupted`}},

	{name: "mix of open, half-closed and reset streams", write: func(sc *script) {
		sc.sendRequest(1, rangeMethod, "a")
		sc.openStream(3, rangeMethod) // a watch whose response has started
		sc.writeData(ClientToServer, 3, false, grpcMessage("w"))
		sc.startResponse(3)
		sc.openStream(5, rangeMethod) // a watch without a response yet
		sc.writeData(ClientToServer, 5, false, grpcMessage("w"))
		sc.openStream(7, rangeMethod) // a client stream, half-closed by an empty DATA frame
		sc.writeData(ClientToServer, 7, false, grpcMessage("x"))
		sc.writeData(ClientToServer, 7, true, nil)
		sc.openStream(9, rangeMethod) // a partial request
		sc.writeData(ClientToServer, 9, false, grpcMessage("half")[:6])
		sc.sendRequest(11, rangeMethod, "c")
		sc.resetStream(ClientToServer, 11)
		sc.openStream(13, rangeMethod) // reset before the request message
		sc.resetStream(ClientToServer, 13)
		sc.openStream(15, rangeMethod) // response before the request message
		sc.sendResponse(15, "no")
	}, want: []string{
		rangeMethod + ` ["a"] → [] open`,
		rangeMethod + ` ["w"] → [] open`,
		rangeMethod + ` ["w"] → [] open`,
		rangeMethod + ` ["x"] → [] open`,
		rangeMethod + ` [] → [] open`,
		rangeMethod + ` ["c"] → [] code=1`,
		rangeMethod + ` [] → [] code=1`,
		rangeMethod + ` [] → ["no"] code=0`,
	}},

	{name: "frames on streams that have already ended", write: func(sc *script) {
		sc.sendRequest(1, rangeMethod, "a")
		sc.sendResponse(1, "A")
		sc.writeData(ClientToServer, 1, true, grpcMessage("late"))
		sc.writeData(ServerToClient, 1, true, grpcMessage("late"))
		sc.writeHeaders(ClientToServer, 1, true, "new-in-the-table", "x")
		sc.writeHeaders(ServerToClient, 1, true, "new-in-the-table", "x")
		sc.resetStream(ClientToServer, 1)
		sc.resetStream(ServerToClient, 1)
		sc.writeHeaders(ClientToServer, 3, false, ":path", rangeMethod, "new-in-the-table", "x")
		sc.writeData(ClientToServer, 3, true, grpcMessage("b"))
		sc.sendResponse(3, "B")
	}, want: []string{rangeMethod + ` ["a"] → ["A"] code=0`, rangeMethod + ` ["b"] → ["B"] code=0`}},
}

func TestTap_Scenarios(t *testing.T) {
	for _, s := range slices.Concat(scenarios, violationScenarios) {
		t.Run(s.name, func(t *testing.T) {
			sc := newScript()
			s.write(sc)
			for name, chunks := range map[string][]chunk{
				"frame by frame": sc.chunks,
				"byte by byte":   rechunk(sc.chunks, func() int { return 1 }),
			} {
				inspector := new(recordingInspector)
				tap := inspector.newTap()
				for _, c := range chunks {
					tap.Feed(c.dir, c.data)
				}

				if diff := cmp.Diff(s.want, inspector.summary()); diff != "" && s.wantFailure == "" {
					t.Errorf("%s: observed (-want +got):\n%s", name, diff)
				}
				if reason, failed := tap.Failed(); reason != s.wantFailure || failed != (s.wantFailure != "") {
					t.Errorf("%s: Failed() = %q, %v, want reason %q", name, reason, failed, s.wantFailure)
				}
				tap.Close()
			}
		})
	}
}

// rechunk splits chunks into smaller ones, calling nextSize for the maximum
// size of each.
func rechunk(chunks []chunk, nextSize func() int) (split []chunk) {
	for _, c := range chunks {
		for b := c.data; len(b) > 0; {
			n := min(nextSize(), len(b))
			split = append(split, chunk{c.dir, b[:n]})
			b = b[n:]
		}
	}
	return split
}
