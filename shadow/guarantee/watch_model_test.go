package guarantee

import (
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
)

// A watchModel is a model of a watch stream on a correct etcd member. It has
// the same queues as etcd, and an input determines the order in which they are
// served, so it produces the races that etcd's goroutines can produce.
type watchModel struct {
	fixture *watchFixture
	input   []byte

	// history holds the events of each revision. Revisions 0 and 1 have none.
	history   [][]*mvccpb.Event
	compacted int64

	watchers map[int64]*modelWatcher
	nextID   int64

	requests  []*pb.WatchRequest  // seen by the tap, but not yet by the member
	control   []*pb.WatchResponse // create and cancel responses
	data      []*pb.WatchResponse // events and progress notifications
	announced map[int64]bool
	held      map[int64][]*pb.WatchResponse // for IDs that are not announced
	sent      []*pb.WatchResponse           // not yet seen by the tap
}

type modelWatcher struct {
	request      *pb.WatchCreateRequest
	nextRevision int64
	isCompacted  bool
}

// choose consumes a byte of the input, and returns a number below n.
func (m *watchModel) choose(n int) int64 {
	if len(m.input) == 0 {
		return 0
	}
	b := m.input[0]
	m.input = m.input[1:]
	return int64(int(b) % n)
}

func (m *watchModel) revision() int64 { return int64(len(m.history) - 1) }

func popFront[T any](queue *[]T) T {
	front := (*queue)[0]
	*queue = (*queue)[1:]
	return front
}

func (m *watchModel) step() {
	switch action := m.choose(16); {
	case action < 3:
		m.sendRequest()
	case action < 4:
		m.write()
	case action < 6 && len(m.requests) > 0:
		m.serveRequest(popFront(&m.requests))
	case action < 8 && len(m.watchers) > 0:
		ids := slices.Sorted(maps.Keys(m.watchers))
		m.advance(ids[m.choose(len(ids))])
	case action < 10 && len(m.control) > 0:
		m.sendControl(popFront(&m.control))
	case action < 12 && len(m.data) > 0:
		m.sendData(popFront(&m.data))
	case len(m.sent) > 0:
		m.fixture.mustFeed(popFront(&m.sent))
	}
}

func (m *watchModel) sendRequest() {
	var req *pb.WatchRequest
	switch m.choose(6) {
	case 0:
		req = cancelRequest(m.choose(int(m.nextID) + 2))
	case 1, 2, 3:
		req = progressRequest()
	default:
		req = createRequestWith(&pb.WatchCreateRequest{
			Key:           []byte{'a' + byte(m.choose(2))},
			RangeEnd:      [][]byte{nil, {0}, {'c'}}[m.choose(3)],
			StartRevision: m.choose(2) * m.choose(len(m.history)+2),
			Filters:       []pb.WatchCreateRequest_FilterType{pb.WatchCreateRequest_FilterType(m.choose(5))},
			WatchId:       max(0, m.choose(12)-8),
		})
	}
	m.fixture.partSize = 1 + int(m.choose(256))
	m.fixture.mustFeed(req)
	m.requests = append(m.requests, req)
}

// write commits a revision, and sometimes compacts the history.
func (m *watchModel) write() {
	var events []*mvccpb.Event
	for key := m.choose(3); key < 3; key += 1 + m.choose(3) {
		events = append(events, &mvccpb.Event{
			Type: mvccpb.Event_EventType(m.choose(2)),
			Kv:   &mvccpb.KeyValue{Key: []byte{'a' + byte(key)}, ModRevision: m.revision() + 1},
		})
	}
	m.history = append(m.history, events)
	if m.choose(32) == 31 {
		m.compacted = m.revision()
	}
}

func (m *watchModel) serveRequest(req *pb.WatchRequest) {
	switch {
	case req.GetCreateRequest() != nil:
		m.create(req.GetCreateRequest())
	case req.GetCancelRequest() != nil:
		if id := req.GetCancelRequest().WatchId; m.watchers[id] != nil {
			delete(m.watchers, id)
			m.control = append(m.control, canceledResponse(id))
		}
	case len(m.watchers) > 0:
		for _, w := range m.watchers {
			if !m.allowsProgress(w) {
				return
			}
		}
		m.data = append(m.data, progressResponse(streamWideID, m.revision()))
	}
}

func (m *watchModel) allowsProgress(w *modelWatcher) bool {
	return w.nextRevision > m.revision() && w.request.StartRevision <= m.revision()
}

func (m *watchModel) create(req *pb.WatchCreateRequest) {
	id := req.WatchId
	if id == 0 {
		for m.watchers[m.nextID] != nil {
			m.nextID++
		}
		id = m.nextID
		m.nextID++
	} else if m.watchers[id] != nil {
		m.control = append(m.control, rejectedResponse(-1))
		return
	}
	w := &modelWatcher{request: req, nextRevision: req.StartRevision}
	if req.StartRevision == 0 {
		w.nextRevision = m.revision() + 1
	}
	m.watchers[id] = w
	if m.choose(4) == 3 {
		m.write() // before the member reads the revision for the header
	}
	m.control = append(m.control, createdResponse(id, m.revision()))
}

