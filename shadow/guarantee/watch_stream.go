package guarantee

import (
	"cmp"
	"container/list"
	"slices"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config/endpoint"
)

// streamWideID is the watch ID of a progress notification that applies to all
// watches of a stream.
const streamWideID = -1

// maxWatchesPerNotification limits the work for a progress notification that
// applies to all watches of a stream. The notification is checked immediately
// against this many watches, in rotation. Each of the other watches is checked
// against the latest such notification just before its own next response is
// processed.
const maxWatchesPerNotification = 64

// crossStreamWatchState holds the state that all watch streams share.
type crossStreamWatchState struct {
	// missingEventChecker receives the events of every client watch, as [watchSpan]
	// values, for the completeness check. It is nil if that check is disabled, and
	// must be set before the first stream starts.
	missingEventChecker missingEventChecker
	// usedBytes is the memory that all streams have reserved.
	usedBytes atomic.Int64
}

// A watch is the state of one watch of a client.
type watch struct {
	position watchPosition
	// createdRevision is the revision in the header of the create response.
	createdRevision int64

	// createRequestOrdinal is the position of the watch's create request among
	// those of the stream, starting at 1.
	createRequestOrdinal int64
	// progressRequestCountAtCreate is the number of progress requests that the
	// client sent on the stream before this watch's create request.
	progressRequestCountAtCreate int64
	// appliedStreamWideProgressSeq is the value of
	// watchStream.streamWideProgressSeq when a stream-wide progress notification
	// was last applied to this watch, or when the watch was created. If the two
	// differ, the latest notification has yet to be applied.
	appliedStreamWideProgressSeq int64
	// hasEventOrPerWatchProgress is true once an event or a progress notification
	// with the watch's own ID has arrived.
	hasEventOrPerWatchProgress bool

	// selector describes the events that the watch has requested. It is nil if the
	// completeness check is disabled. completenessCursorRevision is the revision up
	// to which the watch has been submitted to that check or exempted from it, so
	// the next [watchSpan] starts after it.
	selector                   *watchEventSelector
	completenessCursorRevision int64

	// progressRotationElement is the watch's element in
	// watchStream.streamWideProgressRotation.
	progressRotationElement *list.Element
}

// reservedBytes returns the memory that is reserved for w.
func (w *watch) reservedBytes() int {
	if w.selector == nil {
		return watchOverhead
	}
	return watchOverhead + len(w.selector.key) + len(w.selector.rangeEnd)
}

// A watchStream follows the requests and responses of one Watch call of a
// client. It checks the order of each watch's responses, and submits their
// events to the completeness check if that is enabled. It implements
// [CallInspector].
type watchStream struct {
	checker           *Checker
	endpoint          endpoint.Endpoint
	startedAt         time.Time // zero if the completeness check is disabled
	budget            streamMemoryBudget
	isCheckingStopped bool
	// orderChecks counts the events and progress notifications that were checked
	// against the watch_order rule. Keeping the counter here avoids a map lookup
	// for each response.
	orderChecks prometheus.Counter

	// partialRequest holds the parts of an incomplete request.
	partialRequest        []byte
	scanner               watchResponseScanner
	currentResponseEvents responseEventBuffer

	// numCreateRequests and numCreateResponses count the stream's create requests
	// and the responses to them. A member responds to each create request once,
	// and in order, so the counts match a response with its request.
	numCreateRequests, numCreateResponses int64
	// pendingCreates holds the watches whose create requests have no response yet.
	// It omits the watches that were skipped because of a memory limit.
	pendingCreates list.List
	// watches holds the watches that are being checked, by ID.
	// streamWideProgressRotation holds the same watches, in the order in which the
	// next stream-wide progress notification is applied to them.
	watches                    map[int64]*watch
	streamWideProgressRotation list.List
	// peakWatchCount is the highest number of entries that watches has had.
	peakWatchCount int
	// highestCanceledID is the highest watch ID in a cancel request, and at least
	// -1. A watch that is later created with an ID up to this one is not checked,
	// because it may be reusing the ID of a canceled watch.
	highestCanceledID int64

	// progressRequestCount counts the client's progress requests.
	// streamWideProgressSeq counts the progress notifications that apply to all
	// watches of the stream, and streamWideProgressRevision is the revision of the
	// latest one.
	progressRequestCount       int64
	streamWideProgressSeq      int64
	streamWideProgressRevision int64

	// isInFragmentedResponse is true if the previous response was a fragment for
	// the watch with the ID fragmentedWatchID.
	isInFragmentedResponse bool
	fragmentedWatchID      int64
}

