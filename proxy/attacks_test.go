package proxy

import (
	"bytes"
	"compress/gzip"
	"encoding/binary"
	"math/rand/v2"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/pkg/inspect"
	"github.com/etcd-parallax/parallax/proxy/rawconn"
	"github.com/etcd-parallax/parallax/proxy/tap"
)

// A frameBuilder writes raw HTTP/2 frames to a buffer, including invalid ones.
type frameBuilder struct {
	out   bytes.Buffer
	block bytes.Buffer
	*http2.Framer
	hpack *hpack.Encoder
}

// newClientFrames returns a frameBuilder that starts with the client preface
// and an empty SETTINGS frame.
func newClientFrames() *frameBuilder {
	f := new(frameBuilder)
	f.Framer = http2.NewFramer(&f.out, nil)
	f.AllowIllegalWrites = true
	f.hpack = hpack.NewEncoder(&f.block)
	f.out.WriteString(http2.ClientPreface)
	f.out.Write(emptySettingsFrame)
	return f
}

func (f *frameBuilder) bytes() []byte { return f.out.Bytes() }

// must panics if err is not nil. Writing a frame to a buffer fails only if its
// arguments are invalid.
func must(err error) {
	if err != nil {
		panic(err)
	}
}

// encodeHeaders returns the HPACK encoding of alternating header names and
// values.
func (f *frameBuilder) encodeHeaders(namesAndValues ...string) []byte {
	f.block.Reset()
	for i := 0; i < len(namesAndValues); i += 2 {
		must(f.hpack.WriteField(hpack.HeaderField{Name: namesAndValues[i], Value: namesAndValues[i+1]}))
	}
	return bytes.Clone(f.block.Bytes())
}

// writeHeaderBlock writes block as a HEADERS frame and as many CONTINUATION
// frames as necessary.
func (f *frameBuilder) writeHeaderBlock(id uint32, endStream bool, block []byte) *frameBuilder {
	const maxFragmentSize = 16 << 10
	n := min(len(block), maxFragmentSize)
	must(f.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: block[:n],
		EndHeaders: n == len(block), EndStream: endStream}))
	for block = block[n:]; len(block) > 0; block = block[n:] {
		n = min(len(block), maxFragmentSize)
		must(f.WriteContinuation(id, n == len(block), block[:n]))
	}
	return f
}

// openStream writes the request headers of a gRPC call.
func (f *frameBuilder) openStream(id uint32, method string) *frameBuilder {
	return f.writeHeaderBlock(id, false, f.encodeHeaders(
		":method", "POST", ":scheme", "http", ":path", method, ":authority", "member",
		"content-type", "application/grpc", "te", "trailers"))
}

// An attack is the frames that a malicious client sends after its preface, and
// their expected effect on the tap.
type attack struct {
	name           string
	write          func(f *frameBuilder)
	wantTapFailure tap.FailureReason // empty if the tap must not fail
}

const rangeMethod = "/etcdserverpb.KV/Range"

