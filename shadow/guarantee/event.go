package guarantee

import (
	"bytes"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

// EventInterval is the minimum time between two [ViolationEvent] values with the same guarantee and
// reason. Each combination is limited separately, so a client that provokes one kind of violation
// cannot suppress the events for another.
const EventInterval = time.Minute

// A ViolationEvent is the notification of a [Violation] that [Checker.EmitEvents] delivers. Events
// are rate limited (see [EventInterval]), so not every violation produces one. The receiver must
// not modify Key.
type ViolationEvent struct {
	Violation

	// DetectedAt is when the violation was detected.
	DetectedAt time.Time

	// TotalViolations is the number of violations with this guarantee and reason since the Checker
	// was created, whether or not they produced an event.
	TotalViolations int64
}

// A recorder receives the results of all rules. It is safe for concurrent use.
type recorder struct {
	metrics    *metrics
	violations *latestViolationStore
}

func newRecorder(r prometheus.Registerer) *recorder {
	return &recorder{metrics: newMetrics(r), violations: newLatestViolationStore()}
}

// reportViolation counts v in the metrics, and queues a [ViolationEvent] for it unless one with the
// same guarantee and reason was queued within the last [EventInterval]. It never waits for the
// consumer of events, and does not retain v.Key.
func (r *recorder) reportViolation(v Violation) {
	now := time.Now()
	r.metrics.recordViolation(v, now)
	r.violations.add(v, now)
}

// EmitEvents calls write with each [ViolationEvent] as it occurs. Once ctx is canceled, it writes
// the events that are still pending. It may be called again if it panics.
func (c *Checker) EmitEvents(ctx context.Context, write func(ViolationEvent)) {
	for {
		select {
		case <-c.violations.wakeup:
		case <-ctx.Done():
		}

		// Check ctx before taking the events. In the opposite order, an event that is added while
		// write runs, just before the cancellation, would never be written.
		isCanceled := ctx.Err() != nil
		for _, event := range c.violations.takeUnemittedEvents() {
			write(event)
		}
		if isCanceled {
			return
		}
	}
}

// LatestEvents returns the latest event for each combination of guarantee and reason, in the order
// in which the combinations first occurred. The TotalViolations of each also includes the
// violations that followed the event.
func (c *Checker) LatestEvents() []ViolationEvent { return c.violations.latest() }

// A latestViolationStore holds the latest [ViolationEvent] for each combination of guarantee and
// reason. Guarantees and reasons are constants, so the size of the store is bounded.
type latestViolationStore struct {
	wakeup chan struct{} // signals that an event is pending

	mu      sync.Mutex // guards entries
	entries []perReasonViolations
}

// A perReasonViolations holds the latest event and the number of violations for one combination of
// guarantee and reason.
type perReasonViolations struct {
	latestEvent     ViolationEvent
	totalViolations int64 // includes the violations that followed latestEvent
	needsEmit       bool  // latestEvent has not been emitted
}

func newLatestViolationStore() *latestViolationStore {
	return &latestViolationStore{wakeup: make(chan struct{}, 1)}
}

// add counts v. It also makes v the pending event for its guarantee and reason, unless their
// previous event is less than [EventInterval] old.
func (l *latestViolationStore) add(v Violation, now time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()

	i := slices.IndexFunc(l.entries, func(e perReasonViolations) bool {
		return e.latestEvent.Guarantee == v.Guarantee && e.latestEvent.Reason == v.Reason
	})
	if i < 0 {
		i = len(l.entries)
		l.entries = append(l.entries, perReasonViolations{})
	}

	entry := &l.entries[i]
	entry.totalViolations++
	if entry.totalViolations > 1 && now.Sub(entry.latestEvent.DetectedAt) < EventInterval {
		return
	}

	v.Key = bytes.Clone(v.Key) // the relay goroutines reuse their buffers
	entry.latestEvent = ViolationEvent{Violation: v, DetectedAt: now, TotalViolations: entry.totalViolations}
	entry.needsEmit = true
	select {
	case l.wakeup <- struct{}{}:
	default: // a wakeup is already pending
	}
}

// takeUnemittedEvents returns the events that have not been emitted yet, and marks them as emitted.
func (l *latestViolationStore) takeUnemittedEvents() []ViolationEvent {
	l.mu.Lock()
	defer l.mu.Unlock()

	var events []ViolationEvent
	for i := range l.entries {
		if entry := &l.entries[i]; entry.needsEmit {
			entry.needsEmit = false
			events = append(events, entry.latestEvent)
		}
	}
	return events
}

// latest implements [Checker.LatestEvents].
func (l *latestViolationStore) latest() []ViolationEvent {
	l.mu.Lock()
	defer l.mu.Unlock()

	var events []ViolationEvent
	for _, entry := range l.entries {
		// entry is a copy, so a pending event keeps its original count.
		entry.latestEvent.TotalViolations = entry.totalViolations
		events = append(events, entry.latestEvent)
	}
	return events
}
