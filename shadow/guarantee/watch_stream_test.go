package guarantee

import (
	"fmt"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/pkg/inspect"
	"github.com/etcd-parallax/parallax/shadow/internal/decode"
)

var watchEndpoint = endpoint.Endpoint{Scheme: "http", Address: "127.0.0.1:2379"}

// watchHeader returns a header with IDs of a realistic size.
func watchHeader(revision int64) *pb.ResponseHeader {
	return &pb.ResponseHeader{ClusterId: 1<<63 + 1, MemberId: 1<<63 + 2, Revision: revision, RaftTerm: 2}
}

func createRequestWith(req *pb.WatchCreateRequest) *pb.WatchRequest {
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: req}}
}

func createRequest(startRevision int64) *pb.WatchRequest {
	return createRequestWith(&pb.WatchCreateRequest{Key: []byte("k"), StartRevision: startRevision})
}

func cancelRequest(id int64) *pb.WatchRequest {
	return &pb.WatchRequest{
		RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: id}},
	}
}

func progressRequest() *pb.WatchRequest {
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}}
}

func createdResponse(id, revision int64) *pb.WatchResponse {
	return &pb.WatchResponse{Header: watchHeader(revision), WatchId: id, Created: true}
}

func rejectedResponse(id int64) *pb.WatchResponse {
	return &pb.WatchResponse{Header: watchHeader(10), WatchId: id, Created: true, Canceled: true, CancelReason: "no"}
}

func canceledResponse(id int64) *pb.WatchResponse {
	return &pb.WatchResponse{Header: watchHeader(10), WatchId: id, Canceled: true}
}

func progressResponse(id, revision int64) *pb.WatchResponse {
	return &pb.WatchResponse{Header: watchHeader(revision), WatchId: id}
}

// eventsResponse returns a response with a put of the key "k" at each revision.
// The revision in its header is newer than all of them, and prev_kv is absent.
func eventsResponse(id int64, revisions ...int64) *pb.WatchResponse {
	resp := &pb.WatchResponse{Header: watchHeader(slices.Max(revisions) + 100), WatchId: id}
	for _, revision := range revisions {
		kv := &mvccpb.KeyValue{Key: []byte("k"), CreateRevision: 2, ModRevision: revision, Value: []byte("v")}
		resp.Events = append(resp.Events, &mvccpb.Event{Kv: kv})
	}
	return resp
}

func fragmentResponse(id int64, revisions ...int64) *pb.WatchResponse {
	resp := eventsResponse(id, revisions...)
	resp.Fragment = true
	return resp
}

func encodeWatchMessage(tb testing.TB, m proto.Message) []byte {
	tb.Helper()
	b, err := proto.Marshal(m)
	require.NoError(tb, err)
	return b
}

// feedInParts passes message to feed in parts of at most partSize bytes.
func feedInParts(feed func([]byte, int, bool), message []byte, partSize int) {
	rest := message
	for ; len(rest) > partSize; rest = rest[partSize:] {
		feed(rest[:partSize], len(message), false)
	}
	feed(rest, len(message), true)
}

// spanRecorder is a missingEventChecker that retains all spans.
type spanRecorder struct{ spans []watchSpan }

func (r *spanRecorder) submitSpan(span watchSpan) {
	span.events = slices.Clone(span.events)
	r.spans = append(r.spans, span)
}

// A watchFixture is a Checker that records spans, with one open stream.
type watchFixture struct {
	spanRecorder
	tb       testing.TB
	checker  *Checker
	decoder  *decode.Conn
	stream   inspect.Inspector // feeds consumer through decoder
	consumer decode.Consumer
	partSize int
}

func newWatchFixture(tb testing.TB) *watchFixture {
	f := &watchFixture{tb: tb, checker: New(Config{Registerer: prometheus.NewRegistry()}), partSize: 16 << 10}
	f.checker.watchState.missingEventChecker = &f.spanRecorder
	f.openStream()
	return f
}

func (f *watchFixture) openStream() { f.openStreamTo(watchEndpoint) }

func (f *watchFixture) openStreamTo(ep endpoint.Endpoint) {
	const method = pb.Watch_Watch_FullMethodName
	f.decoder, f.consumer = new(decode.Budget).NewConn(), f.checker.NewConn(ep).StartCall(method)
	f.stream = f.decoder.Start(inspect.Call{Method: method}, f.consumer)
}

func (f *watchFixture) isChecking() bool { return !f.consumer.(*watchStream).isCheckingStopped }

