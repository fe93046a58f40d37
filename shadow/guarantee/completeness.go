package guarantee

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/time/rate"
)

const (
	// completenessInterval is how often the queued spans and the health of the reference watch are
	// checked.
	completenessInterval = 100 * time.Millisecond
	// maxSpanWait is how long a span may wait for the reference watch to reach its last revision,
	// and for its member to join the [sameHistoryProcessSet] after a restart.
	maxSpanWait = 3 * time.Second
	// maxQueuedSpanBytes limits the memory of the spans that are waiting to be checked.
	maxQueuedSpanBytes = 16 << 20
	// queuedSpanOverhead is the number of bytes that are charged for a queuedSpan struct and its
	// share of the queue's spare capacity.
	queuedSpanOverhead = 384
	// maxComparisonsPerSecond limits how many events of the reference watch are compared with the
	// events of client watches. The limit is needed because a client can open many watches that
	// each cover all retained revisions.
	maxComparisonsPerSecond = 10_000_000

	// suspectHoldTime is the minimum delay before a missing event is reported as a violation. It
	// gives the comparisons time to find that the members' histories differ, which would explain
	// the missing event.
	suspectHoldTime = 2 * time.Second
	// maxSuspectAge is how long the report of a missing event waits for probes to confirm that the
	// members are still the same processes. After that, the report is dropped and the check counts
	// as skipped.
	maxSuspectAge = 30 * time.Second
	// maxSuspects limits the number of missing events that are awaiting confirmation before they
	// are reported.
	maxSuspects = 1024
)

// A watchCompletenessVerdict is the result of comparing a span with the reference watch.
type watchCompletenessVerdict struct {
	// firstMissingEvent is the oldest event that the client's watch should have received but did
	// not, or nil.
	firstMissingEvent *referenceWatchEvent
	// numComparedRevisions is the number of revisions in the range that could be compared, because
	// events of the reference watch were available for them.
	numComparedRevisions int64
	// hasUnexpectedEvent is true if the client's watch received an event that the reference watch
	// did not receive for the same revision. The members that served the two watches may then have
	// different histories, so the other fields are zero.
	hasUnexpectedEvent bool
}

// compareSpanToReference implements the watch_completeness rule: it looks for an event that a
// client's watch should have received but did not. span holds the events that the client received,
// and reference holds those that the reference watch received for the same range of revisions.
// Events are identified by revision and key, because [referenceEventRing] keeps only the last event
// of a key in each revision.
func compareSpanToReference(span *watchSpan, reference []referenceWatchEvent) watchCompletenessVerdict {
	var verdict watchCompletenessVerdict
	received := span.events

	// Both lists are sorted by revision, so merge them one revision at a time. Received events are
	// ignored if the reference has nothing for their revision.
	for len(reference) > 0 {
		revision := reference[0].revision
		verdict.numComparedRevisions++

		// isInReference has an element for each key that the watch received at this revision. It
		// becomes true when the key is found in reference too.
		isInReference := map[uint64]bool{}
		for ; len(received) > 0 && received[0].revision <= revision; received = received[1:] {
			if received[0].revision == revision {
				isInReference[received[0].keyHash] = false
			}
		}

		// Match the reference events with the received keys. wasCounted keeps two keys with the
		// same hash from being subtracted twice.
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
			return watchCompletenessVerdict{hasUnexpectedEvent: true}
		}
	}
	return verdict
}

// A queuedSpan is a [watchSpan] that is waiting to be checked for missing events. It has its own
// copy of the events.
type queuedSpan struct {
	watchSpan
	// observedAt is when the span was submitted, which is normally right after its response was
	// written to the client.
	observedAt time.Time
}

// queuedSpanBytes returns the number of bytes that span counts toward maxQueuedSpanBytes while it
// is waiting to be checked.
func queuedSpanBytes(span *watchSpan) int {
	return queuedSpanOverhead + len(span.events)*watchEventSize + len(span.selector.key) + len(span.selector.rangeEnd)
}

