package incident

import (
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// A TimelineEntry records a notable point in the history of an incident.
type TimelineEntry struct {
	Time time.Time    `json:"time"`
	Kind TimelineKind `json:"kind"`

	// Member is set for EntryReconnected, and for EntryFirstFound unless the
	// divergence has no majority.
	Member MemberRef `json:"member,omitzero"`
}

// A TimelineKind identifies what a timeline entry records.
type TimelineKind string

// These are the values of [TimelineEntry.Kind].
const (
	EntryAllConsistent TimelineKind = "all_consistent" // a full scan found all members equal
	EntryReconnected   TimelineKind = "reconnected"    // the member restarted or lost its connection
	EntryFirstFound    TimelineKind = "first_found"    // the member was first found to diverge
	EntryLastFound     TimelineKind = "last_found"     // the last divergence of a closed incident was confirmed
)

// IsAbout reports whether the entry concerns m, or another member that had the
// same name.
func (e TimelineEntry) IsAbout(m MemberRef) bool {
	return (e.Kind == EntryReconnected || e.Kind == EntryFirstFound) && e.Member.Matches(m)
}

const maxTimelineEntries = 5

// RecordReconnect records when a member reconnected. If the member is later
// found to diverge, the timeline includes that time as a possible cause.
func (t *Tracker) RecordReconnect(memberID quorum.MemberID, at time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.reconnectedAt[memberID] = at
}

// addTimelineEntry appends an entry to the timeline. If the timeline is full,
// the new entry replaces the last one.
func (t *Tracker) addTimelineEntry(at time.Time, kind TimelineKind, member MemberRef) {
	t.timeline = append(t.timeline[:min(len(t.timeline), maxTimelineEntries-1)], TimelineEntry{at, kind, member})
}

// updateTimeline adds entries for each member that was not in the last event:
// when it was first found to diverge, and when it reconnected before that. An
// empty timeline first receives the time when all members were last consistent.
func (t *Tracker) updateTimeline(members []MemberSummary, now time.Time) {
	if len(t.timeline) == 0 && len(members) > 0 && !t.lastConsistentAt.IsZero() {
		t.addTimelineEntry(t.lastConsistentAt, EntryAllConsistent, MemberRef{})
	}

	for _, m := range members {
		if slices.ContainsFunc(t.reportedMembers, func(reported MemberSummary) bool { return reported.ID == m.ID }) {
			continue
		}
		foundAt := t.firstDivergedAt(m.ID, now)

		// Remove entries from an earlier divergence of this member, or of a
		// replaced member that had the same name.
		t.timeline = slices.DeleteFunc(t.timeline, func(entry TimelineEntry) bool { return entry.IsAbout(m.MemberRef) })
		if at := t.reconnectedAt[m.ID]; at.After(t.lastConsistentAt) && !at.After(foundAt) {
			t.addTimelineEntry(at, EntryReconnected, m.MemberRef)
		}
		t.addTimelineEntry(foundAt, EntryFirstFound, m.MemberRef)
	}
}

// firstDivergedAt returns when the oldest tracked divergence of a member was
// found, or now if it has none. That may be long before enough members
// responded to attribute the divergence to it.
func (t *Tracker) firstDivergedAt(memberID quorum.MemberID, now time.Time) time.Time {
	first := now
	for _, d := range t.tracked {
		d.forEachMinority(t.voterIDs, func(id quorum.MemberID, _ Category, _ int64) {
			if id == memberID && d.firstFoundAt.Before(first) {
				first = d.firstFoundAt
			}
		})
	}
	return first
}

// closingTimeline returns the timeline of a closed incident, which includes the
// time of the last confirmed divergence.
func (t *Tracker) closingTimeline() []TimelineEntry {
	if t.firstOpenedAt.IsZero() || t.lastDivergenceAt.IsZero() {
		return sortedByTime(t.timeline)
	}
	kept := slices.Clip(t.timeline[:min(len(t.timeline), maxTimelineEntries-1)])
	return sortedByTime(append(kept, TimelineEntry{Time: t.lastDivergenceAt, Kind: EntryLastFound}))
}

// sortedByTime returns a sorted copy of a timeline.
func sortedByTime(timeline []TimelineEntry) []TimelineEntry {
	return slices.SortedStableFunc(slices.Values(timeline), func(a, b TimelineEntry) int {
		return a.Time.Compare(b.Time)
	})
}