// feed passes messages to the stream, and reports whether it accepted them all.
func (f *watchFixture) feed(messages ...proto.Message) bool {
	for _, m := range messages {
		feed := f.stream.ResponseData
		if _, isRequest := m.(*pb.WatchRequest); isRequest {
			feed = f.stream.RequestData
		}
		feedInParts(feed, encodeWatchMessage(f.tb, m), f.partSize)
		if !f.isChecking() {
			return false
		}
	}
	return true
}

func (f *watchFixture) mustFeed(messages ...proto.Message) {
	f.tb.Helper()
	if !f.feed(messages...) {
		f.tb.Fatal("the inspection ended")
	}
}

// createWatches creates n watches with IDs from 0, at revision 10.
func (f *watchFixture) createWatches(n int) {
	f.tb.Helper()
	for id := range int64(n) {
		key := fmt.Sprintf("/registry/configmaps/default/example-%05d", id)
		f.mustFeed(createRequestWith(&pb.WatchCreateRequest{Key: []byte(key + "/"), RangeEnd: []byte(key + "0")}),
			createdResponse(id, 10))
	}
}

// end ends the stream, and verifies that no memory remains reserved.
func (f *watchFixture) end() {
	f.tb.Helper()
	f.stream.End(-1, false)
	if got := f.checker.watchState.usedBytes.Load(); got != 0 {
		f.tb.Errorf("%d bytes are reserved after the end of the stream", got)
	}
}

func (f *watchFixture) skipped(name APIGuarantee, reason SkipReason) float64 {
	return testutil.ToFloat64(f.checker.metrics.skippedChecks.WithLabelValues(string(name), string(reason)))
}

// formatViolations returns the first violation for each reason, in the form
// "reason revision<expected".
func (f *watchFixture) formatViolations() string {
	var lines []string
	for _, e := range f.checker.LatestEvents() {
		lines = append(lines, fmt.Sprintf("%s %d<%d", e.Reason, e.Revision, e.MinAllowedRevision))
	}
	return strings.Join(lines, ", ")
}

// formatSpans returns the spans in the form "from-to[event revisions]".
func (f *watchFixture) formatSpans() string {
	var lines []string
	for _, span := range f.spans {
		var revisions []int64
		for _, event := range span.events {
			revisions = append(revisions, event.revision)
		}
		lines = append(lines, fmt.Sprintf("%d-%d%v", span.afterRevision, span.throughRevision, revisions))
	}
	return strings.Join(lines, " ")
}

type watchScript = []proto.Message