// startWatchStream returns the inspector for a Watch call, or nil if the memory
// for watch streams is exhausted.
func (c *Checker) startWatchStream(ep endpoint.Endpoint) CallInspector {
	budget := streamMemoryBudget{totalReservedBytes: &c.watchState.usedBytes}
	if !budget.reserve(streamOverhead) {
		c.recordWatchSkipped(SkipOverloaded)
		return nil
	}
	s := &watchStream{checker: c, endpoint: ep, budget: budget, watches: map[int64]*watch{}, highestCanceledID: -1}
	s.orderChecks = c.metrics.checks[WatchOrder]
	s.currentResponseEvents.budget = &s.budget
	if c.watchState.missingEventChecker != nil {
		s.startedAt = time.Now()
		s.scanner.events = &s.currentResponseEvents
	}
	return s
}

// recordWatchSkipped counts a watch or stream as skipped for [WatchOrder], and
// also for [WatchCompleteness] if that check is enabled.
func (c *Checker) recordWatchSkipped(reason SkipReason) {
	c.recordSkipped(WatchOrder, reason)
	if c.watchState.missingEventChecker != nil {
		c.recordSkipped(WatchCompleteness, reason)
	}
}

// stopChecking ends the checking of the stream, and counts it as skipped. It
// always returns false, which RequestData and ResponseData return to end the
// inspection.
func (s *watchStream) stopChecking(reason SkipReason) (keepInspecting bool) {
	s.isCheckingStopped = true
	s.checker.recordWatchSkipped(reason)
	return false
}

// End implements [CallInspector].
func (s *watchStream) End(_ int, wasInterrupted bool) {
	if wasInterrupted && !s.isCheckingStopped {
		s.stopChecking(SkipOverloaded)
	}
	s.budget.release(s.budget.streamReservedBytes)
}

// RequestData implements [CallInspector].
func (s *watchStream) RequestData(data []byte, messageSize int, isLast bool) (keepInspecting bool) {
	if messageSize > maxWatchRequestSize {
		return s.stopChecking(SkipOverloaded)
	}
	if s.partialRequest == nil && isLast {
		return s.handleRequest(data)
	}
	if !s.budget.reserve(len(data)) {
		return s.stopChecking(SkipOverloaded)
	}
	s.partialRequest = append(s.partialRequest, data...)
	if !isLast {
		return true
	}
	message := s.partialRequest
	s.partialRequest = nil
	s.budget.release(messageSize)
	return s.handleRequest(message)
}

func (s *watchStream) handleRequest(message []byte) (keepInspecting bool) {
	req, ok := decodeWatchRequest(message)
	if !ok {
		return s.stopChecking(SkipUnsupported)
	}
	switch union := req.RequestUnion.(type) {
	case *pb.WatchRequest_CreateRequest:
		return s.handleCreateRequest(union.CreateRequest)
	case *pb.WatchRequest_CancelRequest:
		// Stop checking the watch now instead of at the cancel response, because a
		// stream-wide notification that no longer covers the watch can overtake that
		// response.
		id := union.CancelRequest.WatchId
		s.highestCanceledID = max(s.highestCanceledID, id)
		s.removeWatch(id)
	case *pb.WatchRequest_ProgressRequest:
		s.progressRequestCount++
	}
	return true
}

func (s *watchStream) handleCreateRequest(req *pb.WatchCreateRequest) (keepInspecting bool) {
	if req.WatchId == streamWideID {
		// The client has requested the watch ID -1, which also marks stream-wide
		// progress notifications. etcd accepts this ID, so stop checking the stream:
		// the watch's own notifications would be indistinguishable from stream-wide
		// ones.
		return s.stopChecking(SkipUnsupported)
	}
	s.numCreateRequests++
	w := &watch{
		position:                     watchPosition{startRevision: req.StartRevision},
		createRequestOrdinal:         s.numCreateRequests,
		progressRequestCountAtCreate: s.progressRequestCount,
	}
	if s.checker.watchState.missingEventChecker != nil {
		w.selector = newWatchEventSelector(req)
	}
	if !s.budget.reserve(w.reservedBytes()) {
		// Skip only this watch and keep checking the stream, because the memory
		// shortage may be brief and may have been caused by another client.
		s.checker.recordWatchSkipped(SkipOverloaded)
		return true
	}
	s.pendingCreates.PushBack(w)
	return true
}

// removeWatch stops checking the watch with the given ID, if there is one.
func (s *watchStream) removeWatch(id int64) {
	if w := s.watches[id]; w != nil {
		delete(s.watches, id)
		s.streamWideProgressRotation.Remove(w.progressRotationElement)
		s.budget.release(w.reservedBytes())
	}
}

