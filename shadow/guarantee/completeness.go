package guarantee

import (
	"context"
	"slices"
	"sync"
	"time"

	"golang.org/x/time/rate"
)

// These are the reasons for which a span is not checked, or not completely.
const (
	// skipNotCovered means that the reference watch has no events for some of the
	// span's revisions.
	skipNotCovered SkipReason = "not_covered"
	// skipUnknownHistory means that the member that served the span may have a
	// different history than the source of the reference watch.
	skipUnknownHistory SkipReason = "unknown_history"
	// skipOverloaded means that spans arrived faster than they may be checked.
	skipOverloaded SkipReason = "overloaded"
)

const (
	// completenessInterval is how often the queued spans are checked.
	completenessInterval = 100 * time.Millisecond
	// maxSpanWait is how long a span waits for the reference watch to reach its
	// end, and for a restarted member to join the lineage.
	maxSpanWait = 3 * time.Second
	// maxQueuedSpanBytes limits the memory of the spans that are waiting.
	maxQueuedSpanBytes = 16 << 20
	// queuedSpanOverhead is the number of bytes that are charged for a queuedSpan
	// struct and its share of the queue's spare capacity.
	queuedSpanOverhead = 384
	// maxComparisonsPerSecond limits the ring entries that are compared with
	// spans, because a client can open many watches that each span the whole ring.
	maxComparisonsPerSecond = 10_000_000

	// suspectHoldTime is the minimum delay before a missing event is reported as a
	// violation. It gives the other checks time to find that the members'
	// histories differ, which would explain the missing event.
	suspectHoldTime = 2 * time.Second
	// maxSuspectAge is how long the report of a missing event waits for probes to
	// confirm that the members are still the same processes. After that, the
	// report is dropped and the check counts as skipped.
	maxSuspectAge = 30 * time.Second
	// maxSuspects limits the number of missing events that are awaiting
	// confirmation before they are reported.
	maxSuspects = 1024
)

// A spanVerdict is the result of comparing a span with the ring.
type spanVerdict struct {
	// firstMissingEvent is the oldest event that the watch should have received but
	// did not, or nil.
	firstMissingEvent *referenceEvent
	// numComparedRevisions is the number of the span's revisions that the ring
	// covers.
	numComparedRevisions int64
	// hasUnexpectedEvent is true if the watch received an event that the reference
	// watch did not receive for the same revision. The two histories may then
	// differ, so the other fields are zero.
	hasUnexpectedEvent bool
}

// compareSpanToReference implements the watch_completeness rule. reference
// holds the ring's entries for the revisions of span. Events are identified by
// revision and key, because the ring keeps only the last event of a key in each
// revision.
func compareSpanToReference(span *watchSpan, reference []referenceEvent) spanVerdict {
	var verdict spanVerdict
	received := span.events
	for len(reference) > 0 {
		revision := reference[0].revision
		verdict.numComparedRevisions++

		// isInReference has an element for each key that the watch received at this
		// revision. It becomes true when the key is found in reference too.
		isInReference := map[uint64]bool{}
		for ; len(received) > 0 && received[0].revision <= revision; received = received[1:] {
			if received[0].revision == revision {
				isInReference[received[0].keyHash] = false
			}
		}
		numUnexpected := len(isInReference)
		for ; len(reference) > 0 && reference[0].revision == revision; reference = reference[1:] {
			entry := &reference[0]
			wasCounted, wasReceived := isInReference[entry.keyHash]
			switch {
			case wasReceived && !wasCounted:
				isInReference[entry.keyHash] = true
				numUnexpected--
			case !wasReceived && verdict.firstMissingEvent == nil && span.selector.matches(entry.key, entry.isDelete):
				verdict.firstMissingEvent = entry
			}
		}
		if numUnexpected > 0 {
			return spanVerdict{hasUnexpectedEvent: true}
		}
	}
	return verdict
}

// A queuedSpan is a span that is waiting to be checked. It owns its events.
type queuedSpan struct {
	watchSpan
	observedAt time.Time
}

func spanBytes(span *watchSpan) int {
	return queuedSpanOverhead + len(span.events)*watchEventSize + len(span.selector.key) + len(span.selector.rangeEnd)
}

// A suspectedViolation is a violation that is withheld until the lineage is
// confirmed.
type suspectedViolation struct {
	Violation
	foundAt time.Time
}

// A watchCompletenessRule checks the spans of client watches against the
// reference watch.
type watchCompletenessRule struct {
	checker                *Checker
	metrics                *referenceWatchMetrics
	eventComparisonLimiter *rate.Limiter

	// queueMu is separate from mu, because the relay goroutines must not wait
	// while spans are being checked.
	queueMu sync.Mutex
	queue   []queuedSpan
	// queuedBytes is the memory of the spans in queue and in deferredSpans.
	queuedBytes int

	mu              sync.Mutex
	lineage         processLineage
	referenceEvents referenceEventRing // holds only events from processes of lineage
	deferredSpans   []queuedSpan       // were taken from queue, but cannot be checked yet
	suspects        []suspectedViolation
}

func newWatchCompletenessRule(c *Checker, metrics *referenceWatchMetrics) *watchCompletenessRule {
	return &watchCompletenessRule{
		checker:                c,
		metrics:                metrics,
		eventComparisonLimiter: rate.NewLimiter(maxComparisonsPerSecond, maxComparisonsPerSecond/4),
		referenceEvents:        referenceEventRing{maxBytes: maxRingBytes},
	}
}