func TestWatchStream_AcceptsLegitimateBehavior(t *testing.T) {
	for name, tc := range map[string]struct {
		script          watchScript
		wantSpans       string
		wantUnsupported float64
	}{
		"header revision newer than the last event": {
			script: watchScript{
				createRequest(3), createdResponse(0, 10), eventsResponse(0, 3, 4), eventsResponse(0, 5),
			},
			wantSpans: "2-4[3 4] 4-5[5]",
		},
		"several events in one revision": {
			script:    watchScript{createRequest(3), createdResponse(0, 10), eventsResponse(0, 3, 3, 4, 4)},
			wantSpans: "2-4[3 3 4 4]",
		},
		"events up to the revision of the create response": {
			script: watchScript{
				createRequest(0), createdResponse(0, 10), eventsResponse(0, 9), eventsResponse(0, 10, 11),
			},
			wantSpans: "10-11[11]",
		},
		"notification below the revision of the create response": {
			script: watchScript{createRequest(0), createdResponse(0, 10), progressResponse(0, 9)},
		},
		"fragments that split a revision": {
			script: watchScript{
				createRequest(3), createdResponse(0, 10),
				fragmentResponse(0, 3, 4), fragmentResponse(0, 4), eventsResponse(0, 4, 5), eventsResponse(0, 6),
			},
			wantSpans: "2-5[3 4 4 4 5] 5-6[6]",
		},
		"cancel request between fragments": {
			script: watchScript{
				createRequest(3), createdResponse(0, 10), createRequest(3), createdResponse(1, 10),
				fragmentResponse(0, 3), cancelRequest(0), eventsResponse(0, 3), eventsResponse(1, 4),
			},
			wantSpans: "2-4[4]",
		},
		"prev_kv missing after compaction": {
			script: watchScript{
				createRequestWith(&pb.WatchCreateRequest{StartRevision: 3, PrevKv: true}), createdResponse(0, 10),
				eventsResponse(0, 3),
			},
			wantSpans: "2-3[3]",
		},
		"repeated cancellation by compaction": {
			script: watchScript{
				createRequest(3), createdResponse(0, 10),
				&pb.WatchResponse{Header: watchHeader(0), Canceled: true, CompactRevision: 8},
				&pb.WatchResponse{Header: watchHeader(0), Canceled: true, CompactRevision: 8},
				progressResponse(streamWideID, 10),
			},
		},
		"notification overtakes a cancel response": {
			script: watchScript{
				createRequest(3), createdResponse(0, 10), cancelRequest(0), progressRequest(),
				progressResponse(streamWideID, 10), canceledResponse(0),
			},
		},
		"cancel request before the create response": {
			script: watchScript{
				createRequest(3), cancelRequest(0), progressRequest(), createdResponse(0, 10),
				progressResponse(streamWideID, 10), canceledResponse(0),
			},
			wantUnsupported: 1,
		},
		"notification overtakes a create response": {
			script: watchScript{
				createRequest(3), progressRequest(), progressResponse(streamWideID, 10), createdResponse(0, 10),
				eventsResponse(0, 3),
			},
			wantSpans: "2-3[3]",
		},
		"repeated progress revisions": {
			script: watchScript{
				createRequest(3), createdResponse(0, 10), eventsResponse(0, 10), progressResponse(0, 10),
				progressResponse(0, 12), progressResponse(streamWideID, 12), progressResponse(0, 12),
				eventsResponse(0, 13),
			},
			wantSpans: "2-10[10] 10-12[] 12-13[13]",
		},
		"reused ID receives the responses of the canceled watch": {
			script: watchScript{
				createRequestWith(&pb.WatchCreateRequest{WatchId: 7}), createdResponse(7, 10), cancelRequest(7),
				createRequestWith(&pb.WatchCreateRequest{WatchId: 7, StartRevision: 3}), canceledResponse(7),
				createdResponse(7, 12), eventsResponse(7, 11), progressResponse(7, 12), eventsResponse(7, 3),
			},
			wantUnsupported: 1,
		},
		"new ID after a cancellation": {
			script: watchScript{
				createRequest(0), createdResponse(0, 10), cancelRequest(0), createRequest(3), canceledResponse(0),
				createdResponse(1, 10), eventsResponse(1, 3),
			},
			wantSpans: "2-3[3]",
		},
		"filters omit revisions": {
			script: watchScript{
				createRequestWith(&pb.WatchCreateRequest{
					StartRevision: 3,
					Filters:       []pb.WatchCreateRequest_FilterType{pb.WatchCreateRequest_NODELETE},
				}),
				createdResponse(0, 10), eventsResponse(0, 5, 9),
			},
			wantSpans: "2-9[5 9]",
		},
		"rejected create request": {
			script: watchScript{
				createRequest(9), createRequest(3), rejectedResponse(-1), createdResponse(0, 10), eventsResponse(0, 3),
			},
			wantSpans: "2-3[3]",
		},
		"rejection with the ID of an existing watch, as in etcd 3.5.5": {
			script: watchScript{
				createRequest(3), createdResponse(0, 10), createRequest(9), rejectedResponse(0), eventsResponse(0, 3),
			},
			wantSpans: "2-3[3]",
		},
		"start revision from a member that runs ahead": {
			script: watchScript{
				createRequest(20), createdResponse(0, 10), progressResponse(0, 19), eventsResponse(0, 20),
			},
			wantSpans: "19-20[20]",
		},
		"negative start revision": {
			script:          watchScript{createRequest(-1), createdResponse(0, 10), eventsResponse(0, 3)},
			wantUnsupported: 1,
		},
		"watches at different revisions": {
			script: watchScript{
				createRequest(0), createRequest(3), createdResponse(0, 10), createdResponse(1, 10),
				eventsResponse(0, 11), progressResponse(0, 12), eventsResponse(1, 3),
			},
			wantSpans: "10-11[11] 11-12[] 2-3[3]",
		},
		"empty request": {
			script:    watchScript{&pb.WatchRequest{}, createRequest(3), createdResponse(0, 10), eventsResponse(0, 3)},
			wantSpans: "2-3[3]",
		},
	} {
		t.Run(name, func(t *testing.T) {
			for _, partSize := range []int{1, 1000} {
				f := newWatchFixture(t)
				f.partSize = partSize
				f.mustFeed(tc.script...)
				f.end()
				if got := f.formatViolations(); got != "" {
					t.Errorf("got violations %q, want none", got)
				}
				if got := f.formatSpans(); got != tc.wantSpans {
					t.Errorf("got spans %q, want %q", got, tc.wantSpans)
				}
				if got := f.skipped(WatchOrder, SkipUnsupported); got != tc.wantUnsupported {
					t.Errorf("got %v unsupported watches, want %v", got, tc.wantUnsupported)
				}
			}
		})
	}
}