// A suspectedViolation is a missing event that has been found but not reported yet. It is withheld
// until later probes confirm that the members are still the same etcd processes, because an
// unnoticed restore could explain it.
type suspectedViolation struct {
	Violation
	foundAt time.Time
}

// A watchCompletenessRule detects events that are missing from client watches. The relay goroutines
// queue spans with submitSpan, the feed delivers the events of the reference watch, and runChecks compares
// the two.
type watchCompletenessRule struct {
	*recorder
	cfg                    *Config
	referenceRevision      prometheus.Gauge
	eventComparisonLimiter *rate.Limiter

	// queueMu guards queue and queuedBytes. It is separate from mu, because the goroutines that
	// relay client traffic append to queue, and must not wait while mu is held for a comparison.
	queueMu sync.Mutex
	queue   []queuedSpan
	// queuedBytes is the estimated memory of the spans in queue and waitingSpans.
	queuedBytes int

	// mu guards the remaining fields.
	mu                   sync.Mutex
	sameHistoryProcesses sameHistoryProcessSet
	reference            referenceWatch
	failures             referenceFailures
	// referenceEvents holds the latest events of the reference watch. Each came from a process that
	// was in sameHistoryProcesses at the time.
	referenceEvents referenceEventRing
	// waitingSpans holds the spans that were taken from queue but are still waiting. See
	// maxSpanWait.
	waitingSpans []queuedSpan
	suspects     []suspectedViolation
}

func newWatchCompletenessRule(cfg *Config, rec *recorder, revision prometheus.Gauge) *watchCompletenessRule {
	return &watchCompletenessRule{
		recorder:               rec,
		cfg:                    cfg,
		referenceRevision:      revision,
		eventComparisonLimiter: rate.NewLimiter(maxComparisonsPerSecond, maxComparisonsPerSecond/4),
		referenceEvents:        referenceEventRing{maxBytes: maxRingBytes},
	}
}

// submitSpan implements [missingEventChecker]. It queues a copy of span for runChecks, or drops it
// if the comparisons are paused or the queue is full.
func (r *watchCompletenessRule) submitSpan(span watchSpan) {
	if r.cfg.Pause.IsPaused() {
		return
	}

	size := queuedSpanBytes(&span)
	r.queueMu.Lock()
	defer r.queueMu.Unlock()
	if r.queuedBytes+size > maxQueuedSpanBytes {
		r.recordSkipped(WatchCompleteness, SkipOverloaded)
		return
	}

	r.queuedBytes += size
	span.events = slices.Clone(span.events) // the stream reuses its buffer
	r.queue = append(r.queue, queuedSpan{watchSpan: span, observedAt: time.Now()})
}

// runChecks periodically checks the queued spans for missing events until ctx is canceled. It also
// keeps the subscription to the reference watch.
func (r *watchCompletenessRule) runChecks(ctx context.Context) {
	cfg := r.cfg
	ticker := time.NewTicker(completenessInterval)
	defer ticker.Stop()
	defer cfg.Feed.Want(r)
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
		sample, now := sampleClusterStatus(cfg.Members.View()), time.Now()
		r.checkForMissingEvents(sample, cfg.HistoriesDiffer(), now)
		cfg.Feed.Want(r, r.reviewReference(sample, now)...)
	}
}

