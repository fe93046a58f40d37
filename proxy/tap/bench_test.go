package tap

import (
	"bytes"
	"io"
	"net"
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/pkg/inspect"
)

// A discardingInspector inspects every message, and does nothing with it.
type discardingInspector struct{}

func inspectAll(inspect.Call) inspect.Inspector  { return discardingInspector{} }
func inspectNone(inspect.Call) inspect.Inspector { return nil }

func (discardingInspector) RequestData([]byte, int, bool)  {}
func (discardingInspector) ResponseData([]byte, int, bool) {}
func (discardingInspector) End(int, bool)                  {}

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
func benchmarkFeed(b *testing.B, start inspect.StartFunc) {
	const calls = 1000
	chunks := unaryCallChunks(1, calls, 1024)
	b.ReportAllocs()
	for n := 0; n < b.N; n += calls {
		tap := New(Config{Inspect: start})
		for _, c := range chunks {
			tap.Feed(c.dir, c.data)
		}
		if reason, failed := tap.Failed(); failed {
			b.Fatal(reason)
		}
		tap.Close()
	}
}

// BenchmarkFeed_IgnoredCall measures calls that are not inspected.
func BenchmarkFeed_IgnoredCall(b *testing.B) { benchmarkFeed(b, inspectNone) }

// BenchmarkFeed_InspectedCall measures calls that are inspected.
func BenchmarkFeed_InspectedCall(b *testing.B) {
	benchmarkFeed(b, inspectAll)
}

// BenchmarkFeed_InspectedStream measures a message of 1 KiB on a long-lived
// stream, such as a watch event, when one read returns 16 of them.
func BenchmarkFeed_InspectedStream(b *testing.B) {
	const messagesPerRead = 16
	tap := New(Config{Inspect: inspectAll})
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

func TestFeed_CallDoesNotAllocate(t *testing.T) {
	const calls, chunksPerCall = 100, 5
	tap, chunks := New(Config{Inspect: inspectAll}), unaryCallChunks(1, calls+1, 1024)
	allocs := testing.AllocsPerRun(calls, func() {
		for _, c := range chunks[:chunksPerCall] {
			tap.Feed(c.dir, c.data)
		}
		chunks = chunks[chunksPerCall:]
	})
	if reason, failed := tap.Failed(); allocs != 0 || failed {
		t.Errorf("%v allocations per call, and failure reason %q", allocs, reason)
	}
}
