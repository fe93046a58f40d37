package tap

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

// The decoded calls do not depend on how the bytes are split into reads.
func TestTap_RecordingsAreIndependentOfChunking(t *testing.T) {
	testutil.SkipIfShort(t)
	files, err := filepath.Glob("testdata/conversations/*.bin")
	if err != nil || len(files) == 0 {
		t.Fatalf("no recorded conversations: %v", err)
	}
	for _, file := range files {
		t.Run(filepath.Base(file), func(t *testing.T) {
			b, err := os.ReadFile(file)
			if err != nil {
				t.Fatal(err)
			}
			chunks := parseRecording(b)
			want := decodeChunks(t, chunks)
			if !strings.Contains(fmt.Sprint(want), `→ ["`) {
				t.Fatalf("no response was inspected: %q", want)
			}
			rapid.Check(t, func(t *rapid.T) {
				maxSize := rapid.SampledFrom([]int{1, 3, 20, 1000, 100000}).Draw(t, "maximum size")
				size := rapid.IntRange(1, maxSize)
				got := decodeChunks(t, rechunk(chunks, func() int { return size.Draw(t, "size") }))
				if diff := cmp.Diff(want, got); diff != "" {
					t.Fatalf("decoded calls differ (-as recorded +rechunked):\n%s", diff)
				}
			})
		})
	}
}

// decodeChunks feeds chunks to a new tap and returns the inspector's summary.
func decodeChunks(t rapid.TB, chunks []chunk) []string {
	inspector := new(recordingInspector)
	tap := inspector.newTap()
	for _, c := range chunks {
		tap.Feed(c.dir, c.data)
	}
	if reason, failed := tap.Failed(); failed {
		t.Fatalf("tap failed with %q", reason)
	}
	return inspector.summary()
}

// Randomly generated calls are decoded correctly, however the frames of their
// streams are interleaved.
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
