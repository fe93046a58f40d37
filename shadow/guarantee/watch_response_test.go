package guarantee

import (
	"bytes"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/pkg/inspect"
	"github.com/etcd-parallax/parallax/shadow/internal/decode"
)

// A responseSummary holds everything but the header that a watchStream takes from a response.
type responseSummary struct {
	response watchResponse
	events   []watchEvent
}

// A summaryRecorder is a watchStream that notes the summary of each response before it is checked.
type summaryRecorder struct {
	*watchStream
	latest responseSummary
}

func (r *summaryRecorder) OnResponse(end decode.Response) {
	r.latest = responseSummary{r.response, append([]watchEvent(nil), r.currentResponseEvents.events...)}
	r.watchStream.OnResponse(end)
}

// summarizeResponse returns what a watchStream must take from resp.
func summarizeResponse(resp *pb.WatchResponse) responseSummary {
	result := responseSummary{response: watchResponse{
		hasPart:    true,
		watchID:    resp.WatchId,
		isCreated:  resp.Created,
		isCanceled: resp.Canceled,
		isFragment: resp.Fragment,
		eventCount: len(resp.Events),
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
	if key := lowestEvent.GetKv().GetKey(); len(key) > 0 && len(key) <= maxReportedKeySize {
		r.lowestRevisionKey = key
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

// FuzzWatchResponse verifies that the summary of a response agrees with proto.Unmarshal, however the
// response is divided.
func FuzzWatchResponse(f *testing.F) {
	full := fragmentResponse(300, 5, 1<<40, 4, 4)
	full.Events[0].PrevKv = &mvccpb.KeyValue{Key: []byte("previous"), ModRevision: 2, Value: []byte("v")}
	full.Events[1].Kv.Key = bytes.Repeat([]byte("k"), maxReportedKeySize+1)
	full.Events[2].Type = mvccpb.Event_DELETE
	for _, seed := range []*pb.WatchResponse{{}, full, rejectedResponse(-1), progressResponse(2, 0)} {
		for _, partSize := range []uint8{0, 30, 255} {
			f.Add(encodeWatchMessage(f, seed), partSize)
		}
	}

	f.Fuzz(func(t *testing.T, message []byte, partSize uint8) {
		resp := &pb.WatchResponse{}
		if err := (proto.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(message, resp); err != nil {
			return
		}
		fixture := newWatchFixture(t)
		recorder := &summaryRecorder{watchStream: fixture.consumer.(*watchStream)}
		stream := fixture.decoder.Start(inspect.Call{Method: pb.Watch_Watch_FullMethodName}, recorder)

		// Another response comes first, so that state which leaks between responses affects the result.
		feedInParts(stream.ResponseData, encodeWatchMessage(t, eventsResponse(9, 8, 7)), 5)
		feedInParts(stream.ResponseData, encodeWatchMessage(t, resp), 1+int(partSize))
		require.Equal(t, summarizeResponse(resp), recorder.latest)
	})
}
