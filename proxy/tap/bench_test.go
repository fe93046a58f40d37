package tap

import (
	"bytes"
	"io"
	"net"
	"strings"
	"testing"

	"golang.org/x/net/http2"

	"github.com/etcd-parallax/parallax/config/endpoint"
)

// A discardingObserver retains nothing, so that benchmarks measure only the
// tap.
type discardingObserver struct{ requestLimit, responseLimit int }

func (o discardingObserver) RequestCaptureLimit(string) int { return o.requestLimit }
func (o discardingObserver) ResponseCaptureOptions(string, []byte) CaptureOptions {
	return CaptureOptions{MaxBytes: o.responseLimit}
}
func (o discardingObserver) Observe(Call) {}

// A discardingInspector inspects every message, and does nothing with it.
type discardingInspector struct{}

func (i discardingInspector) StartCall(string, endpoint.Endpoint) CallInspector { return i }
func (discardingInspector) RequestData([]byte, int, bool) bool                  { return true }
func (discardingInspector) ResponseData([]byte, int, bool) bool                 { return true }
func (discardingInspector) End(bool)                                            {}

// unaryCallChunks returns the traffic of n unary calls with responses of the
// given size. They share one connection, as the calls of a real client do, so
// stream IDs increase and the HPACK tables are warm.
func unaryCallChunks(firstID uint32, n int, size int) []chunk {
	sc := newScript()
	value := strings.Repeat("v", size)
	for i := range n {
		id := firstID + 2*uint32(i)
		sc.sendRequest(id, rangeMethod, "/registry/pods/default/a-pod-with-an-ordinary-name")
		sc.sendResponse(id, value)
	}
	return sc.chunks
}

// benchmarkFeed repeatedly feeds 1,000 calls to a new tap. One operation is one
// call.
func benchmarkFeed(b *testing.B, o Observer, inspector Inspector) {
	const calls = 1000
	chunks := unaryCallChunks(1, calls, 1024)
	budget := NewMemoryBudget(0)
	b.ReportAllocs()
	for n := 0; n < b.N; n += calls {
		tap := New(Config{Observer: o, Inspector: inspector, Budget: budget})
		for _, c := range chunks {
			tap.Feed(c.dir, c.data)
		}
		if reason, failed := tap.Failed(); failed {
			b.Fatal(reason)
		}
		tap.Close()
	}
}

// BenchmarkFeed_IgnoredCall measures calls that the observer does not select.
func BenchmarkFeed_IgnoredCall(b *testing.B) { benchmarkFeed(b, discardingObserver{0, 0}, nil) }

// BenchmarkFeed_InspectedCall measures calls that only the inspector selects.
func BenchmarkFeed_InspectedCall(b *testing.B) {
	benchmarkFeed(b, discardingObserver{0, 0}, discardingInspector{})
}

// BenchmarkFeed_InspectedStream measures a message of 1 KiB on a long-lived
// stream, such as a watch event, when one read returns 16 of them.
func BenchmarkFeed_InspectedStream(b *testing.B) {
	const messagesPerRead = 16
	tap := New(Config{Observer: discardingObserver{}, Inspector: discardingInspector{}})
	sc := newScript()
	sc.openStream(1, rangeMethod)
	sc.startResponse(1)
	sc.feedTo(tap)
	sc.writeData(ServerToClient, 1, false, grpcMessage(strings.Repeat("v", 1024)))
	frames := bytes.Repeat(sc.chunks[len(sc.chunks)-1].data, messagesPerRead)
	b.ReportAllocs()
	for n := 0; n < b.N; n += messagesPerRead {
		tap.Feed(ServerToClient, frames)
	}
}

// BenchmarkFeed_RequestOnly measures calls that the observer declines after it
// has seen the request.
func BenchmarkFeed_RequestOnly(b *testing.B) {
	benchmarkFeed(b, discardingObserver{4096, 0}, nil)
}

// BenchmarkFeed_CapturedCall measures calls that are captured completely.
func BenchmarkFeed_CapturedCall(b *testing.B) {
	benchmarkFeed(b, discardingObserver{4096, 1 << 16}, nil)
}

// BenchmarkRelayWithoutTap measures the minimum cost of relaying the same call
// without a tap: the system calls that read and write its bytes.
// BenchmarkFeed_IgnoredCall should take at most 15% of this time.
func BenchmarkRelayWithoutTap(b *testing.B) {
	const calls = 1000
	chunks := unaryCallChunks(1, calls, 1024)
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		b.Fatal(err)
	}
	defer ln.Close()
	sender, err := net.Dial("tcp", ln.Addr().String())
	if err != nil {
		b.Fatal(err)
	}
	defer sender.Close()
	receiver, err := ln.Accept()
	if err != nil {
		b.Fatal(err)
	}
	defer receiver.Close()

	buf := make([]byte, 32<<10)
	b.ReportAllocs()
	for n := 0; n < b.N; n += calls {
		// A relay does one read and one write for a request, and the same for its
		// response. After the three chunks of connection setup, each call has two
		// request chunks and three response chunks.
		for i := 3; i+5 <= len(chunks); i += 5 {
			for _, part := range [][]chunk{chunks[i : i+2], chunks[i+2 : i+5]} {
				size := 0
				for _, c := range part {
					size += copy(buf[size:], c.data)
				}
				if _, err := sender.Write(buf[:size]); err != nil {
					b.Fatal(err)
				}
				if _, err := io.ReadFull(receiver, buf[:size]); err != nil {
					b.Fatal(err)
				}
			}
		}
	}
}

// Feeding a chunk of response DATA does not allocate, whether or not the call
// is captured.
func TestFeed_DataDoesNotAllocate(t *testing.T) {
	for name, o := range map[string]Observer{
		"ignored":      discardingObserver{0, 0},
		"request only": discardingObserver{4096, 0},
		"captured":     discardingObserver{4096, 1 << 20},
	} {
		tap := New(Config{Observer: o, Inspector: discardingInspector{}})
		tap.propagatePanics = true
		sc := newScript()
		sc.openStream(1, rangeMethod)
		sc.writeData(ClientToServer, 1, false, grpcMessage("key"))
		sc.startResponse(1)
		sc.writeData(ServerToClient, 1, false, []byte{0, 0, 8, 0, 0, 'a'}) // the start of a 512 KiB message
		sc.feedTo(tap)
		// The header of a 16 KiB frame.
		tap.Feed(ServerToClient, []byte{0, 0x40, 0, byte(http2.FrameData), 0, 0, 0, 0, 1})

		part := []byte("part of that frame")
		allocs := testing.AllocsPerRun(100, func() { tap.Feed(ServerToClient, part) })
		if allocs != 0 {
			t.Errorf("%s: %v allocations per chunk of DATA", name, allocs)
		}
		if capturing := tap.cfg.Budget.UsedBytes() > 1<<19; capturing != (name == "captured") {
			t.Errorf("%s: capturing the response = %v", name, capturing)
		}
	}
}
