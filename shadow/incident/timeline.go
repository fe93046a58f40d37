package incident

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// A timelineEntry is a [TimelineEntry] together with what it records. Decisions
// depend on kind and memberName, never on the message.
type timelineEntry struct {
	TimelineEntry
	kind       timelineKind
	memberName string // empty unless the entry is about a member
}

// A timelineKind identifies what a timeline entry records.
type timelineKind uint8

const (
	entryUnknown       timelineKind = iota // restored from an event, and not recognized
	entryAllConsistent                     // a full scan found all members equal
	entryReconnected                       // the member reconnected
	entryFirstFound                        // the member was first found to diverge
)

// These are the messages of timeline entries. The two suffixes follow a
// member's name. Saved events hold only the messages, so changing one affects
// restoreTimeline.
const (
	timelineConsistent = "all members found equal"

	// This wording is vague because it is unknown whether the member restarted
	// or only lost its connection.
	timelineReconnectedSuffix = " came back"

	timelineFirstFoundSuffix = " first found different"
)

// unattributedName takes the place of a member's name in the timeline entry for
// divergences that have no majority.
const unattributedName = "members"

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
func (t *Tracker) addTimelineEntry(at time.Time, kind timelineKind, memberName string) {
	entry := timelineEntry{kind: kind, memberName: memberName}
	entry.Time = formatTimestamp(at)
	switch kind {
	case entryAllConsistent:
		entry.Message = timelineConsistent
	case entryReconnected:
		entry.Message = memberName + timelineReconnectedSuffix
	case entryFirstFound:
		entry.Message = memberName + timelineFirstFoundSuffix
	}
	t.timeline = append(t.timeline[:min(len(t.timeline), maxTimelineEntries-1)], entry)
}

// restoreTimeline recovers what the entries of a saved event record. This is the
// only place where a message is parsed, because the format of the divergence log
// has no field for the kind or the member.
func restoreTimeline(saved []TimelineEntry) []timelineEntry {
	var timeline []timelineEntry
	for _, s := range saved {
		entry := timelineEntry{TimelineEntry: s}
		if s.Message == timelineConsistent {
			entry.kind = entryAllConsistent
		} else if name, ok := strings.CutSuffix(s.Message, timelineReconnectedSuffix); ok {
			entry.kind, entry.memberName = entryReconnected, name
		} else if name, ok := strings.CutSuffix(s.Message, timelineFirstFoundSuffix); ok {
			entry.kind, entry.memberName = entryFirstFound, name
		}
		timeline = append(timeline, entry)
	}
	return timeline
}

// updateTimeline adds entries for each member that was not in the last event:
// when it was first found to diverge, and when it reconnected before that. An
// empty timeline first receives the time when all members were last consistent.
func (t *Tracker) updateTimeline(members []MemberSummary, now time.Time) {
	if len(t.timeline) == 0 && len(members) > 0 && !t.lastConsistentAt.IsZero() {
		t.addTimelineEntry(t.lastConsistentAt, entryAllConsistent, "")
	}

	for _, m := range members {
		if slices.ContainsFunc(t.lastEvent.Members, func(reported MemberSummary) bool { return reported.ID == m.ID }) {
			continue
		}
		name := cmp.Or(m.Name, unattributedName)
		foundAt := t.firstDivergedAt(m.memberID, now)

		// Remove entries from an earlier divergence of this member, or of a
		// replaced member that had the same name.
		t.timeline = slices.DeleteFunc(t.timeline, func(entry timelineEntry) bool { return entry.memberName == name })
		if at := t.reconnectedAt[m.memberID]; at.After(t.lastConsistentAt) && !at.After(foundAt) {
			t.addTimelineEntry(at, entryReconnected, name)
		}
		t.addTimelineEntry(foundAt, entryFirstFound, name)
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

// lastOpenedTime estimates when the event's incident was last opened or
// reopened. Events do not store that time, so it is derived from the first
// divergence in the timeline, which is sorted by time.
func (e Event) lastOpenedTime(firstOpenedAt time.Time) time.Time {
	for _, entry := range restoreTimeline(e.Timeline) {
		at, err := time.Parse(timestampLayout, entry.Time)
		if err == nil && entry.kind == entryFirstFound {
			return later(at, firstOpenedAt)
		}
	}
	return firstOpenedAt
}

// timelineForEvent returns a sorted copy of the timeline. For a closing event,
// it adds the time of the last confirmed divergence.
func (t *Tracker) timelineForEvent(eventType string) []TimelineEntry {
	entries := make([]TimelineEntry, len(t.timeline))
	for i, entry := range t.timeline {
		entries[i] = entry.TimelineEntry
	}
	if eventType == EventClosed && !t.firstOpenedAt.IsZero() && !t.lastDivergenceAt.IsZero() {
		entries = entries[:min(len(entries), maxTimelineEntries-1)]
		entries = append(entries, TimelineEntry{formatTimestamp(t.lastDivergenceAt), "last found different"})
	}
	slices.SortStableFunc(entries, func(a, b TimelineEntry) int { return cmp.Compare(a.Time, b.Time) })
	return entries
}

// describeOnset returns the part of a message that states since when the named
// member has diverged. It gives the time of the member's reconnect if all
// members were consistent before that, and otherwise the time when the
// divergence was first found.
func (t *Tracker) describeOnset(name string) string {
	text := ""
	for _, entry := range t.timeline {
		if entry.memberName != name {
			continue
		}
		at, _ := time.Parse(timestampLayout, entry.Time)
		formatted := at.Format("2006-01-02 15:04:05 MST")
		switch {
		case entry.kind == entryReconnected && t.timeline[0].kind == entryAllConsistent:
			return ", since it came back at " + formatted
		case entry.kind == entryFirstFound:
			text = ", first seen " + formatted
		}
	}
	return text
}