// ResponseData implements [CallInspector].
func (s *watchStream) ResponseData(data []byte, messageSize int, isLast bool) (keepInspecting bool) {
	if !s.scanner.scan(data, messageSize, isLast) {
		return s.stopChecking(SkipUnsupported)
	}
	if !isLast {
		return true
	}
	r := &s.scanner.response
	if !s.isWellFormedResponse(r) {
		return s.stopChecking(SkipUnsupported)
	}
	s.isInFragmentedResponse = r.isFragment
	s.fragmentedWatchID = r.watchID

	switch {
	case r.isCreated:
		s.handleCreated(r)
	case r.isCanceled:
		s.removeWatch(r.watchID)
	case r.eventCount > 0:
		s.handleEvents(r)
	case r.watchID == streamWideID:
		s.handleStreamWideProgress(r.headerRevision)
	default:
		if w := s.lookUpAndApplyPendingProgress(r.watchID); w != nil {
			s.applyProgress(w, r.headerRevision, false)
		}
	}
	return true
}

// isWellFormedResponse reports whether r has the form of a response from etcd.
// A member sends the fragments of a response consecutively.
func (s *watchStream) isWellFormedResponse(r *watchResponse) bool {
	switch {
	case r.eventCount > 0:
		continuesFragments := !s.isInFragmentedResponse || r.watchID == s.fragmentedWatchID
		return continuesFragments && r.lowestEventRevision > 0 && !r.isCreated && !r.isCanceled
	case r.isFragment || s.isInFragmentedResponse:
		return false
	case r.isCreated:
		isExpected := s.numCreateResponses < s.numCreateRequests
		return isExpected && (r.isCanceled || (r.headerRevision > 0 && s.watches[r.watchID] == nil))
	default:
		return r.isCanceled || r.headerRevision > 0
	}
}

// handleCreated matches a create response with its request, and starts checking
// the watch if that is possible.
func (s *watchStream) handleCreated(r *watchResponse) {
	s.numCreateResponses++
	oldest := s.pendingCreates.Front()
	if oldest == nil || oldest.Value.(*watch).createRequestOrdinal != s.numCreateResponses {
		// This response is for a watch that handleCreateRequest has skipped.
		return
	}
	w := s.pendingCreates.Remove(oldest).(*watch)
	if r.isCanceled {
		// The member rejected the create request, so release the memory of w.
		// s.watches is left unchanged, because the response may have the ID of an
		// existing watch, which continues.
		s.budget.release(w.reservedBytes())
		return
	}
	// Skip the watch if its start revision is negative, or if its ID may have
	// appeared in a cancel request, which is the only way to free an ID. A watch
	// that reuses the ID of a canceled watch can receive the responses that were
	// still queued for that watch. The cancel request may also have been meant for
	// this watch itself.
	if r.watchID <= s.highestCanceledID || w.position.startRevision < 0 {
		s.budget.release(w.reservedBytes())
		s.checker.recordWatchSkipped(SkipUnsupported)
		return
	}
	if len(s.watches) == s.peakWatchCount {
		if !s.budget.reserve(mapEntryOverhead) {
			s.budget.release(w.reservedBytes())
			s.checker.recordWatchSkipped(SkipOverloaded)
			return
		}
		s.peakWatchCount++
	}

	w.createdRevision = r.headerRevision
	w.appliedStreamWideProgressSeq = s.streamWideProgressSeq
	w.completenessCursorRevision = w.position.startRevision - 1
	if w.position.startRevision == 0 {
		// Start the first span after the header's revision. The member may read that
		// revision after it has registered the watch, so events up to it are allowed,
		// but only later ones are required.
		w.completenessCursorRevision = r.headerRevision
	}
	w.progressRotationElement = s.streamWideProgressRotation.PushBack(w)
	s.watches[r.watchID] = w
}

// lookUpAndApplyPendingProgress returns the watch with the given ID, for which
// an event or a progress notification has arrived. It first applies any pending
// stream-wide progress notification, so that the watch's responses are checked
// in order. It returns nil if the watch is not being checked.
func (s *watchStream) lookUpAndApplyPendingProgress(id int64) *watch {
	w := s.watches[id]
	if w != nil {
		s.applyStreamWideProgress(w)
		w.hasEventOrPerWatchProgress = true
	}
	return w
}