var attacks = []attack{
	{"SETTINGS", func(f *frameBuilder) {
		for i := range uint32(20_000) {
			must(f.WriteSettings(http2.Setting{ID: http2.SettingHeaderTableSize, Val: i},
				http2.Setting{ID: http2.SettingInitialWindowSize, Val: i}))
		}
	}, ""},
	{"unsolicited SETTINGS ACKs", func(f *frameBuilder) {
		for range 50_000 {
			must(f.WriteSettingsAck())
		}
	}, ""},
	{"PING", func(f *frameBuilder) {
		for range 30_000 {
			must(f.WritePing(false, [8]byte{}))
		}
	}, ""},
	{"endless CONTINUATION", func(f *frameBuilder) {
		must(f.WriteHeaders(http2.HeadersFrameParam{StreamID: 1}))
		for range 1000 {
			must(f.WriteContinuation(1, false, bytes.Repeat([]byte("\x00\x01a\x01b"), 200)))
		}
	}, tap.ReasonMemory},
	{"endless empty CONTINUATION", func(f *frameBuilder) {
		must(f.WriteHeaders(http2.HeadersFrameParam{StreamID: 1}))
		for range 50_000 {
			must(f.WriteContinuation(1, false, nil))
		}
	}, ""},
	{"rapid reset", func(f *frameBuilder) {
		for i := range uint32(10_000) {
			f.openStream(2*i+1, rangeMethod)
			must(f.WriteRSTStream(2*i+1, http2.ErrCodeCancel))
		}
	}, ""},
	{"many open streams", func(f *frameBuilder) {
		for i := range uint32(10_000) {
			f.openStream(2*i+1, rangeMethod)
		}
	}, ""},
	{"too many open streams", func(f *frameBuilder) {
		for i := range uint32(40_000) {
			f.openStream(2*i+1, rangeMethod)
		}
	}, tap.ReasonMemory},
	{"requests that get no response", func(f *frameBuilder) {
		for i := range uint32(3000) {
			f.openStream(2*i+1, rangeMethod)
			must(f.WriteData(2*i+1, true, grpcMessage(make([]byte, 500))))
		}
	}, ""},
	{"HPACK table churn", func(f *frameBuilder) {
		// Empty names and values make the smallest table entries, which maximizes
		// the number of evictions.
		for i := range uint32(10) {
			f.writeHeaderBlock(2*i+1, true, bytes.Repeat([]byte("\x40\x00\x00"), 2500))
		}
	}, ""},
	{"HPACK table churn at 64 KiB", func(f *frameBuilder) {
		// Resize the table to 64 KiB, which no member allows.
		f.writeHeaderBlock(1, true, []byte("\x3f\xe1\xff\x03"))
		for i := range uint32(10) {
			f.writeHeaderBlock(2*i+3, true, bytes.Repeat([]byte("\x40\x00\x00"), 2500))
		}
	}, tap.ReasonHPACK},
	{"HPACK bomb", func(f *frameBuilder) {
		// Insert a 4 KiB table entry, and then refer to it 8,000 times per block.
		f.writeHeaderBlock(1, true, append([]byte("\x40\x01a\x7f\xa1\x1e"), make([]byte, 4000)...))
		for i := range uint32(10) {
			f.writeHeaderBlock(2*i+3, true, bytes.Repeat([]byte("\xbe"), 8000))
		}
	}, ""},
	{"header names of 8,000 bytes", func(f *frameBuilder) {
		for i := range uint32(20) {
			f.writeHeaderBlock(2*i+1, true, f.encodeHeaders(strings.Repeat("~", 8000), "v"))
		}
	}, ""},
	{"method name of 1 MiB", func(f *frameBuilder) {
		f.openStream(1, "/"+strings.Repeat("~", 1<<20))
	}, tap.ReasonMemory},
	{"endless HPACK integer", func(f *frameBuilder) { f.writeHeaderBlock(1, true, bytes.Repeat([]byte("\xff"), 1000)) },
		tap.ReasonHPACK},
	{"invalid Huffman code", func(f *frameBuilder) {
		f.writeHeaderBlock(1, true, []byte("\x00\x01a\x84\xff\xff\xff\xff"))
	},
		tap.ReasonHPACK},
	{"WINDOW_UPDATE", func(f *frameBuilder) {
		for range 50_000 {
			must(f.WriteWindowUpdate(0, 1))
		}
	}, ""},
	{"WINDOW_UPDATE overflow", func(f *frameBuilder) {
		for range 1000 {
			must(f.WriteWindowUpdate(0, 1<<31-1))
		}
	}, ""},
	{"empty DATA", func(f *frameBuilder) {
		f.openStream(1, rangeMethod)
		for range 100_000 {
			must(f.WriteData(1, false, nil))
		}
	}, ""},
	{"DATA of one byte", func(f *frameBuilder) {
		f.openStream(1, rangeMethod)
		for _, b := range grpcMessage(make([]byte, 30_000)) {
			must(f.WriteData(1, false, []byte{b}))
		}
	}, ""},
	{"padding", func(f *frameBuilder) {
		f.openStream(1, rangeMethod)
		for range 5000 {
			must(f.WriteDataPadded(1, false, nil, make([]byte, 255)))
		}
	}, ""},
	{"padding longer than its frame", func(f *frameBuilder) {
		f.openStream(1, rangeMethod)
		must(f.WriteRawFrame(http2.FrameData, http2.FlagDataPadded, 1, []byte{200, 0}))
	}, tap.ReasonProtocol},
	{"PRIORITY", func(f *frameBuilder) {
		for i := range uint32(50_000) {
			must(f.WritePriority(2*i+1, http2.PriorityParam{StreamDep: 2*i + 3, Weight: 1}))
		}
	}, ""},
	{"frames of unknown types", func(f *frameBuilder) {
		for i := range 20_000 {
			must(f.WriteRawFrame(http2.FrameType(0x10+i%200), http2.Flags(i), uint32(i), make([]byte, i%50)))
		}
	}, ""},
	{"a frame of 16 MiB", func(f *frameBuilder) {
		must(f.WriteRawFrame(http2.FrameType(0x20), 0, 0, make([]byte, 1<<24-1)))
	}, ""},
	{"DATA on an unopened stream", func(f *frameBuilder) {
		must(f.WriteData(7, false, make([]byte, 1000)))
	}, tap.ReasonProtocol},
	{"even stream ID", func(f *frameBuilder) { f.openStream(2, rangeMethod) }, tap.ReasonProtocol},
	{"PING inside a header block", func(f *frameBuilder) {
		must(f.WriteHeaders(http2.HeadersFrameParam{StreamID: 1}))
		must(f.WritePing(false, [8]byte{}))
	}, tap.ReasonProtocol},
	{"PUSH_PROMISE", func(f *frameBuilder) {
		f.openStream(1, rangeMethod)
		must(f.WritePushPromise(http2.PushPromiseParam{StreamID: 1, PromiseID: 2, BlockFragment: []byte{0x82},
			EndHeaders: true}))
	}, tap.ReasonProtocol},
	{"GOAWAY", func(f *frameBuilder) {
		for range 20_000 {
			must(f.WriteGoAway(1<<31-1, http2.ErrCodeNo, nil))
		}
	}, ""},
	{"gzip bombs", func(f *frameBuilder) {
		var compressed bytes.Buffer
		z := gzip.NewWriter(&compressed)
		_, _ = z.Write(make([]byte, 1<<20))
		must(z.Close())
		for i := range uint32(50) {
			id := 2*i + 1
			f.writeHeaderBlock(id, false, f.encodeHeaders(":method", "POST", ":scheme", "http", ":path", rangeMethod,
				"grpc-encoding", "gzip"))
			b := grpcMessage(compressed.Bytes())
			b[0] = 1
			must(f.WriteData(id, true, b))
		}
	}, ""},
	{"garbage", func(f *frameBuilder) {
		rng := rand.NewChaCha8([32]byte{1})
		b := make([]byte, 1<<20)
		_, _ = rng.Read(b)
		b[3] = 0xff // make sure that the first frame has no known type
		f.out.Write(b)
	}, anyTapOutcome},
}

