package incident

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"slices"
	"time"
)

// lifecycle records whether an incident is open and what has been reported
// about it.
type lifecycle struct {
	isOpen     bool
	incidentID uint64 // preserved if the incident reopens within reopenWindow
	// firstOpenedAt is also preserved if the incident reopens within reopenWindow.
	firstOpenedAt time.Time
	lastOpenedAt  time.Time
	closedAt      time.Time

	// reportedMembers and lastEventAt describe the last event that was emitted
	// or restored.
	reportedMembers []MemberSummary
	lastEventAt     time.Time

	// hasEmittedEvent is true once this process has emitted an event. Loading the
	// state that an earlier process saved does not set it.
	hasEmittedEvent bool

	numEvents int // number of events since firstOpenedAt; selects the delay of the next one

	trackedChanged  bool       // the set of tracked divergences has changed since the last event
	numVotersAtOpen int        // zero if unknown
	closeCause      CloseCause // reported by the closing event
	timeline        []TimelineEntry

	// abandonedEvents holds the closing events of abandoned incidents that have
	// not been emitted yet.
	abandonedEvents []Event
}

// A CloseCause records why an incident ends. The zero value means that the
// cause is unknown.
type CloseCause struct {
	Kind         CauseKind
	Member       MemberRef // set for CauseMemberReplaced and CauseMemberRemoved
	NewClusterID uint64    // set for CauseClusterReplaced
}

// A CauseKind classifies a [CloseCause].
type CauseKind uint8

// These are the values of [CloseCause.Kind].
const (
	CauseUnknown CauseKind = iota

	// These causes resolve an incident.
	CauseRestored // the members went back to an earlier revision
	CauseKeyRewritten
	CauseKeyDeleted
	CauseMemberReplaced
	CauseMemberRemoved

	// These causes abandon an incident.
	CauseClusterReplaced
	CauseTooFewMembers
)

const (
	// quietPeriod is the minimum time between the last confirmed divergence and
	// the closing of the incident.
	quietPeriod = time.Minute

	// reopenWindow is how long after an incident has closed a new divergence
	// reopens it instead of starting a new one.
	reopenWindow = time.Hour

	// debounceDelay is how long Run waits for more changes before it builds an
	// event. A scan can report thousands of keys in quick succession.
	debounceDelay = 50 * time.Millisecond
)

// eventBackoff holds the minimum delay before a non-urgent event, after an
// incident's first, second and any later event.
var eventBackoff = [...]time.Duration{time.Second, 10 * time.Second, time.Minute}

// Run calls write with each event when it is due, until ctx is canceled. It
// then writes any change that was still being delayed, because the next process
// restores its state from the last event. It always returns nil.
func (t *Tracker) Run(ctx context.Context, write func(Event)) error {
	for {
		event, retryAt := t.NextEvent(time.Now())
		if event != nil {
			write(*event)
			continue
		}

		var retry <-chan time.Time
		if !retryAt.IsZero() {
			retry = time.After(time.Until(retryAt))
		}
		select {
		case <-ctx.Done():
			if event := t.flushDelayedEvent(time.Now()); event != nil {
				write(*event)
			}
			return nil
		case <-t.notifyCh:
			<-time.After(debounceDelay)
		case <-retry:
		}
	}
}

// NextEvent returns the event that is due at the given time, and opens or
// closes the incident accordingly. If none is due, it returns nil and the time
// at which to call it again, which is zero if only new input can cause an
// event.
//
// An event is due immediately if the incident opens or closes, or if a count
// becomes nonzero. Other changes are rate limited.
func (t *Tracker) NextEvent(now time.Time) (event *Event, retryAt time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()

	if len(t.abandonedEvents) > 0 {
		abandoned := t.abandonedEvents[0]
		t.abandonedEvents = t.abandonedEvents[1:]
		return &abandoned, now
	}

	members := t.summarizeMembers()
	switch {
	case len(t.members) == 0:
		// Wait for the member list, which provides the members' names.
		return nil, time.Time{}
	case t.isOpen:
		return t.nextEventWhileOpen(members, now)
	case len(members) > 0:
		t.openIncident(now)
		return t.emitEvent(EventOpened, members, now), now
	case !t.hasEmittedEvent && !t.lastConsistentAt.IsZero() && !t.hasUnconfirmedMismatch():
		// Report once that the cluster is consistent. For consumers, this also
		// ends an incident that an earlier process opened and did not save.
		return t.emitEvent(EventVerified, nil, now), now
	}
	return nil, time.Time{}
}

// nextEventWhileOpen implements NextEvent for an open incident.
func (t *Tracker) nextEventWhileOpen(members []MemberSummary, now time.Time) (event *Event, retryAt time.Time) {
	if !t.hasDivergences() {
		if now.Sub(t.lastDivergenceAt) < quietPeriod {
			return nil, t.lastDivergenceAt.Add(quietPeriod)
		}
		if t.repairVerifiedAt.After(t.lastDivergenceAt) && !t.hasUnconfirmedMismatch() {
			t.closeIncident(now)
			return t.emitEvent(EventClosed, nil, now), now
		}
	}

	if t.hasNewNonzeroCount(members) {
		return t.emitEvent(EventChanged, members, now), now
	}
	if !t.hasUnreportedChanges(members) {
		return nil, time.Time{}
	}

	dueAt := t.lastEventAt.Add(eventBackoff[min(t.numEvents, len(eventBackoff))-1])
	clockWentBack := now.Before(t.lastEventAt)
	if now.Before(dueAt) && !clockWentBack {
		return nil, dueAt
	}
	return t.emitEvent(EventChanged, members, now), now
}