func (s *watchStream) handleEvents(r *watchResponse) {
	if w := s.lookUpAndApplyPendingProgress(r.watchID); w != nil {
		var v watchOrderViolation
		w.position, v = w.position.afterEvents(r)
		s.orderChecks.Add(float64(r.eventCount))
		if v.reason != "" {
			var key []byte
			if v.revision == r.lowestEventRevision && len(s.scanner.lowestRevisionKey) > 0 {
				key = s.scanner.lowestRevisionKey
			}
			s.report(v, key)
		}
		switch {
		case r.isFragment || w.selector == nil:
		case s.currentResponseEvents.hasOverflowed:
			s.checker.recordSkipped(WatchCompleteness, SkipOverloaded)
			w.completenessCursorRevision = max(w.completenessCursorRevision, r.lastEventRevision)
		case !slices.IsSortedFunc(s.currentResponseEvents.events, compareRevisions):
			// Events that are out of order violate watch_order, and a watchSpan requires
			// sorted events. Exclude their revisions from the completeness check.
			w.completenessCursorRevision = max(w.completenessCursorRevision, w.position.deliveredRevision)
		default:
			s.submitSpan(w, r.lastEventRevision, s.currentResponseEvents.events)
		}
	}
	if !r.isFragment {
		s.currentResponseEvents.reset()
	}
}

func compareRevisions(a, b watchEvent) int { return cmp.Compare(a.revision, b.revision) }

func (s *watchStream) handleStreamWideProgress(revision int64) {
	s.streamWideProgressSeq++
	s.streamWideProgressRevision = revision
	for range min(s.streamWideProgressRotation.Len(), maxWatchesPerNotification) {
		front := s.streamWideProgressRotation.Front()
		s.streamWideProgressRotation.MoveToBack(front)
		s.applyStreamWideProgress(front.Value.(*watch))
	}
}

// applyStreamWideProgress applies to w the latest progress notification that
// was addressed to all watches of the stream, unless it has been applied
// already or arrived before w's create response.
func (s *watchStream) applyStreamWideProgress(w *watch) {
	if w.appliedStreamWideProgressSeq == s.streamWideProgressSeq {
		return
	}
	w.appliedStreamWideProgressSeq = s.streamWideProgressSeq
	// Determine whether the member may have generated the notification before it
	// created w. That can happen because a create response can overtake a
	// notification that the member queued for an earlier progress request. Such a
	// notification precedes the watch's own responses, and its revision is not
	// above that of the create response.
	maybeIssuedBeforeCreate := s.streamWideProgressSeq <= w.progressRequestCountAtCreate &&
		!w.hasEventOrPerWatchProgress && s.streamWideProgressRevision <= w.createdRevision
	s.applyProgress(w, s.streamWideProgressRevision, maybeIssuedBeforeCreate)
}

// applyProgress checks a progress notification against the position of w,
// advances that position, and submits the revisions up to the notification to
// the completeness check, if that is enabled. maybeIssuedBeforeCreate is true
// if the member may have generated the notification before w existed.
func (s *watchStream) applyProgress(w *watch, revision int64, maybeIssuedBeforeCreate bool) {
	var v watchOrderViolation
	w.position, v = w.position.afterProgress(revision, maybeIssuedBeforeCreate)
	s.orderChecks.Inc()
	if v.reason != "" {
		s.report(v, nil)
	}
	// A notification that may be older than the watch does not prove that the
	// watch has received all events up to its revision, so it is not used for the
	// completeness check. The next event or notification covers the same
	// revisions.
	if w.selector != nil && !maybeIssuedBeforeCreate {
		s.submitSpan(w, revision, nil)
	}
}

// submitSpan submits the revisions after w.completenessCursorRevision, up to
// and including throughRevision, to the completeness check as a [watchSpan]. It
// does nothing if that range is empty. events holds the events that w has
// received since its previous span.
func (s *watchStream) submitSpan(w *watch, throughRevision int64, events []watchEvent) {
	if throughRevision <= w.completenessCursorRevision {
		return
	}
	for len(events) > 0 && events[0].revision <= w.completenessCursorRevision {
		events = events[1:]
	}
	s.checker.watchState.missingEventChecker.submitSpan(watchSpan{
		selector:        w.selector,
		afterRevision:   w.completenessCursorRevision,
		throughRevision: throughRevision,
		events:          events,
		streamStartedAt: s.startedAt,
		endpoint:        s.endpoint,
		clusterID:       s.scanner.response.clusterID,
		memberID:        quorum.MemberID(s.scanner.response.memberID),
	})
	w.completenessCursorRevision = throughRevision
}

func (s *watchStream) report(v watchOrderViolation, key []byte) {
	s.checker.reportViolation(Violation{
		Guarantee:          WatchOrder,
		Reason:             v.reason,
		Endpoint:           s.endpoint,
		MemberID:           quorum.MemberID(s.scanner.response.memberID),
		Revision:           v.revision,
		MinAllowedRevision: v.minAllowedRevision,
		Key:                key,
	})
}