// A restore restarts the members, so the reused revisions are served on a new
// stream.
func TestWatchStream_AcceptsRevisionsReusedAfterRestore(t *testing.T) {
	f := newWatchFixture(t)
	f.mustFeed(createRequest(0), createdResponse(0, 10), eventsResponse(0, 11))
	f.openStream()
	f.mustFeed(createRequest(0), createdResponse(0, 4), eventsResponse(0, 5), progressResponse(0, 6))
	if got := f.formatViolations(); got != "" {
		t.Errorf("got violations %q, want none", got)
	}
}

func TestWatchStream_ReportsViolations(t *testing.T) {
	// In joined, watch 1 starts at revision 3 and is created after a progress
	// request that has no response yet.
	joined := func(rest ...proto.Message) watchScript {
		return append(watchScript{
			createRequest(0), createdResponse(0, 10), progressRequest(), createRequest(3), createdResponse(1, 10),
		}, rest...)
	}
	single := func(startRevision int64, rest ...proto.Message) watchScript {
		return append(watchScript{createRequest(startRevision), createdResponse(0, 10)}, rest...)
	}
	for name, tc := range map[string]struct {
		script watchScript
		want   string
	}{
		"15220: notification before the events": {
			single(3, progressRequest(), progressResponse(streamWideID, 10), eventsResponse(0, 10)),
			"event_after_progress_notification 10<11",
		},
		"15271: repeated event": {
			single(0, eventsResponse(0, 11), eventsResponse(0, 11, 12)),
			"event_out_of_order 11<12",
		},
		"20221: notification below a future start revision": {
			single(20, progressRequest(), progressResponse(streamWideID, 18)),
			"stale_progress_notification 18<19",
		},
		"20221: event below a future start revision": {
			single(20, eventsResponse(0, 19)),
			"event_before_start_revision 19<20",
		},
		"descending events in one response": {
			single(3, eventsResponse(0, 4, 7, 6, 9, 8)),
			"event_out_of_order 6<7",
		},
		"descending fragments": {
			single(3, fragmentResponse(0, 5), eventsResponse(0, 4)),
			"event_out_of_order 4<5",
		},
		"notification below an event": {
			single(0, eventsResponse(0, 12), progressResponse(0, 11)),
			"stale_progress_notification 11<12",
		},
		"descending notifications": {
			single(0, progressResponse(0, 12), progressResponse(0, 11)),
			"stale_progress_notification 11<12",
		},
		"create response overtakes a notification": {
			joined(progressResponse(streamWideID, 10), eventsResponse(1, 3), eventsResponse(1, 4)),
			"early_progress_notification 3<11",
		},
		"create response for a future revision overtakes a notification": {
			single(0, progressRequest(), createRequest(20), createdResponse(1, 10), progressResponse(streamWideID, 10)),
			"early_progress_notification 10<19",
		},
		"notification is newer than the joined watch": {
			joined(progressResponse(streamWideID, 11), eventsResponse(1, 3)),
			"event_after_progress_notification 3<12",
		},
		"more notifications than earlier requests": {
			joined(progressRequest(), progressResponse(streamWideID, 10), progressResponse(streamWideID, 10),
				eventsResponse(1, 3)),
			"event_after_progress_notification 3<11",
		},
		"notification follows an event of the joined watch": {
			joined(eventsResponse(1, 3), progressResponse(streamWideID, 10), eventsResponse(1, 4)),
			"event_after_progress_notification 4<11",
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := newWatchFixture(t)
			f.mustFeed(tc.script...)
			if got := f.formatViolations(); got != tc.want {
				t.Fatalf("got violations %q, want %q", got, tc.want)
			}
			got := f.checker.LatestEvents()[0]
			assert.Equal(t, int64(1), got.TotalViolations)
			assert.Equal(t, WatchOrder, got.Guarantee)
			assert.Equal(t, watchEndpoint, got.Endpoint)
			assert.Equal(t, quorum.MemberID(1<<63+2), got.MemberID)
		})
	}
}

