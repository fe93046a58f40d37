package incident

import (
	"iter"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// An Event reports that the incident has opened, changed or closed, or that the
// cluster is consistent at startup. It holds the complete state, so a consumer
// does not need the earlier events.
type Event struct {
	Type EventType
	Snapshot
}

// An EventType describes what has happened to the incident.
type EventType string

// These are the values of [Event.Type].
const (
	EventOpened  EventType = "opened"
	EventChanged EventType = "changed"
	EventClosed  EventType = "closed"

	// EventVerified is emitted when the first full scan finds all members
	// consistent, unless the tracker has already emitted an event.
	EventVerified EventType = "verified"
)

// A Snapshot describes the incident at one point in time. Names and keys are
// neither escaped nor redacted, so it must not be logged or stored as it is.
// The caller must not modify it.
type Snapshot struct {
	Time           time.Time
	ClusterID      uint64
	ClusterMembers []Member

	// IncidentID identifies the incident. It is preserved when the incident is
	// reopened or restored, and is zero until an incident has opened.
	IncidentID uint64

	// FirstOpenedAt is when the incident was first opened, and LastOpenedAt is
	// when it was last opened or reopened. They are zero until then.
	FirstOpenedAt, LastOpenedAt time.Time

	// Members lists up to 10 members that diverge from the majority, most severe
	// first. It may include an entry for unattributed divergences.
	Members []DivergentMember

	// DistinctDivergenceCounts counts the divergences of the whole cluster. A key
	// that differs on several members is counted once, and RevisionGap is unused.
	DistinctDivergenceCounts Counts
	TotalsAreLowerBound      bool

	// MembersInNoMajorityDiffs lists the members that are part of a divergence
	// without a majority.
	MembersInNoMajorityDiffs []quorum.MemberID

	// MembersToScan lists the members that have been involved in the open incident,
	// and that a full scan must cover before it can close.
	MembersToScan []quorum.MemberID

	// NonKeyDivergences is a sample of up to five divergences in revisions,
	// leases and member lists.
	NonKeyDivergences []NonKeyDivergence

	// Keys is a sample of up to 20 divergent keys. Keys that have not been
	// passed to [Tracker.MarkReported] come first, and otherwise newer keys
	// precede older ones.
	Keys []DivergentKey

	// Timeline has up to five entries, which are sorted by time.
	Timeline []TimelineEntry

	// Closure is nil while the cluster is divergent. Otherwise, Members and Keys
	// are empty.
	Closure *Closure
}

// IsOpen reports whether an incident is open, or will be opened by the next
// event.
func (s Snapshot) IsOpen() bool { return s.Closure == nil }

// A MemberRef identifies a member. The zero value stands for the divergences
// that have no majority.
type MemberRef struct {
	ID   quorum.MemberID `json:"id"`
	Name string          `json:"name"` // empty if unknown
}

// IsUnattributed reports whether m stands for the divergences that have no
// majority.
func (m MemberRef) IsUnattributed() bool { return m.ID == unattributed }

// Matches reports whether m and other are the same member, or one has replaced
// the other under the same name.
func (m MemberRef) Matches(other MemberRef) bool {
	return m.ID == other.ID || m.Name != "" && m.Name == other.Name
}

// A MemberSummary holds the divergence counts of one member, or of the
// divergences that have no majority. Summaries are compared with == to decide
// whether a new event is needed.
type MemberSummary struct {
	MemberRef
	Counts

	// IsLowerBound is set if at least one of the counts is only a lower bound.
	IsLowerBound bool `json:"lower_bound"`

	// DrainWithheld is set if the member is not drained because there was a
	// snapshot transfer within the majority from which it differs.
	DrainWithheld bool `json:"drain_withheld"`
}

// A DivergentMember is a [MemberSummary] with details about each count.
type DivergentMember struct {
	MemberSummary

	// LowerBounds lists the categories whose counts are only lower bounds.
	LowerBounds []Category

	// FirstKeys holds the lowest tracked key of each category that has one.
	FirstKeys map[Category]DivergentKey
}

// A DivergentKey describes a key on which members disagree.
type DivergentKey struct {
	Key            []byte
	CreateRevision int64 // the highest among the groups
	Revision       int64 // the highest revision at which the divergence was confirmed

	// Category is the most severe way in which the key differs, and Minority
	// lists the members that differ in that way. Minority is empty if there is no
	// majority. Neither is set if only one group remains, because the members of
	// the others have left the cluster.
	Category Category
	Minority []MemberRef

	Groups []Group
}

// A NonKeyDivergence describes a store revision, lease or member list entry on
// which members disagree.
type NonKeyDivergence struct {
	DetectedBy verify.Rule
	Subject    string // identifies the individual item, such as one lease
	Category   Category
	Minority   []MemberRef // empty if there is no majority
	Groups     []Group
}

// A Group is a set of members that agree with each other on a divergent key,
// store revision, lease or member list entry, together with the state that they
// report for it. It holds no value; see [verify.Group.WithoutValue].
type Group struct {
	Members []MemberRef
	verify.State
}

// A Closure explains why no incident is open.
type Closure struct {
	Reason CloseReason
	Cause  CloseCause
	At     time.Time // zero if no incident has closed

	// NumVoters is less than NumVotersAtOpen if a member was removed and has not
	// been replaced. NumVotersAtOpen is zero if it is unknown.
	NumVoters, NumVotersAtOpen int

	// UnscannedMembers lists the members that the final scan did not cover.
	UnscannedMembers []MemberRef
}

// A CloseReason explains why an incident was closed: either the members were
// found to be consistent, or they can no longer be compared.
type CloseReason string

const (
	// ReasonResolved means that the members were found to be consistent.
	ReasonResolved CloseReason = "equal"

	// ReasonAbandoned means that the members can no longer be compared, because
	// the cluster was replaced or fewer than two members remain.
	ReasonAbandoned CloseReason = "left"
)

const (
	maxKeysPerEvent              = 20
	maxNonKeyDivergencesPerEvent = 5
)

// MaxMembersPerEvent limits the length of [Snapshot.Members].
const MaxMembersPerEvent = 10

// Status returns the current state, without emitting an event or opening or
// closing the incident.
func (t *Tracker) Status(now time.Time) Snapshot {
	t.mu.Lock()
	defer t.mu.Unlock()

	if members := t.summarizeMembers(); t.isOpen || len(members) > 0 {
		s := t.openSnapshot(members, now)
		if !t.isOpen && !t.canReopen(now) {
			// The next event opens a new incident, which has no identity yet.
			s.IncidentID, s.FirstOpenedAt, s.LastOpenedAt, s.Timeline = 0, time.Time{}, time.Time{}, nil
		}
		return s
	}
	return t.closedSnapshot(ReasonResolved, now)
}

// baseSnapshot returns the fields that open and closed snapshots share.
func (t *Tracker) baseSnapshot(now time.Time) Snapshot {
	return Snapshot{
		Time:           now,
		ClusterID:      t.clusterID,
		ClusterMembers: slices.Clone(t.members),
		IncidentID:     t.incidentID,
		FirstOpenedAt:  t.firstOpenedAt,
		LastOpenedAt:   t.lastOpenedAt,
	}
}

// openSnapshot returns the state of a divergent cluster.
func (t *Tracker) openSnapshot(members []MemberSummary, now time.Time) Snapshot {
	s := t.baseSnapshot(now)
	s.Timeline = sortedByTime(t.timeline)
	for _, d := range t.keysForEvent() {
		s.Keys = append(s.Keys, t.describeKey(d))
	}

	s.DistinctDivergenceCounts, s.TotalsAreLowerBound = t.countDistinctDivergences()
	s.MembersInNoMajorityDiffs = t.membersInNoMajorityDiffs()
	s.MembersToScan = t.membersToScan()
	s.NonKeyDivergences = t.selectNonKeyDivergences()

	firstKeys := t.firstKeyPerCount()
	for _, summary := range members {
		m := DivergentMember{MemberSummary: summary, FirstKeys: map[Category]DivergentKey{}}
		for c := range NumCategories {
			if t.isLowerBound(m.ID, c) {
				m.LowerBounds = append(m.LowerBounds, c)
			}
			if d := firstKeys[countKey{m.ID, c}]; d != nil {
				m.FirstKeys[c] = t.describeKey(d)
			}
		}
		s.Members = append(s.Members, m)
	}
	return s
}

// closedSnapshot returns the state of a cluster without an open incident.
func (t *Tracker) closedSnapshot(reason CloseReason, now time.Time) Snapshot {
	s := t.baseSnapshot(now)
	s.Timeline = t.closingTimeline()
	s.Closure = &Closure{
		Reason:           reason,
		Cause:            t.closeCause,
		At:               t.closedAt,
		NumVoters:        len(t.voterIDs),
		NumVotersAtOpen:  t.numVotersAtOpen,
		UnscannedMembers: t.lookupMembers(t.unscannedMembers),
	}

	// If no voter is missing, a member that was removed has since been replaced.
	hasAllVoters := t.numVotersAtOpen > 0 && len(t.voterIDs) >= t.numVotersAtOpen
	if t.closeCause.Kind == CauseMemberRemoved && hasAllVoters {
		s.Closure.Cause.Kind = CauseMemberReplaced
	}
	return s
}

// firstKeyPerCount returns the lowest tracked key that contributes to each
// count.
func (t *Tracker) firstKeyPerCount() map[countKey]*divergence {
	first := map[countKey]*divergence{}
	for _, d := range slices.Backward(t.trackedKeys()) {
		d.forEachMinority(t.voterIDs, func(id quorum.MemberID, c Category, _ int64) { first[countKey{id, c}] = d })
	}
	return first
}

// keysForEvent returns the keys to list in the next event. Keys that have not
// been listed before come first, and otherwise newer keys precede older ones.
func (t *Tracker) keysForEvent() []*divergence {
	keys := slices.DeleteFunc(slices.Clone(t.trackedKeys()), func(d *divergence) bool { return len(d.groups) < 2 })
	slices.SortStableFunc(keys, func(a, b *divergence) int {
		switch {
		case a.wasReported == b.wasReported:
			return b.firstFoundAt.Compare(a.firstFoundAt)
		case a.wasReported:
			return 1
		}
		return -1
	})
	return keys[:min(len(keys), maxKeysPerEvent)]
}

// selectNonKeyDivergences returns the most severe of the divergences whose
// subject is not a key.
func (t *Tracker) selectNonKeyDivergences() (mostSevere []NonKeyDivergence) {
	for _, info := range monitor.PeriodicRules {
		for _, d := range t.tracked[len(t.trackedKeys()):] {
			if d.rule == info.Rule && len(d.groups) > 1 && len(mostSevere) < maxNonKeyDivergencesPerEvent {
				described := t.describeKey(d)
				mostSevere = append(mostSevere,
					NonKeyDivergence{d.rule, d.name, described.Category, described.Minority, described.Groups})
			}
		}
	}
	return mostSevere
}

// MarkReported records that keys have been shown to the operator, so that later
// events list other keys first. It is up to the consumer of an event to call it,
// because the output may not have room for all of the event's keys.
func (t *Tracker) MarkReported(keys []DivergentKey) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, key := range keys {
		if d := t.findTracked(subject{name: string(key.Key)}); d != nil {
			d.wasReported = true
		}
	}
}