// anyTapOutcome marks an attack that may or may not make the tap fail.
const anyTapOutcome tap.FailureReason = "any"

// grpcMessage returns b with the length prefix of an uncompressed gRPC message.
func grpcMessage(b []byte) []byte {
	return append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(b))), b...)
}

// bytes returns everything that the attacking client sends, including the
// preface.
func (a attack) bytes() []byte {
	f := newClientFrames()
	a.write(f)
	return f.bytes()
}

// BenchmarkAttacks measures the tap's CPU time per MiB of each attack. For
// comparison, "relay" measures forwarding a MiB from socket to socket,
// including the work of the kernel and both ends. The cost to a member is many
// times higher.
//
//	go test -run='^$' -bench=Attacks ./proxy
func BenchmarkAttacks(b *testing.B) {
	const mib = 1 << 20
	b.Run("relay", func(b *testing.B) {
		p := New(Config{Endpoints: []endpoint.Endpoint{startMember(b, discardAll)}})
		c := dialTCP(b, startProxy(b, p))
		chunk := make([]byte, mib)
		b.SetBytes(mib)
		for b.Loop() {
			if _, err := c.Write(chunk); err != nil {
				b.Fatal(err)
			}
		}
	})
	for _, a := range attacks {
		b.Run(strings.ReplaceAll(a.name, " ", "_"), func(b *testing.B) {
			data := a.bytes()
			runtime.LockOSThread() // so that the thread's CPU time includes only the tap
			defer runtime.UnlockOSThread()
			var cpuTime time.Duration
			for b.Loop() {
				t := tap.New(tap.Config{Inspect: func(inspect.Call) inspect.Inspector { return callHooks{} }})
				start := threadCPUTime(b)
				for rest := data; len(rest) > 0; {
					n := min(len(rest), rawconn.BufferSize)
					t.Feed(tap.ClientToServer, rest[:n])
					rest = rest[n:]
				}
				cpuTime += threadCPUTime(b) - start
				t.Close()
			}
			b.ReportMetric(cpuTime.Seconds()*1e3/float64(b.N)/(float64(len(data))/mib), "ms/MiB")
			b.ReportMetric(0, "ns/op")
		})
	}
}

// threadCPUTime returns the user and system CPU time of the current OS thread.
func threadCPUTime(b *testing.B) time.Duration {
	const rusageThread = 1
	var u syscall.Rusage
	require.NoError(b, syscall.Getrusage(rusageThread, &u))
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}