func TestWatchStream_ReportsKeyUnlessTooLong(t *testing.T) {
	for size, wantSize := range map[int]int{maxReportedKeySize: maxReportedKeySize, maxReportedKeySize + 1: 0} {
		f := newWatchFixture(t)
		resp := eventsResponse(0, 4, 6)
		resp.Events[0].Kv.Key = make([]byte, size)
		f.mustFeed(createRequest(5), createdResponse(0, 10), resp)
		if got := len(f.checker.LatestEvents()[0].Key); got != wantSize {
			t.Errorf("a key of %d bytes was reported with %d bytes, want %d", size, got, wantSize)
		}
	}
}

func TestWatchStream_EarlyNotificationProducesNoSpan(t *testing.T) {
	f := newWatchFixture(t)
	f.mustFeed(createRequest(0), createdResponse(0, 10), progressRequest(), createRequest(3), createdResponse(1, 10),
		progressResponse(streamWideID, 10), eventsResponse(1, 4))
	if got, want := f.formatSpans(), "2-4[4]"; got != want {
		t.Errorf("got spans %q, want %q", got, want)
	}
}

// The client has received revision 12, so a later span must not expect that event again.
func TestWatchStream_LeavesUnsortedEventsOutOfLaterSpans(t *testing.T) {
	f := newWatchFixture(t)
	f.mustFeed(createRequest(0), createdResponse(0, 10), eventsResponse(0, 12, 11), eventsResponse(0, 13))
	assert.Equal(t, "12-13[13]", f.formatSpans())
}

func TestWatchStream_DescribesSpan(t *testing.T) {
	f := newWatchFixture(t)
	resp := eventsResponse(0, 3)
	resp.Events[0].Type = mvccpb.Event_DELETE
	f.mustFeed(createRequestWith(&pb.WatchCreateRequest{
		RangeEnd:      []byte("z"),
		StartRevision: 3,
		Filters:       []pb.WatchCreateRequest_FilterType{pb.WatchCreateRequest_NOPUT, 9},
	}), createdResponse(0, 10), resp)

	got := f.spans[0]
	if want := (watchEventSelector{key: "\x00", rangeEnd: "z", omitsPuts: true}); *got.selector != want {
		t.Errorf("got selector %+v, want %+v", *got.selector, want)
	}
	if want := (watchEvent{3, hashKey([]byte("k")), true}); got.events[0] != want {
		t.Errorf("got event %+v, want %+v", got.events[0], want)
	}
	assert.False(t, got.streamStartedAt.IsZero())
	assert.Equal(t, watchEndpoint, got.endpoint)
	assert.Equal(t, uint64(1<<63+1), got.clusterID)
	assert.Equal(t, quorum.MemberID(1<<63+2), got.memberID)
}

func TestWatchStream_StopsAtUnexpectedMessage(t *testing.T) {
	for name, tc := range map[string]struct {
		script watchScript
		want   SkipReason
	}{
		"create response without a request": {watchScript{createdResponse(1, 10)}, SkipUnsupported},
		"create response with an ID in use": {watchScript{createRequest(0), createdResponse(0, 10)}, SkipUnsupported},
		"create response without a header": {
			watchScript{createRequest(0), &pb.WatchResponse{WatchId: 1, Created: true}}, SkipUnsupported,
		},
		"empty response":        {watchScript{&pb.WatchResponse{}}, SkipUnsupported},
		"event without a key":   {watchScript{&pb.WatchResponse{Events: []*mvccpb.Event{{}}}}, SkipUnsupported},
		"interleaved fragments": {watchScript{fragmentResponse(0, 11), eventsResponse(1, 11)}, SkipUnsupported},
		"progress in fragments": {watchScript{fragmentResponse(0, 11), progressResponse(0, 11)}, SkipUnsupported},
		"fragment without events": {
			watchScript{&pb.WatchResponse{Header: watchHeader(10), Fragment: true}}, SkipUnsupported,
		},
		"events in a create response": {
			watchScript{&pb.WatchResponse{Created: true, Events: parseEvents("11+k")}}, SkipUnsupported,
		},
		"events in a cancel response": {
			watchScript{&pb.WatchResponse{Canceled: true, Events: parseEvents("11+k")}}, SkipUnsupported,
		},
		"watch with the ID of -1": {
			watchScript{createRequestWith(&pb.WatchCreateRequest{WatchId: -1})}, SkipUnsupported,
		},
		"oversized key": {
			watchScript{createRequestWith(&pb.WatchCreateRequest{Key: make([]byte, maxWatchRequestSize)})},
			SkipOverloaded,
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := newWatchFixture(t)
			f.createWatches(1)
			if f.feed(tc.script...) {
				t.Error("the inspection continued")
			}
			f.end()
			if f.skipped(WatchOrder, tc.want) != 1 || f.skipped(WatchCompleteness, tc.want) != 1 {
				t.Errorf("the stream was not counted as %s under both guarantees", tc.want)
			}
		})
	}
}

