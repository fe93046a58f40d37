package tap

import (
	"bytes"
	"encoding/binary"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/net/http2/hpack"
)

// FuzzFeed checks that no input makes the tap panic or leave a call
// unfinished, and that the result does not depend on how the input is split into
// chunks. The seeds are all scenarios, and traffic of real clients in
// testdata/fuzz.
func FuzzFeed(f *testing.F) {
	for i, s := range slices.Concat(scenarios, violationScenarios) {
		sc := newScript()
		s.write(sc)
		var b []byte
		for _, s := range sc.chunks {
			b = appendChunk(b, s)
		}
		if len(b) < 10000 {
			f.Add(b, uint64(i))
		}
	}

	f.Fuzz(func(t *testing.T, b []byte, seed uint64) {
		chunks := parseChunks(b)
		rng := rand.New(rand.NewPCG(seed, 0))
		maxSize := 1 + rng.IntN(40)
		want, wantFailure := feedAndRecord(t, chunks)
		got, gotFailure := feedAndRecord(t, rechunk(chunks, func() int { return 1 + rng.IntN(maxSize) }))
		if diff := cmp.Diff(want, got); diff != "" || wantFailure != gotFailure {
			t.Fatalf("failure reason %q, but %q after rechunking; calls (-original +rechunked):\n%s",
				wantFailure, gotFailure, diff)
		}
	})
}

// feedAndRecord feeds chunks to a tap with a recordingInspector. It returns
// the inspector's summary and the tap's failure reason.
func feedAndRecord(t *testing.T, chunks []chunk) ([]string, FailureReason) {
	inspector := &recordingInspector{}
	tap := inspector.newTap()

	var failure FailureReason
	for _, c := range chunks {
		tap.Feed(c.dir, c.data)
		reason, failed := tap.Failed()
		if failure != "" && reason != failure {
			t.Fatalf("failure reason = %q, previously %q", reason, failure)
		}
		if failed != (reason != "") {
			t.Fatalf("Failed() = %q, %t", reason, failed)
		}
		failure = reason
	}

	tap.Close()
	if slices.ContainsFunc(inspector.calls, func(c *recordedCall) bool { return !c.hasEnded }) {
		t.Fatalf("an inspection has not ended after Close: %q", inspector.summary())
	}
	return inspector.summary(), failure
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
		reference := hpack.NewDecoder(4096, func(hpack.HeaderField) {})
		reference.SetAllowedMaxDynamicTableSize(maxHPACKTableSize)
		reference.SetMaxStringLength(maxHeaderBlockSize)
		// Repeat the blocks to exercise both cache hits and cache invalidation.
		for _, block := range [][]byte{first, second, second, first, second, first, first} {
			want := map[string]string{}
			fields, err := reference.DecodeFull(block)
			for _, field := range fields {
				want[field.Name] = field.Value
			}

			h.startBlock(1, false)
			if !h.hasRoomFor(len(block)) {
				return
			}
			for p := range slices.Chunk(block, 1+int(fragmentSize)) {
				h.appendFragment(p)
			}
			reason := h.decode()
			if (err != nil) != (reason == ReasonHPACK) {
				t.Fatalf("decode() = %q, but the reference decoder returned error %v", reason, err)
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

// FuzzMessages checks that, for any response DATA, the tap finds the same
// messages as splitMessages, which sees all the data together.
func FuzzMessages(f *testing.F) {
	f.Add(append(grpcMessage("one"), grpcMessage("two")...), uint8(3))
	f.Add(append(grpcMessage(string(bytes.Repeat([]byte("v"), 1000))), grpcMessage("")...), uint8(100))
	f.Add([]byte{0, 255, 255, 255, 255, 1}, uint8(1))
	f.Add(append(grpcMessage(""), grpcMessageWithFlag(1, "")...), uint8(1))
	f.Fuzz(func(t *testing.T, b []byte, fragmentSize uint8) {
		inspector := new(recordingInspector)
		tap := inspector.newTap()
		sc := newScript()
		sc.sendRequest(1, rangeMethod, "key")
		sc.startResponse(1)
		for p := range slices.Chunk(b, 1+int(fragmentSize)) {
			sc.writeData(ServerToClient, 1, false, p)
		}
		sc.sendTrailers(1, "0", "")
		sc.feedTo(tap)

		want, isValid := splitMessages(b)
		call := inspector.calls[0]
		if !call.hasEnded {
			t.Fatalf("%q, want the call to have ended", inspector.summary())
		}
		if call.wasInterrupted == isValid {
			t.Fatalf("%q, want an interruption: %t", inspector.summary(), !isValid)
		}
		if !slices.Equal(call.messages[ServerToClient], want) {
			t.Fatalf("%q, want the responses %q", inspector.summary(), want)
		}
	})
}

// splitMessages is a reference implementation that splits a complete response
// body into gRPC messages.
func splitMessages(b []byte) (messages []string, isValid bool) {
	for len(b) >= 5 && b[0] == 0 {
		end := 5 + int64(binary.BigEndian.Uint32(b[1:]))
		if end > int64(len(b)) {
			break
		}
		messages, b = append(messages, string(b[5:end])), b[end:]
	}
	return messages, len(b) == 0
}

// parseChunks parses the input of FuzzFeed, in which each chunk is encoded as:
//
//	1 byte   'U' (client to member) or 'D' (member to client)
//	4 bytes  length of the data, big endian
//	the data
//
// Truncated input is read as far as possible, and any first byte other than 'U'
// is treated as 'D'.
func parseChunks(b []byte) (chunks []chunk) {
	for len(b) > 5 {
		dir := ServerToClient
		if b[0] == 'U' {
			dir = ClientToServer
		}
		n := binary.BigEndian.Uint32(b[1:])
		b = b[5:]
		n = uint32(min(uint64(n), uint64(len(b))))
		chunks = append(chunks, chunk{dir, b[:n]})
		b = b[n:]
	}
	return chunks
}

// appendChunk appends c to b in the format that parseChunks reads.
func appendChunk(b []byte, c chunk) []byte {
	b = append(b, "UD"[c.dir])
	b = binary.BigEndian.AppendUint32(b, uint32(len(c.data)))
	return append(b, c.data...)
}