// openIncident opens a new incident, or reopens the previous one if it closed
// recently. A reopened incident keeps its ID, its opening time and its event
// backoff.
func (t *Tracker) openIncident(now time.Time) {
	id, firstOpenedAt, numEvents := t.incidentID, t.firstOpenedAt, t.numEvents
	if !t.canReopen(now) {
		id, firstOpenedAt, numEvents = newIncidentID(t.clusterID, now), now, 0
	}
	t.lifecycle = lifecycle{
		isOpen:          true,
		incidentID:      id,
		firstOpenedAt:   firstOpenedAt,
		lastOpenedAt:    now,
		closedAt:        t.closedAt,
		numEvents:       numEvents,
		numVotersAtOpen: len(t.voterIDs),
	}
}

// canReopen reports whether a divergence at the given time belongs to the
// previous incident.
func (t *Tracker) canReopen(now time.Time) bool {
	return !t.firstOpenedAt.IsZero() && now.Sub(t.closedAt) <= reopenWindow
}

// newIncidentID returns the ID of the incident that opens at the given time. It
// is a hash rather than a counter, so that it is unique even if no state is
// saved across restarts.
func newIncidentID(clusterID uint64, openedAt time.Time) uint64 {
	input := binary.BigEndian.AppendUint64(nil, clusterID)
	sum := sha256.Sum256(binary.BigEndian.AppendUint64(input, uint64(openedAt.UnixNano())))
	return binary.BigEndian.Uint64(sum[:])
}

// closeIncident marks the incident as resolved and stops draining members.
func (t *Tracker) closeIncident(now time.Time) {
	t.isOpen = false
	t.closedAt = now
	clear(t.drainCandidates)
	clear(t.pendingDrains)
	clear(t.drainWithheld)
	clear(t.drainable)
	clear(t.mustScan)
	t.mustScanAll = false
}

// flushDelayedEvent returns an event with the changes since the last one,
// regardless of the rate limit. It returns nil if there are none, or if no
// member currently diverges. It must be called without holding t.mu.
func (t *Tracker) flushDelayedEvent(now time.Time) *Event {
	t.mu.Lock()
	defer t.mu.Unlock()

	members := t.summarizeMembers()
	if !t.isOpen || len(members) == 0 || !t.hasUnreportedChanges(members) {
		return nil
	}
	return t.emitEvent(EventChanged, members, now)
}

// hasReported reports whether an event has been emitted or restored for the
// current cluster.
func (t *Tracker) hasReported() bool {
	return !t.lastEventAt.IsZero()
}

// hasUnreportedChanges reports whether the tracked divergences or the members'
// counts have changed since the last event.
func (t *Tracker) hasUnreportedChanges(members []MemberSummary) bool {
	return t.trackedChanged || !slices.Equal(members, t.reportedMembers)
}

// hasNewNonzeroCount reports whether a member has a nonzero count that was zero
// in the last event. Such a change is reported immediately. A count that flaps
// is still rate limited, because a delayed event must report it as zero first.
func (t *Tracker) hasNewNonzeroCount(members []MemberSummary) bool {
	return slices.ContainsFunc(members, func(current MemberSummary) bool {
		var previous Counts
		i := slices.IndexFunc(t.reportedMembers, func(m MemberSummary) bool { return m.ID == current.ID })
		if i >= 0 {
			previous = t.reportedMembers[i].Counts
		}
		for c := range NumCategories {
			if *previous.Field(c) == 0 && *current.Field(c) != 0 {
				return true
			}
		}
		return false
	})
}

// emitEvent builds an event and records it as the last reported event.
func (t *Tracker) emitEvent(eventType EventType, members []MemberSummary, now time.Time) *Event {
	t.updateTimeline(members, now)
	event := &Event{Type: eventType}
	if eventType == EventClosed || eventType == EventVerified {
		event.Snapshot = t.closedSnapshot(ReasonResolved, now)
		t.closeCause = CloseCause{}
	} else {
		event.Snapshot = t.openSnapshot(members, now)
	}

	t.reportedMembers = members
	t.lastEventAt = now
	t.hasEmittedEvent = true
	t.numEvents++
	t.trackedChanged = false
	return event
}

// abandon discards all divergences because their members can no longer be
// compared. If an incident is open, it queues a closing event with the given
// cause.
func (t *Tracker) abandon(at time.Time, cause CloseCause) {
	if t.isOpen {
		t.closeCause = cause
		t.isOpen = false
		t.closedAt = at
		t.abandonedEvents = append(t.abandonedEvents, Event{EventClosed, t.closedSnapshot(ReasonAbandoned, at)})
	}
	t.reset()
	t.ignoreBefore = at
}