func TestWatchStream_StopsAtMalformedMessage(t *testing.T) {
	f := newWatchFixture(t)
	f.stream.RequestData([]byte{0, 0}, 2, true)
	assert.False(t, f.isChecking())
	f.openStream()
	f.stream.ResponseData([]byte{0, 0}, 2, true)
	assert.False(t, f.isChecking())
	f.stream.End(-1, true)
	assert.Equal(t, 2, int(f.skipped(WatchOrder, SkipUnsupported)))
	assert.Zero(t, f.skipped(WatchOrder, SkipOverloaded), "a stream is counted only once")
}

func TestWatchStream_ChecksOrderWithoutCompleteness(t *testing.T) {
	f := newWatchFixture(t)
	f.checker = New(Config{Registerer: prometheus.NewRegistry()})
	f.openStream()
	f.mustFeed(createRequest(0), createdResponse(0, 10), progressResponse(0, 12), eventsResponse(0, 12, 13))
	f.stream.End(-1, true)
	assert.Equal(t, "event_after_progress_notification 12<13", f.formatViolations())
	assert.Equal(t, 3, int(testutil.ToFloat64(f.checker.metrics.checks[WatchOrder])))
	assert.Zero(t, f.skipped(WatchCompleteness, SkipOverloaded))
}

func TestWatchStream_CountsInterruption(t *testing.T) {
	f := newWatchFixture(t)
	f.stream.End(-1, true)
	if got := f.skipped(WatchOrder, SkipOverloaded); got != 1 {
		t.Errorf("got %v interrupted streams, want 1", got)
	}
}

func TestWatchStream_BoundsWorkPerNotification(t *testing.T) {
	const count = 3 * maxWatchesPerNotification
	f := newWatchFixture(t)
	f.createWatches(count)

	selectors := map[*watchEventSelector]bool{}
	for revision := int64(11); revision <= 13; revision++ {
		f.spans = nil
		f.mustFeed(progressResponse(streamWideID, revision))
		if len(f.spans) != maxWatchesPerNotification {
			t.Fatalf("a notification produced %d spans, want %d", len(f.spans), maxWatchesPerNotification)
		}
		for _, span := range f.spans {
			selectors[span.selector] = true
		}
	}
	if len(selectors) != count {
		t.Errorf("the notifications reached %d watches, want %d", len(selectors), count)
	}

	// The last notification was not applied to watch 0 when it arrived.
	f.mustFeed(eventsResponse(0, 13))
	if got, want := f.formatViolations(), "event_after_progress_notification 13<14"; got != want {
		t.Errorf("got violations %q, want %q", got, want)
	}
}

func TestWatchStream_SkipsSpanOfOversizedResponse(t *testing.T) {
	f := newWatchFixture(t)
	f.createWatches(1)
	before := f.checker.watchState.usedBytes.Load()
	f.mustFeed(fragmentResponse(0, slices.Repeat([]int64{11}, maxSpanEvents)...), eventsResponse(0, 11))
	if got := f.checker.watchState.usedBytes.Load(); got != before {
		t.Errorf("%d bytes are reserved after the response, want %d", got, before)
	}
	f.mustFeed(eventsResponse(0, 12))
	if got, want := f.formatSpans(), "11-12[12]"; got != want || f.skipped(WatchCompleteness, SkipOverloaded) != 1 {
		t.Errorf("got spans %q, want %q and one skipped response", got, want)
	}
}

// feedWithoutDecoderMemory is like mustFeed while another call holds all of the connection's memory.
func (f *watchFixture) feedWithoutDecoderMemory(messages ...proto.Message) {
	f.tb.Helper()
	const get = pb.KV_Range_FullMethodName
	other := f.decoder.Start(inspect.Call{Method: get}, f.checker.NewConn(watchEndpoint).StartCall(get))
	defer other.End(0, false)
	other.RequestData(make([]byte, cluster.MaxResponseBytes), cluster.MaxResponseBytes+1, false)
	f.mustFeed(messages...)
}

