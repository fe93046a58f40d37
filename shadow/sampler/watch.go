package sampler

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/shadow/internal/decode"
)

// A watchCall is the [decode.Consumer] of a Watch call. It samples each response as a call of its own.
type watchCall struct {
	call
	// isInResponse is set once part of a response has arrived, and isAdmitted if that response is sampled.
	isInResponse, isAdmitted bool

	// numToSkip is the current backoff, in responses, and numSkipped is how many of them have been
	// skipped so far. See admit.
	numToSkip, numSkipped uint8
}

// WantsRequest implements [decode.Consumer]. It returns false, because the events name their keys.
func (*watchCall) WantsRequest() bool { return false }

// OnRequest implements [decode.Consumer].
func (*watchCall) OnRequest(decode.Request) {}

// WantsRecords implements [decode.Consumer].
func (w *watchCall) WantsRecords(int) bool {
	if !w.isInResponse {
		w.isInResponse, w.isAdmitted = true, w.admit()
	}
	return w.isAdmitted && !w.response.list.isFull()
}

// OnPart implements [decode.Consumer].
func (w *watchCall) OnPart(part proto.Message) {
	if response, ok := part.(*pb.WatchResponse); ok && w.isAdmitted {
		for _, event := range response.GetEvents() {
			w.response.list.add(event.GetKv())
		}
	}
}

// OnResponse implements [decode.Consumer].
func (w *watchCall) OnResponse(end decode.Response) {
	switch {
	case !w.isAdmitted:
	case end.Loss == decode.OverLimit:
		w.sampler.cfg.Metrics.countDrops(dropMemory, 1)
	default:
		w.submit(tasksForEvents(w.response.list.records()), w.response.list.bytes)
	}
	w.response, w.isInResponse, w.isAdmitted = response{}, false, false
}

// End implements [decode.Consumer]. It drops a partly received response as incomplete.
func (w *watchCall) End(int, bool) {
	if w.isAdmitted {
		w.sampler.cfg.Metrics.countDrops(dropIncomplete, 1)
	}
}

// admit decides whether to sample the next response.
//
// With many watchers, consulting the rate limiter would be much of the cost of relaying a response.
// admit therefore backs off linearly: after n consecutive refusals, it skips n responses without
// consulting the limiter. The backoff counts responses instead of time, because reading the clock
// is part of the cost.
func (w *watchCall) admit() bool {
	const maxSkipped = 15
	if w.numSkipped < w.numToSkip {
		w.numSkipped++
		return false
	}

	// Count the skipped responses in bulk, to keep the metric off the fast path.
	w.sampler.cfg.Metrics.countCalls(TriggerWatch, dropRateLimited, int(w.numSkipped))

	// Lengthen the backoff, unless this response is admitted.
	w.numToSkip = min(w.numToSkip+1, maxSkipped)
	w.numSkipped = 0
	if w.sampler.admit(TriggerWatch) {
		w.numToSkip = 0
	}
	return w.numToSkip == 0
}
