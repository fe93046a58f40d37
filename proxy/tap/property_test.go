package tap

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"
)

// Randomly generated calls are decoded correctly, however the frames of their
// streams are interleaved and however the bytes are split into reads.
func TestTap_DecodesRandomlyInterleavedCalls(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		sc, want := newScript(), []string{}
		var streams [][]func() // for each stream, the frames that remain to be written
		message := rapid.Map(rapid.IntRange(0, 200), func(n int) string { return strings.Repeat("m", n) })
		for i := range rapid.IntRange(1, 8).Draw(t, "calls") {
			id := uint32(2*i + 1)
			request := fmt.Sprint(i, message.Draw(t, "request"))
			responses := rapid.SliceOfN(message, 0, 4).Draw(t, "responses")
			code := rapid.SampledFrom([]string{"0", "11"}).Draw(t, "code")
			sc.openStream(id, rangeMethod)
			writes := randomDataFrames(t, sc, ClientToServer, id, true, request)
			writes = append(writes, func() { sc.startResponse(id) })
			writes = append(writes, randomDataFrames(t, sc, ServerToClient, id, false, responses...)...)
			writes = append(writes, func() { sc.sendTrailers(id, code, "") })
			streams = append(streams, writes)
			want = append(want, inspectionSummary(rangeMethod, []string{request}, responses, "code="+code))
		}

		for len(streams) > 0 {
			i := rapid.IntRange(0, len(streams)-1).Draw(t, "next")
			streams[i][0]()
			streams[i] = streams[i][1:]
			if len(streams[i]) == 0 {
				streams = slices.Delete(streams, i, i+1)
			}
		}

		inspector := new(recordingInspector)
		tap := inspector.newTap()
		size := rapid.IntRange(1, rapid.SampledFrom([]int{3, 20, 1000}).Draw(t, "maximum size"))
		sc.chunks = rechunk(sc.chunks, func() int { return size.Draw(t, "size") })
		sc.feedTo(tap)
		got := inspector.summary()
		slices.Sort(want)
		slices.Sort(got)
		if diff := cmp.Diff(want, got); diff != "" {
			t.Fatalf("decoded calls differ (-want +got):\n%s", diff)
		}
		if len(tap.streams) != 0 {
			t.Fatalf("%d streams were not released", len(tap.streams))
		}
	})
}

// randomDataFrames splits messages into DATA frames of random sizes, and
// returns one function per frame that adds it to sc.
func randomDataFrames(
	t *rapid.T, sc *script, dir Direction, id uint32, endStream bool, messages ...string,
) (writes []func()) {
	var b []byte
	for _, m := range messages {
		b = append(b, grpcMessage(m)...)
	}
	for len(b) > 0 {
		n := rapid.IntRange(1, len(b)).Draw(t, "frame")
		part, last := bytes.Clone(b[:n]), n == len(b)
		writes = append(writes, func() { sc.writeData(dir, id, endStream && last, part) })
		b = b[n:]
	}
	return writes
}