// advance queues the next events of a watch, a progress notification, or its
// cancellation by compaction.
func (m *watchModel) advance(id int64) {
	switch w := m.watchers[id]; {
	case w.isCompacted:
	case w.nextRevision < m.compacted:
		w.isCompacted = true
		m.data = append(m.data,
			&pb.WatchResponse{Header: watchHeader(0), WatchId: id, Canceled: true, CompactRevision: m.compacted})
	case m.allowsProgress(w):
		m.data = append(m.data, progressResponse(id, m.revision()))
	case w.nextRevision <= m.revision():
		to := m.revision() - m.choose(int(m.revision()-w.nextRevision)+1)
		if events := m.eventsBetween(newWatchEventSelector(w.request), w.nextRevision-1, to); len(events) > 0 {
			m.data = append(m.data, &pb.WatchResponse{Header: watchHeader(m.revision()), WatchId: id, Events: events})
		}
		w.nextRevision = to + 1
	}
}

// eventsBetween returns the matching events of the revisions in (from, to].
func (m *watchModel) eventsBetween(selector *watchEventSelector, from, to int64) []*mvccpb.Event {
	return slices.DeleteFunc(slices.Concat(m.history[from+1:to+1]...), func(event *mvccpb.Event) bool {
		return !selector.matches(string(event.Kv.Key), event.Type == mvccpb.Event_DELETE)
	})
}

func (m *watchModel) sendControl(resp *pb.WatchResponse) {
	m.sent = append(m.sent, resp)
	m.announced[resp.WatchId] = !resp.Canceled
	if !resp.Canceled {
		m.sent = append(m.sent, m.held[resp.WatchId]...)
		delete(m.held, resp.WatchId)
	}
}

func (m *watchModel) sendData(resp *pb.WatchResponse) {
	if resp.WatchId != streamWideID && !m.announced[resp.WatchId] {
		m.held[resp.WatchId] = append(m.held[resp.WatchId], resp)
		return
	}
	for len(resp.Events) > 1 && m.choose(2) == 1 {
		m.sent = append(m.sent,
			&pb.WatchResponse{Header: resp.Header, WatchId: resp.WatchId, Fragment: true, Events: resp.Events[:1]})
		resp.Events = resp.Events[1:]
	}
	m.sent = append(m.sent, resp)
}

// randomModelInput returns a reproducible input for a watchModel.
func randomModelInput(seed byte) []byte {
	input := make([]byte, 600)
	_, _ = rand.NewChaCha8([32]byte{seed}).Read(input)
	return input
}

func TestWatchStream_AcceptsCorrectMember(t *testing.T) {
	for seed := range byte(255) {
		runWatchModel(t, randomModelInput(seed))
	}
}

func FuzzWatchStream_CorrectMember(f *testing.F) {
	for seed := range byte(4) {
		f.Add(randomModelInput(seed))
	}
	f.Fuzz(runWatchModel)
}

// runWatchModel verifies that a correct member causes no violation other than
// an early progress notification, and that every span lists exactly the events
// that the history has for it.
func runWatchModel(t *testing.T, input []byte) {
	m := &watchModel{
		fixture:   newWatchFixture(t),
		input:     input[:min(len(input), 4<<10)],
		history:   make([][]*mvccpb.Event, 2),
		watchers:  map[int64]*modelWatcher{},
		announced: map[int64]bool{},
		held:      map[int64][]*pb.WatchResponse{},
	}
	for len(m.input) > 0 {
		m.step()
	}
	m.fixture.end()

	for _, event := range m.fixture.checker.LatestEvents() {
		if event.Reason != ReasonEarlyProgressNotification {
			t.Errorf("got violation %+v", event.Violation)
		}
	}
	for _, span := range m.fixture.spans {
		want := summarizeResponse(&pb.WatchResponse{
			Events: m.eventsBetween(span.selector, span.afterRevision, span.throughRevision),
		})
		if !slices.Equal(span.events, want.events) {
			t.Errorf("got events %v in (%d, %d], want %v", span.events, span.afterRevision, span.throughRevision,
				want.events)
		}
	}
}

// FuzzWatchStream_ArbitraryMessages verifies that no sequence of messages causes
// a panic, an invalid span or a leak of reserved memory. In the input, each
// message is preceded by its direction and part size, and by its length.
func FuzzWatchStream_ArbitraryMessages(f *testing.F) {
	var seed []byte
	for _, m := range []proto.Message{
		createRequest(3), createdResponse(0, 10), progressRequest(), createRequest(0), createdResponse(1, 10),
		fragmentResponse(0, 3), eventsResponse(0, 3, 4), progressResponse(streamWideID, 10), progressResponse(1, 11),
		cancelRequest(0), canceledResponse(0), createRequest(0), rejectedResponse(-1),
	} {
		flags := byte(8)
		if _, isRequest := m.(*pb.WatchRequest); isRequest {
			flags++
		}
		message := encodeWatchMessage(f, m)
		seed = append(append(seed, flags, byte(len(message))), message...)
	}
	f.Add(seed)

	f.Fuzz(func(t *testing.T, input []byte) {
		fixture := newWatchFixture(t)
		for len(input) >= 2 {
			flags, size := int(input[0]), min(int(input[1]), len(input)-2)
			feed := fixture.stream.ResponseData
			if flags%2 == 1 {
				feed = fixture.stream.RequestData
			}
			feedInParts(feed, input[2:2+size], 1+flags/2)
			input = input[2+size:]
		}
		fixture.end()

		for _, span := range fixture.spans {
			isOutside := func(event watchEvent) bool {
				return event.revision <= span.afterRevision || event.revision > span.throughRevision
			}
			if span.afterRevision < 0 {
				t.Errorf("span %+v starts at a negative revision", span)
			}
			if span.afterRevision >= span.throughRevision {
				t.Errorf("span %+v covers no revisions", span)
			}
			if slices.ContainsFunc(span.events, isOutside) {
				t.Errorf("span %+v has an event outside its revisions", span)
			}
		}
	})
}