// DivergentKeys yields each tracked key in ascending order. The tracker is not
// locked while the consumer runs, so a slow consumer cannot block it.
func (t *Tracker) DivergentKeys() iter.Seq[DivergentKey] {
	return func(yield func(DivergentKey) bool) {
		var cursor subject
		for hasMore := true; hasMore; {
			var batch []DivergentKey
			batch, cursor, hasMore = t.keysAfter(cursor)
			for _, key := range batch {
				if !yield(key) {
					return
				}
			}
		}
	}
}

// keysAfter returns a batch of the tracked keys that follow cursor, and the
// cursor for the next batch. It must be called without holding t.mu.
func (t *Tracker) keysAfter(cursor subject) (batch []DivergentKey, next subject, hasMore bool) {
	const batchSize = maxKeysPerEvent

	t.mu.Lock()
	defer t.mu.Unlock()

	keys := t.trackedKeys()
	start, found := searchSubject(keys, cursor)
	if found {
		start++
	}
	remaining := keys[start:]
	for _, d := range remaining[:min(len(remaining), batchSize)] {
		cursor = d.subject
		batch = append(batch, t.describeKey(d))
	}
	return batch, cursor, len(remaining) > batchSize
}

// describeKey returns the exported form of a key divergence.
func (t *Tracker) describeKey(d *divergence) DivergentKey {
	key := DivergentKey{Key: []byte(d.name), CreateRevision: d.createRevision, Revision: d.confirmedRevision}
	for _, g := range d.groups {
		key.Groups = append(key.Groups, Group{Members: t.lookupMembers(g.Members), State: g.State})
	}

	mostSevere := NumCategories
	d.forEachMinority(t.voterIDs, func(memberID quorum.MemberID, c Category, _ int64) {
		if c < mostSevere {
			mostSevere = c
			key.Category = c
			key.Minority = nil
		}
		if c == mostSevere && memberID != unattributed {
			key.Minority = append(key.Minority, t.lookupMember(memberID))
		}
	})
	return key
}
