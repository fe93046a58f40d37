package tap

import (
	"strings"

	"golang.org/x/net/http2"
)

// violationScenarios contain traffic that violates HTTP/2 or exceeds the tap's
// limits, and must make the tap fail.
var violationScenarios = []scenario{
	{name: "even stream ID from the client", write: func(sc *script) {
		sc.openStream(2, rangeMethod)
	}, wantFailure: ReasonProtocol},
	{name: "DATA on an unopened stream", write: func(sc *script) {
		sc.writeData(ClientToServer, 1, false, nil)
		sc.writeData(ClientToServer, 1, true, nil)
	}, wantFailure: ReasonProtocol},
	{name: "RST_STREAM on an unopened stream", write: func(sc *script) {
		sc.resetStream(ClientToServer, 1)
	}, wantFailure: ReasonProtocol},
	{name: "DATA on stream 0", write: func(sc *script) {
		sc.writeData(ClientToServer, 0, false, grpcMessage("x"))
	}, wantFailure: ReasonProtocol},
	{name: "padding longer than its frame", write: func(sc *script) {
		sc.openStream(1, rangeMethod)
		sc.writeFrame(ClientToServer, func(f *http2.Framer) error {
			return f.WriteRawFrame(http2.FrameData, http2.FlagDataPadded, 1, []byte{5, 1, 2, 3, 4})
		})
	}, wantFailure: ReasonProtocol},
	{name: "frame too short for its pad length", write: func(sc *script) {
		sc.writeFrame(ClientToServer, func(f *http2.Framer) error {
			return f.WriteRawFrame(http2.FrameData, http2.FlagDataPadded, 1, nil)
		})
	}, wantFailure: ReasonProtocol},
	{name: "CONTINUATION without HEADERS", write: func(sc *script) {
		sc.writeFrame(ClientToServer, func(f *http2.Framer) error { return f.WriteContinuation(1, true, nil) })
	}, wantFailure: ReasonProtocol},
	{name: "PING between HEADERS and CONTINUATION", write: func(sc *script) {
		sc.writeFrame(ClientToServer, func(f *http2.Framer) error {
			return f.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: nil})
		})
		sc.writeFrame(ClientToServer, func(f *http2.Framer) error { return f.WritePing(false, [8]byte{}) })
	}, wantFailure: ReasonProtocol},
	{name: "CONTINUATION on another stream", write: func(sc *script) {
		sc.writeFrame(ClientToServer, func(f *http2.Framer) error {
			return f.WriteHeaders(http2.HeadersFrameParam{StreamID: 1})
		})
		sc.writeFrame(ClientToServer, func(f *http2.Framer) error { return f.WriteContinuation(3, false, nil) })
	}, wantFailure: ReasonProtocol},
	{name: "RST_STREAM with the wrong length", write: func(sc *script) {
		sc.writeFrame(ClientToServer, func(f *http2.Framer) error {
			return f.WriteRawFrame(http2.FrameRSTStream, 0, 1, make([]byte, 5))
		})
	}, wantFailure: ReasonProtocol},
	{name: "GOAWAY too short", write: func(sc *script) {
		sc.writeFrame(ServerToClient, func(f *http2.Framer) error {
			return f.WriteRawFrame(http2.FrameGoAway, 0, 0, make([]byte, 7))
		})
	}, wantFailure: ReasonProtocol},
	{name: "PUSH_PROMISE", write: func(sc *script) {
		sc.sendRequest(1, rangeMethod, "a")
		sc.writeFrame(ServerToClient, func(f *http2.Framer) error {
			return f.WritePushPromise(http2.PushPromiseParam{StreamID: 1, PromiseID: 2})
		})
	}, wantFailure: ReasonProtocol},
	{name: "invalid HPACK data", write: func(sc *script) {
		sc.writeFrame(ClientToServer, func(f *http2.Framer) error {
			return f.WriteHeaders(http2.HeadersFrameParam{StreamID: 1,
				BlockFragment: []byte{0xff, 0xff}, EndHeaders: true})
		})
	}, wantFailure: ReasonHPACK},
	{name: "encoded header block too large", write: func(sc *script) {
		sc.writeHeaders(ClientToServer, 1, false, ":path", rangeMethod,
			"a", strings.Repeat("é", maxHeaderBlockSize/2-8),
			"b", strings.Repeat("é", maxHeaderBlockSize/2))
	}, wantFailure: ReasonMemory},
	{name: "HTTP/1.1 response", write: func(sc *script) {
		sc.chunks = sc.chunks[:2] // drop the member's SETTINGS
		sc.writeRaw(ServerToClient, []byte("HTTP/1.1 400 Bad Request\r\n\r\n"))
	}, wantFailure: ReasonNotHTTP2},
}
