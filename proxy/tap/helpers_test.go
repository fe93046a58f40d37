package tap

import (
	"bytes"
	"encoding/binary"
	"testing"

	"go.uber.org/goleak"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// A script builds the HTTP/2 traffic between a client and a member frame by
// frame, so that it can be fed to a tap.
type script struct {
	chunks []chunk // in the order in which they are fed

	// These are indexed by Direction.
	frameBufs [2]bytes.Buffer
	framers   [2]*http2.Framer
	blockBufs [2]bytes.Buffer
	encoders  [2]*hpack.Encoder
}

// A chunk is the input of one call to Tap.Feed.
type chunk struct {
	dir  Direction
	data []byte
}

// newScript returns a script that starts with the client preface and both
// SETTINGS frames.
func newScript() *script {
	sc := new(script)
	for dir := range sc.framers {
		sc.framers[dir] = http2.NewFramer(&sc.frameBufs[dir], nil)
		sc.framers[dir].AllowIllegalWrites = true
		sc.encoders[dir] = hpack.NewEncoder(&sc.blockBufs[dir])
	}
	sc.writeRaw(ClientToServer, []byte(http2.ClientPreface))
	sc.writeFrame(ClientToServer, func(f *http2.Framer) error { return f.WriteSettings() })
	sc.writeFrame(ServerToClient, func(f *http2.Framer) error { return f.WriteSettings() })
	return sc
}

func (sc *script) writeRaw(dir Direction, b []byte) { sc.chunks = append(sc.chunks, chunk{dir, b}) }

func (sc *script) writeFrame(dir Direction, write func(*http2.Framer) error) {
	sc.frameBufs[dir].Reset()
	if err := write(sc.framers[dir]); err != nil {
		panic(err)
	}
	sc.writeRaw(dir, bytes.Clone(sc.frameBufs[dir].Bytes()))
}

// encodeHeaders returns the HPACK encoding of alternating header names and
// values.
func (sc *script) encodeHeaders(dir Direction, namesAndValues ...string) []byte {
	sc.blockBufs[dir].Reset()
	for i := 0; i < len(namesAndValues); i += 2 {
		field := hpack.HeaderField{Name: namesAndValues[i], Value: namesAndValues[i+1]}
		if err := sc.encoders[dir].WriteField(field); err != nil {
			panic(err)
		}
	}
	return bytes.Clone(sc.blockBufs[dir].Bytes())
}

func (sc *script) writeHeaders(dir Direction, id uint32, endStream bool, namesAndValues ...string) {
	block := sc.encodeHeaders(dir, namesAndValues...)
	sc.writeFrame(dir, func(f *http2.Framer) error {
		return f.WriteHeaders(http2.HeadersFrameParam{
			StreamID: id, BlockFragment: block, EndHeaders: true, EndStream: endStream,
		})
	})
}

func (sc *script) writeData(dir Direction, id uint32, endStream bool, b []byte) {
	sc.writeFrame(dir, func(f *http2.Framer) error { return f.WriteData(id, endStream, b) })
}

func (sc *script) resetStream(dir Direction, id uint32) {
	sc.writeFrame(dir, func(f *http2.Framer) error { return f.WriteRSTStream(id, http2.ErrCodeCancel) })
}

// openStream writes the request headers of a gRPC call.
func (sc *script) openStream(id uint32, method string) {
	sc.writeHeaders(ClientToServer, id, false,
		":method", "POST", ":scheme", "http", ":path", method, ":authority", "127.0.0.1:2379",
		"content-type", "application/grpc", "user-agent", "grpc-go/1.85.0", "te", "trailers", "grpc-encoding", "gzip")
}

// sendRequest writes the complete request of a unary gRPC call.
func (sc *script) sendRequest(id uint32, method, message string) {
	sc.openStream(id, method)
	sc.writeData(ClientToServer, id, true, grpcMessage(message))
}

// startResponse writes the response headers of a gRPC call.
func (sc *script) startResponse(id uint32) {
	sc.writeHeaders(ServerToClient, id, false,
		":status", "200", "content-type", "application/grpc", "grpc-encoding", "gzip")
}

func (sc *script) sendTrailers(id uint32, code, message string) {
	namesAndValues := []string{"grpc-status", code}
	if message != "" {
		namesAndValues = append(namesAndValues, "grpc-message", message)
	}
	sc.writeHeaders(ServerToClient, id, true, namesAndValues...)
}

// sendResponse writes a complete gRPC response with status OK.
func (sc *script) sendResponse(id uint32, messages ...string) {
	sc.startResponse(id)
	for _, m := range messages {
		sc.writeData(ServerToClient, id, false, grpcMessage(m))
	}
	sc.sendTrailers(id, "0", "")
}

func (sc *script) feedTo(t *Tap) {
	for _, c := range sc.chunks {
		t.Feed(c.dir, c.data)
	}
}

// grpcMessage returns message with the length prefix of an uncompressed gRPC
// message.
func grpcMessage(message string) []byte { return grpcMessageWithFlag(0, message) }

// grpcMessageWithFlag is like grpcMessage, but sets the compression flag byte.
func grpcMessageWithFlag(flag byte, message string) []byte {
	return append(binary.BigEndian.AppendUint32([]byte{flag}, uint32(len(message))), message...)
}