// submitSpan implements [spanSink].
func (r *watchCompletenessRule) submitSpan(span watchSpan) {
	if r.checker.cfg.PanicGuard.IsPaused() {
		return
	}
	size := spanBytes(&span)
	r.queueMu.Lock()
	defer r.queueMu.Unlock()
	if r.queuedBytes+size > maxQueuedSpanBytes {
		r.checker.recordSkipped(WatchCompleteness, skipOverloaded)
		return
	}
	r.queuedBytes += size
	span.events = slices.Clone(span.events)
	r.queue = append(r.queue, queuedSpan{watchSpan: span, observedAt: time.Now()})
}

// runChecks checks the queued spans until ctx is canceled. It sends no
// requests, and always returns nil.
func (r *watchCompletenessRule) runChecks(ctx context.Context) error {
	cfg := &r.checker.cfg
	ticker := time.NewTicker(completenessInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
		}
		r.checkSpans(sampleCluster(cfg.Members.View()), cfg.HistoriesDiffer(), time.Now())
	}
}

// checkSpans updates the lineage, checks the spans that are ready, and reports
// the missing events that have been confirmed.
func (r *watchCompletenessRule) checkSpans(sample clusterSample, historiesDiffer bool, now time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if isContinuous := r.lineage.update(sample); !isContinuous || historiesDiffer {
		r.referenceEvents.removeAll()
		for range r.suspects {
			r.checker.recordSkipped(WatchCompleteness, skipUnknownHistory)
		}
		r.suspects = nil
	}

	r.queueMu.Lock()
	queued := r.queue
	r.queue = nil
	r.queueMu.Unlock()

	var stillWaiting []queuedSpan
	freedBytes := 0
	for _, spans := range [][]queuedSpan{r.deferredSpans, queued} {
		for i := range spans {
			span := &spans[i]
			_, isMemberKnown := r.lineage.processes[span.memberID]
			isReady := isMemberKnown && span.throughRevision <= r.referenceEvents.latestRevision
			if !isReady && now.Sub(span.observedAt) < maxSpanWait {
				stillWaiting = append(stillWaiting, *span)
				continue
			}
			freedBytes += spanBytes(&span.watchSpan)
			if historiesDiffer || !sample.isDirectFromMember(&span.watchSpan) {
				r.checker.recordSkipped(WatchCompleteness, skipUnknownHistory)
			} else if reason := r.checkSpan(span, now); reason != "" {
				r.checker.recordSkipped(WatchCompleteness, reason)
			}
		}
	}
	r.deferredSpans = stillWaiting

	r.queueMu.Lock()
	r.queuedBytes -= freedBytes
	r.queueMu.Unlock()

	r.reportConfirmedViolations(sample, now)
}

// checkSpan compares a span with the ring. It returns the reason if it could
// not check all of the span's revisions. r.mu must be held.
func (r *watchCompletenessRule) checkSpan(span *queuedSpan, now time.Time) SkipReason {
	if !r.lineage.includesStream(span.memberID, span.streamStartedAt) {
		return skipUnknownHistory
	}
	reference := r.referenceEvents.between(span.afterRevision, span.throughRevision)
	if !r.eventComparisonLimiter.AllowN(now, len(reference)) {
		return skipOverloaded
	}
	verdict := compareSpanToReference(&span.watchSpan, reference)
	if verdict.hasUnexpectedEvent {
		return skipUnknownHistory
	}
	if verdict.numComparedRevisions > 0 {
		r.checker.recordChecked(WatchCompleteness)
		r.observeDeliveryLag(span)
	}

	if missing := verdict.firstMissingEvent; missing != nil {
		if len(r.suspects) == maxSuspects {
			return skipOverloaded
		}
		v := Violation{
			Guarantee: WatchCompleteness,
			Reason:    ReasonMissingEvent,
			Endpoint:  span.endpoint,
			MemberID:  span.memberID,
			Revision:  missing.revision,
		}
		if len(missing.key) <= maxScannedKeySize {
			v.Key = []byte(missing.key)
		}
		r.suspects = append(r.suspects, suspectedViolation{Violation: v, foundAt: now})
	}
	// Count the span as skipped if the ring lacks any of its revisions. Revision 1
	// is not expected, because it is the empty store and has no event.
	if verdict.numComparedRevisions < span.throughRevision-max(span.afterRevision, 1) {
		return skipNotCovered
	}
	return ""
}

// observeDeliveryLag records how long after the reference watch the client
// received the span's oldest event that it did not request as history. r.mu
// must be held.
func (r *watchCompletenessRule) observeDeliveryLag(span *queuedSpan) {
	i := slices.IndexFunc(span.events, func(e watchEvent) bool { return e.revision > span.watchCreatedRevision })
	if i < 0 {
		return
	}
	revision := span.events[i].revision
	if entries := r.referenceEvents.between(revision-1, revision); len(entries) > 0 {
		r.metrics.clientDeliveryLag.Observe(max(0, span.observedAt.Sub(entries[0].receivedAt)).Seconds())
	}
}

// reportConfirmedViolations reports each suspected violation once later probes
// have confirmed that the members are still processes of the lineage. It drops
// a suspected violation that is older than maxSuspectAge, and counts it as
// skipped. r.mu must be held.
func (r *watchCompletenessRule) reportConfirmedViolations(sample clusterSample, now time.Time) {
	r.suspects = slices.DeleteFunc(r.suspects, func(s suspectedViolation) bool {
		switch {
		case r.lineage.isConfirmedAfter(s.foundAt.Add(suspectHoldTime), s.MemberID, sample):
			r.checker.reportViolation(s.Violation)
		case now.Sub(s.foundAt) > maxSuspectAge:
			r.checker.recordSkipped(WatchCompleteness, skipUnknownHistory)
		default:
			return false
		}
		return true
	})
}
