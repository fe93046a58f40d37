package incident

import (
	"errors"
	"slices"
	"time"
)

// A State is the part of a [Snapshot] from which the next Parallax process
// resumes the incident. It contains neither keys nor hashes of values, so it
// can be stored without redaction.
type State struct {
	Time          time.Time       `json:"time"`
	ClusterID     uint64          `json:"cluster_id,string"`
	IsOpen        bool            `json:"open"`
	IncidentID    uint64          `json:"incident_id,string,omitzero"`
	FirstOpenedAt time.Time       `json:"first_opened_at,omitzero"`
	LastOpenedAt  time.Time       `json:"last_opened_at,omitzero"`
	ClosedAt      time.Time       `json:"closed_at,omitzero"`
	Members       []MemberSummary `json:"members,omitempty"`
	Timeline      []TimelineEntry `json:"timeline,omitempty"`
}

// State returns what must be saved in order to call [Tracker.Restore].
func (s Snapshot) State() State {
	state := State{
		Time:          s.Time,
		ClusterID:     s.ClusterID,
		IsOpen:        s.IsOpen(),
		IncidentID:    s.IncidentID,
		FirstOpenedAt: s.FirstOpenedAt,
		LastOpenedAt:  s.LastOpenedAt,
		Timeline:      s.Timeline,
	}
	if s.Closure != nil {
		state.ClosedAt = s.Closure.At
	}
	for _, m := range s.Members {
		state.Members = append(state.Members, m.MemberSummary)
	}
	return state
}

// Validate returns an error if s is missing a field that the state of every
// event has, which means that the saved copy is damaged.
func (s State) Validate() error {
	switch {
	case s.ClusterID == 0:
		return errors.New("the saved state has no cluster ID")
	case s.Time.IsZero():
		return errors.New("the saved state has no timestamp")
	case s.IsOpen && (s.FirstOpenedAt.IsZero() || s.LastOpenedAt.IsZero()):
		return errors.New("the saved incident is open but has no opening time")
	}
	return nil
}

// Restore loads the state of the last event of a previous Parallax process. It
// holds counts but no keys, so the divergences remain untracked until they are
// found again. Restore ignores an invalid state.
func (t *Tracker) Restore(saved State, now time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()

	switch {
	case saved.Validate() != nil:
		return
	case t.clusterID != 0 && t.clusterID != saved.ClusterID && t.isServedCluster:
		t.abandonRestoredIncident(saved, now)
		return
	case t.clusterID != saved.ClusterID:
		// The members that were seen so far may belong to a foreign cluster,
		// which must not end the saved incident.
		t.reset()
		t.members, t.voterIDs = nil, nil
	}

	// The saved times are in the future if the clock was set back.
	eventAt := earlier(saved.Time, now)
	openedAt := earlier(saved.FirstOpenedAt, now)
	lastOpenedAt := earlier(saved.LastOpenedAt, now)
	if t.hasReported() && !eventAt.After(t.lastEventAt) {
		// This process has already emitted a newer event. Adopt only the
		// ID and opening time of the earlier incident.
		if t.isOpen && saved.IsOpen && openedAt.Before(t.firstOpenedAt) {
			t.incidentID = saved.IncidentID
			t.firstOpenedAt = openedAt
			t.lastOpenedAt = lastOpenedAt
			t.trackedChanged = true
			t.notify()
		}
		return
	}

	t.clusterID = saved.ClusterID
	t.incidentID = saved.IncidentID
	t.firstOpenedAt = openedAt
	t.lastOpenedAt = lastOpenedAt
	t.reportedMembers = saved.Members
	t.lastEventAt = eventAt
	t.numEvents = max(t.numEvents, len(eventBackoff))
	if !saved.IsOpen {
		// If this process has already found divergences, they reopen it.
		t.isOpen = false
		t.closedAt = eventAt
		if !saved.ClosedAt.IsZero() {
			t.closedAt = earlier(saved.ClosedAt, now)
		}
		t.notify()
		return
	}

	t.isOpen = true
	t.lastDivergenceAt = later(t.lastDivergenceAt, eventAt)
	t.timeline = slices.Clone(saved.Timeline)
	t.rescanAfter = now
	t.restoreCounts(saved.Members, now)
	if len(t.voterIDs) > 0 {
		// The member list arrived first, and may no longer include every member
		// in the saved state.
		t.pruneRemovedMembers()
	}
	t.notify()
}

// abandonRestoredIncident handles the saved state of a cluster that was replaced
// while Parallax was not running. If its incident was open, a closing event is
// queued.
func (t *Tracker) abandonRestoredIncident(saved State, now time.Time) {
	old := New(t.cfg)
	old.Restore(saved, now)
	old.abandon(now, CloseCause{Kind: CauseClusterReplaced, NewClusterID: t.clusterID})
	t.abandonedEvents = append(t.abandonedEvents, old.abandonedEvents...)

	// The next process restores the last event, so if the current cluster has
	// an open incident, it must be reported again afterwards.
	t.trackedChanged = true
	t.notify()
}

// restoreCounts turns the counts of a saved state into untracked divergences.
func (t *Tracker) restoreCounts(members []MemberSummary, now time.Time) {
	for _, m := range members {
		if m.ID == unattributed {
			t.mustScanAll = true
		} else {
			t.mustScan[m.ID] = true
			t.drainWithheld[m.ID] = m.DrainWithheld && !t.drainable[m.ID]
		}

		for c := range NumCategories {
			if amount := *m.Field(c); amount != 0 {
				t.untracked[countKey{m.ID, c}] = &untrackedCount{
					amount:       amount,
					isLowerBound: m.IsLowerBound && c != RevisionGap,
					confirmedAt:  now,
				}
			}
		}
	}

	// Do not count twice what this process has already found.
	for _, d := range t.tracked {
		t.deductFromUntracked(d)
	}
}