// A span that covered a revision of the lost response would make its event appear to be missing.
func TestWatchStream_ContinuesAfterResponseLostToMemoryLimit(t *testing.T) {
	// The last event of such a response is too large to be decoded without memory. Its header is at 13.
	large := func(response *pb.WatchResponse) *pb.WatchResponse {
		response.Header.Revision = 13
		response.Events[len(response.Events)-1].Kv.Value = make([]byte, 1000)
		return response
	}
	for name, script := range map[string]watchScript{
		"whole response":  {large(eventsResponse(1, 11, 12, 13))},
		"first fragment":  {large(fragmentResponse(1, 11, 12)), eventsResponse(1, 12, 13)},
		"middle fragment": {fragmentResponse(1, 11), large(fragmentResponse(1, 12)), eventsResponse(1, 13)},
		"last fragment":   {fragmentResponse(1, 11, 12), large(eventsResponse(1, 12, 13))},
	} {
		t.Run(name, func(t *testing.T) {
			for _, partSize := range []int{1, 100} {
				f := newWatchFixture(t)
				f.partSize = partSize
				f.createWatches(2)
				f.feedWithoutDecoderMemory(script...)
				f.mustFeed(eventsResponse(0, 11), eventsResponse(1, 14), progressResponse(1, 15))
				assert.Empty(t, f.formatViolations())
				assert.Equal(t, "10-11[11] 13-14[14] 14-15[]", f.formatSpans())
				assert.Equal(t, 1, int(f.skipped(WatchOrder, SkipOverloaded)))
				assert.Equal(t, 1, int(f.skipped(WatchCompleteness, SkipOverloaded)))

				f.mustFeed(eventsResponse(1, 14))
				assert.Equal(t, "event_out_of_order 14<15", f.formatViolations())
				f.end()
			}
		})
	}
}

// A member that is catching up sends events far below the revision in the header.
func TestWatchStream_AcceptsEventsBelowHeaderOfLostResponse(t *testing.T) {
	f := newWatchFixture(t)
	f.partSize = 100
	f.createWatches(1)
	f.feedWithoutDecoderMemory(benchmarkResponse(0, 11, 1))
	f.mustFeed(eventsResponse(0, 12))
	assert.Equal(t, 1, int(f.skipped(WatchOrder, SkipOverloaded)))
	assert.Empty(t, f.formatViolations())
}

func liveHeapBytes() int64 {
	var stats runtime.MemStats
	runtime.GC()
	runtime.GC() // empties the victim caches of sync.Pool
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}

func TestWatchStream_BoundsFloodOfCreateRequests(t *testing.T) {
	f := newWatchFixture(t)
	request := createRequestWith(&pb.WatchCreateRequest{Key: make([]byte, 8<<10)})
	const requestsPerStream = maxStreamBytes / (8 << 10)
	flood := func(n int) { f.mustFeed(slices.Repeat(watchScript{request}, n)...) }
	flood(2 * requestsPerStream)
	if got := f.checker.watchState.usedBytes.Load(); got > maxStreamBytes {
		t.Errorf("one stream has reserved %d bytes, want at most %d", got, maxStreamBytes)
	}
	f.end()

	// Streams that are each within their own limit exhaust the total.
	const streamCount = 2 * maxWatchBytes / maxStreamBytes
	for range streamCount {
		f.openStream()
		flood(requestsPerStream / 2)
	}
	for range (16 << 10) / streamOverhead {
		f.openStream()
	}
	if got := f.checker.watchState.usedBytes.Load(); got > maxWatchBytes || f.stream != nil {
		t.Errorf("%d bytes are reserved, want at most %d and no inspector for a new stream", got, maxWatchBytes)
	}
}

// A stream can stay open for months, so another client must not be able to end
// its checking by exhausting the shared memory for a moment.
func TestWatchStream_SkipsOnlyNewWatchesWhileMemoryIsExhausted(t *testing.T) {
	f := newWatchFixture(t)
	withoutMemory := func(messages ...proto.Message) {
		f.checker.watchState.usedBytes.Add(maxWatchBytes)
		defer f.checker.watchState.usedBytes.Add(-maxWatchBytes)
		f.mustFeed(messages...)
	}
	f.mustFeed(createRequest(3), createdResponse(0, 10), createRequest(20))
	withoutMemory(createdResponse(1, 10), createRequest(30), createRequest(30))
	f.mustFeed(createRequest(5), createdResponse(2, 10), rejectedResponse(-1), createdResponse(3, 10),
		eventsResponse(0, 3), eventsResponse(1, 20), eventsResponse(2, 30), eventsResponse(3, 4))
	withoutMemory(createRequest(3), createdResponse(4, 10), eventsResponse(0, 4, 5))
	f.end()

	if got, want := f.formatViolations(), "event_before_start_revision 4<5"; got != want {
		t.Errorf("got violations %q, want %q", got, want)
	}
	if got, want := f.formatSpans(), "2-3[3]"; got != want {
		t.Errorf("got spans %q, want %q", got, want)
	}
	if got := f.skipped(WatchOrder, SkipOverloaded); got != 4 {
		t.Errorf("got %v skipped watches, want 4", got)
	}
}

