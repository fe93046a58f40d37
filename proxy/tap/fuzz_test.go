package tap

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/net/http2/hpack"
)

// checkInvariants verifies that the tap's counters match its streams and that
// its limits hold.
func (t *Tap) checkInvariants() error {
	t.mu.Lock()
	defer t.mu.Unlock()
	numCaptures, numInspections, reserved := 0, 0, int64(0)
	for id, s := range t.streams {
		if s.inspection != nil {
			numInspections++
		}
		if s.capture != nil {
			numCaptures++
			reserved += int64(s.capture.reservedBytes)
		}
		if s.requestEnded && s.responseEnded || id > t.highestStreamID {
			return fmt.Errorf("stream %d should not be tracked: %+v, highest stream ID is %d", id, s, t.highestStreamID)
		}
	}
	if numCaptures != t.numCaptures {
		return fmt.Errorf("numCaptures = %d, but %d streams are being captured", t.numCaptures, numCaptures)
	}
	if numInspections != t.numInspections {
		return fmt.Errorf("numInspections = %d, but %d streams are being inspected", t.numInspections, numInspections)
	}
	if reserved != t.reservedBytes || reserved > MaxBytesPerConn {
		return fmt.Errorf("reservedBytes = %d, captures hold %d, limit is %d",
			t.reservedBytes, reserved, MaxBytesPerConn)
	}
	if len(t.streams) > maxOpenStreams {
		return fmt.Errorf("%d open streams exceed the limit", len(t.streams))
	}
	return nil
}

// FuzzFeed checks that no input makes the tap panic or exceed its memory
// limits, and that the result does not depend on how the input is split into
// chunks. The seeds are the recordings in testdata/conversations (see
// parseRecording) and all scenarios.
func FuzzFeed(f *testing.F) {
	files, err := filepath.Glob("testdata/conversations/*.bin")
	if err != nil {
		f.Fatal(err)
	}
	for i, file := range files {
		b, err := os.ReadFile(file)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(b, uint64(i))
	}

	for i, s := range slices.Concat(scenarios, violationScenarios) {
		sc := newScript()
		s.write(sc)
		var b []byte
		for _, s := range sc.chunks {
			b = appendRecording(b, s)
		}
		if len(b) < 10000 {
			f.Add(b, uint64(i))
		}
	}

	f.Fuzz(func(t *testing.T, b []byte, seed uint64) {
		chunks := parseRecording(b)
		rng := rand.New(rand.NewPCG(seed, 0))
		maxSize := 1 + rng.IntN(40)
		want, wantFailure := feedWithSeed(t, chunks, seed)
		got, gotFailure := feedWithSeed(t, rechunk(chunks, func() int { return 1 + rng.IntN(maxSize) }), seed)
		if diff := cmp.Diff(want, got); diff != "" || wantFailure != gotFailure {
			t.Fatalf("failure reason %q, but %q after rechunking; calls (-original +rechunked):\n%s",
				wantFailure, gotFailure, diff)
		}
	})
}

// feedWithSeed feeds chunks to a tap whose capture options and memory budget
// are derived from seed. It returns the summaries of the observer and the
// inspector, and the tap's failure reason.
func feedWithSeed(t *testing.T, chunks []chunk, seed uint64) ([]string, FailureReason) {
	budget := NewMemoryBudget([]int64{0, 3000, 100000}[seed/4%3])
	obs := &recordingObserver{options: func(_ string, request []byte) CaptureOptions {
		n := uint64(len(request)) + seed
		return CaptureOptions{MaxBytes: []int{1 << 30, 10, 3000, 0}[n%4], PerMessage: n%5 == 0}
	}}
	inspector := &recordingInspector{maxMessages: int(seed % 7)}
	tap := New(Config{Observer: obs, Inspector: inspector, Budget: budget,
		OnSkip: func(reason string) { obs.skipped = append(obs.skipped, reason) }})
	tap.propagatePanics = true

	var failure FailureReason
	for _, c := range chunks {
		tap.Feed(c.dir, c.data)
		if used := budget.UsedBytes(); used > budget.maxBytes || used > MaxBytesPerConn {
			t.Fatalf("%d bytes reserved, budget is %d", used, budget.maxBytes)
		}
		reason, failed := tap.Failed()
		if failure != "" && reason != failure || failed != (reason != "") {
			t.Fatalf("failure reason = %q, previously %q", reason, failure)
		}
		failure = reason
	}

	if err := tap.checkInvariants(); err != nil {
		t.Fatal(err)
	}
	tap.Close()
	if used := budget.UsedBytes(); used != 0 {
		t.Fatalf("%d bytes reserved after Close", used)
	}
	if slices.ContainsFunc(inspector.calls, func(c *recordedCall) bool { return !c.hasEnded }) {
		t.Fatalf("an inspection has not ended after Close: %q", inspector.summary())
	}
	return append(obs.summary(), inspector.summary()...), failure
}

