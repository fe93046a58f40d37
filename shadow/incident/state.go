package incident

import (
	"maps"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A State is the part of an incident that survives a restart of Parallax. It
// contains neither keys nor hashes. The zero value means that none is open.
type State struct {
	ID        string    `json:"id,omitempty"`
	ClusterID uint64    `json:"cluster_id,string,omitempty"`
	OpenedAt  time.Time `json:"opened_at,omitzero"`
	// Suspects lists the members that the closing scan must cover, in order.
	Suspects []quorum.MemberID `json:"suspects,omitempty"`
	// Divergent holds the suspects that have differed from a majority. They stay
	// until the incident closes or they are removed.
	Divergent map[quorum.MemberID]Drain `json:"divergent,omitempty"`
	// ListItems holds one lease and one member list entry that differed, if any.
	ListItems map[verify.Rule]string `json:"list_items,omitempty"`
}

// NewState returns an incident in which the given members are drained. It stands
// in for a saved one that cannot be read.
func NewState(clusterID uint64, drained []quorum.MemberID) State {
	s := State{ID: newID(), ClusterID: clusterID, OpenedAt: time.Now(), Divergent: map[quorum.MemberID]Drain{}}
	for _, id := range drained {
		s.Divergent[id] = Drain{Status: DrainActive}
	}
	return s
}

// IsOpen reports whether s describes an incident.
func (s State) IsOpen() bool { return s.ID != "" }

// A Drain says whether clients should avoid a divergent member.
type Drain struct {
	Status DrainStatus `json:"status,omitempty"`
	// Majority lists the members from which it first differed in what clients read.
	Majority []quorum.MemberID `json:"majority,omitempty"`

	proposedAt time.Time
}

// A DrainStatus is the progress of a [Drain]. It is empty if the member differs
// only in its leases or member list, which does not change what clients read.
type DrainStatus string

const (
	// DrainPending means that the drain waits for [Tracker.RecordTransfers].
	DrainPending DrainStatus = "pending"
	// DrainActive means that clients should avoid the member.
	DrainActive DrainStatus = "active"
	// DrainWithheld means that a raft snapshot was sent within the majority, which
	// may therefore share one member's damage.
	DrainWithheld DrainStatus = "withheld"
)

func (s *State) markDivergent(f verify.Finding) {
	if s.Divergent == nil {
		s.Divergent = map[quorum.MemberID]Drain{}
	}
	for _, id := range f.Divergent {
		drain := s.Divergent[id]
		if drain.Status == "" && (f.Rule == verify.RuleKey || f.Rule == verify.RuleRevision) {
			drain = Drain{Status: DrainPending, Majority: f.Majority().Members, proposedAt: time.Now()}
		}
		s.Divergent[id] = drain
	}
}

// NeedsTransfers reports whether [Tracker.RecordTransfers] should be called,
// because a drain waits for it or a whole scan has passed since the last call.
func (t *Tracker) NeedsTransfers() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.membersWithDrain(DrainPending)) > 0 || t.verifiedAt.After(t.transfersReadAt)
}

// RecordTransfers decides on the drains that were pending at requestedAt, when
// the snapshot counters were requested. It ignores transfers after which all
// members were found equal.
func (t *Tracker) RecordTransfers(transfers []quorum.SnapshotTransfer, requestedAt time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.transfersReadAt = requestedAt
	recent := slices.DeleteFunc(slices.Clone(transfers), func(transfer quorum.SnapshotTransfer) bool {
		return transfer.ObservedAt.Before(t.verifiedAt)
	})
	for _, id := range t.membersWithDrain(DrainPending) {
		drain := t.open.Divergent[id]
		if drain.proposedAt.After(requestedAt) {
			continue
		}
		drain.Status = DrainActive
		if _, found := quorum.TransferWithin(drain.Majority, recent); found {
			drain.Status = DrainWithheld
		}
		t.open.Divergent[id] = drain
	}
}

// Drained returns the sorted IDs of the members that clients should avoid. It is
// empty unless the other voters are a majority. isKnown is false until the
// voters of the clients' cluster are known.
func (t *Tracker) Drained() (ids []quorum.MemberID, isKnown bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	ids = t.membersWithDrain(DrainActive)
	isDrained := func(id quorum.MemberID) bool { return slices.Contains(ids, id) }
	others := slices.DeleteFunc(slices.Clone(t.cluster.Voters), isDrained)
	if !quorum.HasMajority(others, t.cluster.Voters) {
		ids = nil
	}
	return ids, t.cluster.IsServed
}

func (t *Tracker) membersWithDrain(status DrainStatus) []quorum.MemberID {
	if t.open == nil {
		return nil
	}
	return slices.DeleteFunc(slices.Sorted(maps.Keys(t.open.Divergent)), func(id quorum.MemberID) bool {
		return t.open.Divergent[id].Status != status || t.isRemoved(id)
	})
}

func (t *Tracker) isRemoved(id quorum.MemberID) bool {
	return len(t.cluster.Members) > 0 && !slices.Contains(t.cluster.Members, id)
}

// suspects returns the listed members that were suspects before a restart, have
// differed from a majority, or were part of a tie that no majority replaced.
func (t *Tracker) suspects() []quorum.MemberID {
	ids := slices.AppendSeq(slices.Clone(t.open.Suspects), maps.Keys(t.open.Divergent))
	for _, e := range t.open.entries {
		if len(e.finding.Divergent) == 0 {
			ids = append(ids, e.finding.Members()...)
		}
	}
	slices.Sort(ids)
	return slices.DeleteFunc(slices.Compact(ids), t.isRemoved)
}

// A Snapshot describes the open incident at one moment.
type Snapshot struct {
	State
	// Findings holds the findings that have not ended, oldest first. Their keys
	// are not redacted. They must not be modified.
	Findings []*verify.Finding
}

// Snapshot returns the open incident, or the zero value if there is none.
func (t *Tracker) Snapshot() Snapshot {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.open == nil {
		return Snapshot{}
	}
	s := Snapshot{State: t.open.State}
	s.ClusterID, s.Suspects, s.Divergent = t.cluster.ID, t.suspects(), maps.Clone(s.Divergent)
	maps.DeleteFunc(s.Divergent, func(id quorum.MemberID, _ Drain) bool { return t.isRemoved(id) })
	for e := range t.activeEntries() {
		s.Findings = append(s.Findings, e.finding)
		if f := e.finding; f.Subject != "" && s.ListItems[f.Rule] == "" {
			items := map[verify.Rule]string{f.Rule: f.Subject}
			maps.Copy(items, s.ListItems)
			s.ListItems = items
		}
	}
	return s
}

// Restore resumes the incident of an earlier process, if s is open. Its findings
// are reported again as they are confirmed. It must be called before
// [Tracker.Update] and before anything is recorded.
func (t *Tracker) Restore(s State) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if s.IsOpen() {
		s.Divergent = maps.Clone(s.Divergent)
		t.cluster = Cluster{ID: s.ClusterID}
		t.start(s)
	}
}