func TestWatchStream_ReleasesMemoryOfEndedWatches(t *testing.T) {
	f := newWatchFixture(t)
	f.partSize = 3
	before := f.checker.watchState.usedBytes.Load()
	for id := int64(0); id < 300; id += 3 {
		f.mustFeed(createRequest(0), rejectedResponse(-1), createRequest(-1), createdResponse(id, 10),
			createRequest(0), createdResponse(id+1, 10), cancelRequest(id+1), canceledResponse(id+1),
			createRequest(0), createdResponse(id+2, 10), canceledResponse(id+2))
	}
	if got := f.checker.watchState.usedBytes.Load() - before; got != mapEntryOverhead {
		t.Errorf("%d bytes remain reserved, want %d", got, mapEntryOverhead)
	}
}

func TestWatchStream_MemoryOf10000Watches(t *testing.T) {
	const watchCount = 10_000
	for _, streamCount := range []int{1, watchCount} {
		f := newWatchFixture(t)
		streams := make([]inspect.Inspector, streamCount)
		resp := eventsResponse(0, 11, 12)
		for _, event := range resp.Events {
			event.Kv.Key = make([]byte, 64)
		}
		before := liveHeapBytes()
		for i := range streams {
			f.openStream()
			streams[i] = f.stream
			f.createWatches(watchCount / streamCount)
			f.mustFeed(resp)
			f.spans = nil
		}
		used, reserved := liveHeapBytes()-before, f.checker.watchState.usedBytes.Load()
		runtime.KeepAlive(streams)
		t.Logf("%d streams: %.1f MiB used, %.1f MiB reserved",
			streamCount, float64(used)/(1<<20), float64(reserved)/(1<<20))
		if used > reserved || used > 15<<20 {
			t.Errorf("%d streams use %d bytes, want at most 15 MiB and the %d reserved", streamCount, used, reserved)
		}
	}
}

// discardSpans is a missingEventChecker that does nothing.
type discardSpans struct{}

func (discardSpans) submitSpan(watchSpan) {}

// benchmarkResponse returns a response with count events of 1 KiB.
func benchmarkResponse(id, revision int64, count int) *pb.WatchResponse {
	resp := eventsResponse(id, slices.Repeat([]int64{revision}, count)...)
	for _, event := range resp.Events {
		event.Kv.Key, event.Kv.Value = []byte("/registry/configmaps/default/example-00000"), make([]byte, 1<<10)
	}
	return resp
}

// BenchmarkWatchStream_Events measures the cost of an event of 1 KiB on a
// stream with 1,000 watches.
func BenchmarkWatchStream_Events(b *testing.B) {
	const watchCount = 1000
	for _, bc := range []struct {
		name   string
		events int
		spans  missingEventChecker
	}{
		{"1 per response", 1, nil},
		{"10 per response", 10, nil},
		{"1 per response with spans", 1, discardSpans{}},
	} {
		b.Run(bc.name, func(b *testing.B) {
			f := newWatchFixture(b)
			f.checker.watchState.missingEventChecker = bc.spans
			f.openStream()
			f.createWatches(watchCount)
			var messages [][]byte
			for id := range int64(watchCount) {
				messages = append(messages, encodeWatchMessage(b, benchmarkResponse(id, 1_000_000, bc.events)))
			}
			watches := make([]*watch, watchCount)
			for id, w := range f.consumer.(*watchStream).watches {
				watches[id] = w
			}
			b.ReportAllocs()
			for i := 0; b.Loop(); i = (i + 1) % watchCount {
				// Rewinding the watch allows the same message to be used again.
				watches[i].position, watches[i].completenessCursorRevision = watchPosition{}, 0
				f.stream.ResponseData(messages[i], len(messages[i]), true)
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N*bc.events), "ns/event")
			if got := f.formatViolations(); got != "" {
				b.Errorf("got violations %q, want none", got)
			}
		})
	}
}