// FuzzHeaderBlock checks that a headerDecoder agrees with a plain HPACK
// decoder, however the blocks are fragmented.
func FuzzHeaderBlock(f *testing.F) {
	sc := newScript()
	f.Add(sc.encodeHeaders(ClientToServer, ":path", rangeMethod, ":method", "POST", "grpc-encoding", "gzip",
		"token", "abc"),
		sc.encodeHeaders(ClientToServer, ":path", rangeMethod, "x", "y"), uint8(3))
	f.Add(sc.encodeHeaders(ServerToClient, ":status", "200", "grpc-status", "5", "grpc-message", "a%20b"),
		[]byte{0x3f, 0xe1, 0xff, 0x03}, uint8(0))
	f.Add([]byte{0x3f, 0xe1, 0x1f, 0x20}, []byte{0x80}, uint8(1))

	f.Fuzz(func(t *testing.T, first, second []byte, fragmentSize uint8) {
		var h headerDecoder
		h.init()
		var size int
		reference := hpack.NewDecoder(4096, func(hpack.HeaderField) {})
		reference.SetAllowedMaxDynamicTableSize(maxHPACKTableSize)
		reference.SetMaxStringLength(maxHeaderBlockSize)
		// Repeat the blocks to exercise both cache hits and cache invalidation.
		for _, block := range [][]byte{first, second, second, first, second, first, first} {
			want := map[string]string{}
			fields, err := reference.DecodeFull(block)
			size = 0
			for _, field := range fields {
				want[field.Name] = field.Value
				size += int(field.Size())
			}

			h.startBlock(1, false)
			if !h.hasRoomFor(len(block)) {
				return
			}
			for p := range slices.Chunk(block, 1+int(fragmentSize)) {
				h.appendFragment(p)
			}
			reason := h.decode()
			if err != nil && reason != ReasonHPACK && reason != ReasonMemory || err == nil &&
				(size > maxHeaderListSize) != (reason == ReasonMemory) {
				t.Fatalf("decode() = %q, but the reference decoder returned error %v and %d bytes", reason, err, size)
			}
			if reason != "" {
				return
			}
			got := []string{h.path, h.grpcStatus}
			if diff := cmp.Diff([]string{want[":path"], want["grpc-status"]}, got); diff != "" {
				t.Fatal(diff)
			}
		}
	})
}

// FuzzMessages checks that, for any response DATA, the tap captures and
// inspects the same messages as splitMessages, which sees all the data
// together.
func FuzzMessages(f *testing.F) {
	f.Add(append(grpcMessage("one"), grpcMessage("two")...), uint16(4), uint8(3))
	f.Add(append(grpcMessage(string(bytes.Repeat([]byte("v"), 1000))), grpcMessage("")...), uint16(999), uint8(100))
	f.Add([]byte{0, 255, 255, 255, 255, 1}, uint16(10), uint8(1))
	f.Add(append(grpcMessage(""), grpcMessageWithFlag(1, "")...), uint16(1), uint8(1))
	f.Fuzz(func(t *testing.T, b []byte, maxBytes uint16, fragmentSize uint8) {
		obs := &recordingObserver{options: func(string, []byte) CaptureOptions {
			return CaptureOptions{MaxBytes: 1 + int(maxBytes)}
		}}
		tap, inspector := obs.newTap(), new(recordingInspector)
		tap.cfg.Inspector = inspector
		sc := newScript()
		sc.sendRequest(1, rangeMethod, "key")
		sc.startResponse(1)
		for p := range slices.Chunk(b, 1+int(fragmentSize)) {
			sc.writeData(ServerToClient, 1, false, p)
		}
		sc.sendTrailers(1, "0", "")
		sc.feedTo(tap)
		if err := tap.checkInvariants(); err != nil {
			t.Fatal(err)
		}

		all, _, reason := splitMessages(b, len(b))
		call := inspector.calls[0]
		isEqual := slices.EqualFunc(all, call.messages[ServerToClient], func(a []byte, b string) bool {
			return string(a) == b
		})
		if !call.hasEnded || call.wasInterrupted != (reason != "") || reason == "" && !isEqual {
			t.Fatalf("%q, want the responses %q or the problem %q", inspector.summary(), all, reason)
		}

		want, truncated, reason := splitMessages(b, 1+int(maxBytes))
		switch {
		case reason != "":
			if !slices.Equal(obs.skipped, []string{reason}) && !slices.Equal(obs.skipped, []string{SkippedMemory}) {
				t.Fatalf("delivered %v, skipped %v, want %q", obs.calls, obs.skipped, reason)
			}
		case len(obs.calls) == 1:
			got := obs.calls[0]
			if diff := cmp.Diff(want, got.Responses); diff != "" || got.Truncated != truncated {
				t.Fatalf("truncated: %v, want %v; (-want +got):\n%s", got.Truncated, truncated, diff)
			}
		case !slices.Equal(obs.skipped, []string{SkippedMemory}):
			t.Fatalf("delivered %v, skipped %v, want %q", obs.calls, obs.skipped, want)
		}
	})
}

// splitMessages is a reference implementation that splits a complete response
// body into gRPC messages and keeps at most maxBytes of them.
func splitMessages(b []byte, maxBytes int) (messages [][]byte, truncated bool, skipReason string) {
	for len(b) > 0 {
		if len(b) < 5 {
			return nil, false, SkippedIncomplete
		}
		flag, n := b[0], int(binary.BigEndian.Uint32(b[1:]))
		b = b[5:]
		if flag > 0 {
			return nil, false, SkippedMalformed
		}
		if n > len(b) {
			return nil, false, SkippedIncomplete
		}
		m := b[:n]
		b = b[n:]
		if truncated {
			continue
		}
		if len(m) > maxBytes {
			m, truncated = m[:maxBytes], true
		}
		maxBytes -= len(m)
		if len(m) > 0 || !truncated {
			messages = append(messages, append([]byte{}, m...))
		}
	}
	return messages, truncated, ""
}
