package guarantee

import (
	"bytes"
	"slices"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

// A scanResult holds everything that a watchResponseScanner extracts from a
// message.
type scanResult struct {
	response  watchResponse
	lowestKey []byte
	events    []watchEvent
}

func (r scanResult) equal(other scanResult) bool {
	return r.response == other.response && bytes.Equal(r.lowestKey, other.lowestKey) &&
		slices.Equal(r.events, other.events)
}

// scanInParts scans message in parts whose sizes cycle through partSizes, or
// as a whole if partSizes is empty. Another message is scanned first, so that
// state which leaks between messages affects the result.
func scanInParts(tb testing.TB, message, partSizes []byte) (scanResult, bool) {
	s := watchResponseScanner{
		events: &responseEventBuffer{budget: &streamMemoryBudget{totalReservedBytes: new(atomic.Int64)}},
	}
	previous := fragmentResponse(9, 8, 7)
	previous.Events[1].Type = mvccpb.Event_DELETE
	feedInParts(s.scan, encodeWatchMessage(tb, previous), 5)
	s.events.reset()

	rest := message
	for i := 0; ; i++ {
		n := len(rest)
		if len(partSizes) > 0 {
			// Parts may be empty, except for the first in each cycle.
			n = int(partSizes[i%len(partSizes)])
			if i%len(partSizes) == 0 {
				n++
			}
			n = min(n, len(rest))
		}
		// The part is valid only during the call.
		part := bytes.Clone(rest[:n])
		rest = rest[n:]
		if !s.scan(part, len(message), len(rest) == 0) {
			return scanResult{}, false
		}
		clear(part)
		if len(rest) == 0 {
			break
		}
	}
	result := scanResult{response: s.response, events: s.events.events}
	if s.response.eventCount > 0 {
		result.lowestKey = s.lowestRevisionKey
	}
	return result, true
}

// scanWithCachedHeader returns the result of scanning message with a scanner
// that has already seen it, then a message with another header, and then it
// again. The message is split after partSize bytes.
func scanWithCachedHeader(tb testing.TB, message []byte, partSize int) (_ watchResponse, isValid bool) {
	var s watchResponseScanner
	for _, earlier := range [][]byte{message, encodeWatchMessage(tb, fragmentResponse(9, 8, 7)), message} {
		if !s.scan(earlier, len(earlier), true) {
			return watchResponse{}, false
		}
	}
	first := message[:min(partSize, len(message))]
	rest := message[len(first):]
	isValid = s.scan(first, len(message), len(rest) == 0) && (len(rest) == 0 || s.scan(rest, len(message), true))
	return s.response, isValid
}

// summarizeResponse returns what a scanner must extract from resp.
func summarizeResponse(resp *pb.WatchResponse) scanResult {
	result := scanResult{response: watchResponse{
		clusterID:      resp.GetHeader().GetClusterId(),
		memberID:       resp.GetHeader().GetMemberId(),
		headerRevision: resp.GetHeader().GetRevision(),
		watchID:        resp.WatchId,
		isCreated:      resp.Created,
		isCanceled:     resp.Canceled,
		isFragment:     resp.Fragment,
		eventCount:     len(resp.Events),
	}}
	var revisions []int64
	for _, event := range resp.Events {
		revision := event.GetKv().GetModRevision()
		revisions = append(revisions, revision)
		result.events = append(result.events,
			watchEvent{revision, hashKey(event.GetKv().GetKey()), event.Type != mvccpb.Event_PUT})
	}
	if len(revisions) == 0 {
		return result
	}
	result.events = result.events[:min(len(result.events), maxSpanEvents)]

	r := &result.response
	r.lastEventRevision, r.lowestEventRevision = revisions[len(revisions)-1], slices.Min(revisions)
	for i := 1; i < len(revisions) && r.revisionBeforeDecrease == 0; i++ {
		if revisions[i] < revisions[i-1] {
			r.revisionBeforeDecrease, r.revisionAfterDecrease = revisions[i-1], revisions[i]
		}
	}
	lowestEvent := resp.Events[slices.Index(revisions, r.lowestEventRevision)]
	if key := lowestEvent.GetKv().GetKey(); len(key) <= maxScannedKeySize {
		result.lowestKey = key
	}
	return result
}

// wrapInFields encodes value as nested length-delimited fields, of which the
// first is the outermost.
func wrapInFields(value []byte, numbers ...protowire.Number) []byte {
	for _, number := range slices.Backward(numbers) {
		value = protowire.AppendBytes(protowire.AppendTag(nil, number, protowire.BytesType), value)
	}
	return value
}

var malformedResponses = map[string][]byte{
	"truncated tag":               {0x80},
	"missing value":               {0x10},
	"truncated varint":            {0x10, 0x80},
	"overflowing varint":          append([]byte{0x10}, bytes.Repeat([]byte{0xff}, 30)...),
	"field number 0":              {0x00, 0x00},
	"group":                       {0x7b, 0x7c},
	"truncated fixed64":           {0x79, 1, 2, 3},
	"length beyond the message":   {0x5a, 0x05, 0x08, 0x01},
	"length beyond the event":     append(wrapInFields([]byte{0x12, 0x02}, 11), 0x18, 0x01),
	"varint beyond the header":    append(wrapInFields([]byte{0x18, 0x80}, 1), 0x01),
	"length that overflows int":   protowire.AppendVarint([]byte{0x5a}, 1<<63),
	"number that overflows int32": append(protowire.AppendVarint(nil, (1<<32+2)<<3), 0x01),
}

func TestWatchScanner_RejectsMalformedMessage(t *testing.T) {
	for name, message := range malformedResponses {
		for _, partSizes := range [][]byte{nil, {0}} {
			if _, ok := scanInParts(t, message, partSizes); ok {
				t.Errorf("%s: the message was accepted in parts of %v", name, partSizes)
			}
		}
	}
}

// FuzzWatchScanner verifies that the scanner's result does not depend on how a
// message is divided, and that it agrees with proto.Unmarshal. The scanner may
// accept a message that proto.Unmarshal rejects, because it does not examine
// the fields that it skips.
func FuzzWatchScanner(f *testing.F) {
	full := fragmentResponse(300, 5, 1<<40, 4, 4)
	full.Events[0].PrevKv = &mvccpb.KeyValue{Key: []byte("previous"), ModRevision: 2, Value: []byte("v")}
	full.Events[1].Kv.Key = bytes.Repeat([]byte("k"), maxScannedKeySize+1)
	full.Events[2].Type = mvccpb.Event_DELETE
	seeds := [][]byte{
		nil,
		encodeWatchMessage(f, full),
		encodeWatchMessage(f, rejectedResponse(-1)),
		wrapInFields(wrapInFields(make([]byte, 200), 9), 1), // a header with a long unknown field
		{9 << 3, 1}, // an unknown varint field
		// Repeated fields, fields in another order, and unknown fields.
		slices.Concat(encodeWatchMessage(f, eventsResponse(1, 3)), encodeWatchMessage(f, progressResponse(2, 0))),
		wrapInFields(slices.Concat(wrapInFields([]byte{0x18, 7, 0x0a, 1, 'a'}, 2), wrapInFields(nil, 2, 1)), 11),
		{0x7d, 1, 2, 3, 4, 0x79, 1, 2, 3, 4, 5, 6, 7, 8, 0x12, 0x00, 0x90, 0x00, 0x81, 0x00},
	}
	for _, message := range malformedResponses {
		seeds = append(seeds, message)
	}
	for _, message := range seeds {
		f.Add(message, []byte{0})
		f.Add(message, []byte{6, 0, 30})
	}

	f.Fuzz(func(t *testing.T, message, partSizes []byte) {
		whole, isWholeValid := scanInParts(t, message, nil)
		got, isValid := scanInParts(t, message, partSizes)
		if isValid != isWholeValid || !got.equal(whole) {
			t.Fatalf("got %+v (%t) in parts, and %+v (%t) as a whole", got, isValid, whole, isWholeValid)
		}

		again, isValidAgain := scanWithCachedHeader(t, message, 30+len(partSizes))
		if isValidAgain != isWholeValid || again != whole.response {
			t.Fatalf("got %+v (%t) with a cached header, want %+v (%t)",
				again, isValidAgain, whole.response, isWholeValid)
		}

		resp := &pb.WatchResponse{}
		if err := (proto.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(message, resp); err != nil {
			return
		}
		want := summarizeResponse(resp)
		if isValid && !got.equal(want) {
			t.Fatalf("got %+v, want %+v", got, want)
		}
		// The scanner may reject unusual encodings, but not the standard one.
		if got, isValid = scanInParts(t, encodeWatchMessage(t, resp), partSizes); !isValid || !got.equal(want) {
			t.Fatalf("got %+v (%t) for the standard encoding, want %+v", got, isValid, want)
		}
	})
}