// checkForMissingEvents performs one round of the completeness check. It checks the spans that are
// ready or have waited for maxSpanWait, and reports the missing events that have been confirmed.
// historiesDiffer is the result of [Config.HistoriesDiffer].
func (r *watchCompletenessRule) checkForMissingEvents(sample clusterStatusSample, historiesDiffer bool, now time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()

	// After a restore or a divergence, one revision can stand for different writes. The reference
	// events then prove nothing, and neither do the suspects that were derived from them.
	if isHistoryUnbroken := r.sameHistoryProcesses.update(sample); !isHistoryUnbroken || historiesDiffer {
		r.referenceEvents.removeAll()
		for range r.suspects {
			r.recordSkipped(WatchCompleteness, SkipUnknownHistory)
		}
		r.suspects = nil
	}

	// Take the whole queue, so that the relay goroutines do not wait for the comparisons.
	r.queueMu.Lock()
	queued := r.queue
	r.queue = nil
	r.queueMu.Unlock()

	// A client can receive an event before the reference watch does, so a span may have to wait.
	// After maxSpanWait, check as much of the span as possible.
	var stillWaiting []queuedSpan
	freedBytes := 0
	for _, spans := range [][]queuedSpan{r.waitingSpans, queued} {
		for i := range spans {
			span := &spans[i]
			_, isMemberKnown := r.sameHistoryProcesses.processes[span.memberID]
			isReady := isMemberKnown && span.throughRevision <= r.referenceEvents.latestRevision
			if !isReady && now.Sub(span.observedAt) < maxSpanWait {
				stillWaiting = append(stillWaiting, *span)
				continue
			}

			freedBytes += queuedSpanBytes(&span.watchSpan)
			if historiesDiffer || !sample.isServedWithoutIntermediary(&span.watchSpan) {
				r.recordSkipped(WatchCompleteness, SkipUnknownHistory)
			} else if reason := r.checkSpan(span, now); reason != "" {
				r.recordSkipped(WatchCompleteness, reason)
			}
		}
	}
	r.waitingSpans = stillWaiting

	r.queueMu.Lock()
	r.queuedBytes -= freedBytes
	r.queueMu.Unlock()

	r.reportConfirmedViolations(sample, now)
}

// checkSpan compares the events that a client's watch received with those of the reference watch,
// and adds the first missing event, if any, to r.suspects. It returns the reason if it could not
// check all of the span's revisions, and "" otherwise. r.mu must be held.
func (r *watchCompletenessRule) checkSpan(span *queuedSpan, now time.Time) SkipReason {
	if !r.sameHistoryProcesses.includesStream(span.memberID, span.streamStartedAt) {
		return SkipUnknownHistory
	}

	reference := r.referenceEvents.between(span.afterRevision, span.throughRevision)
	if !r.eventComparisonLimiter.AllowN(now, len(reference)) {
		return SkipOverloaded
	}

	verdict := compareSpanToReference(&span.watchSpan, reference)
	if verdict.hasUnexpectedEvent {
		return SkipUnknownHistory
	}
	if verdict.numComparedRevisions > 0 {
		r.recordChecked(WatchCompleteness)
	}

	if missing := verdict.firstMissingEvent; missing != nil {
		// Hold the violation back until reportConfirmedViolations has ruled out a restore.
		if len(r.suspects) == maxSuspects {
			return SkipOverloaded
		}
		v := Violation{
			Guarantee: WatchCompleteness,
			Reason:    ReasonMissingEvent,
			Endpoint:  span.endpoint,
			MemberID:  span.memberID,
			Revision:  missing.revision,
		}
		if len(missing.key) <= maxReportedKeySize {
			v.Key = []byte(missing.key)
		}
		r.suspects = append(r.suspects, suspectedViolation{Violation: v, foundAt: now})
	}

	// Count the span as skipped if events of the reference watch are unavailable for any of its
	// revisions. Revision 1 is not expected, because it is the empty store and has no event.
	if verdict.numComparedRevisions < span.throughRevision-max(span.afterRevision, 1) {
		return SkipNotCovered
	}
	return ""
}

// reportConfirmedViolations reports each suspected violation once later probes have confirmed that
// the client's member and a majority of the voters are still processes that share one history (see
// [sameHistoryProcessSet]). It drops a suspected violation that is still unconfirmed after
// maxSuspectAge, and counts it as skipped. r.mu must be held.
func (r *watchCompletenessRule) reportConfirmedViolations(sample clusterStatusSample, now time.Time) {
	r.suspects = slices.DeleteFunc(r.suspects, func(s suspectedViolation) bool {
		switch {
		case r.sameHistoryProcesses.memberAndQuorumRespondedAfter(s.foundAt.Add(suspectHoldTime), s.MemberID, sample):
			r.reportViolation(s.Violation)
		case now.Sub(s.foundAt) > maxSuspectAge:
			r.recordSkipped(WatchCompleteness, SkipUnknownHistory)
		default:
			return false
		}
		return true
	})
}
