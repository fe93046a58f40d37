package monitor

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// memberInfo is one entry of a MemberList response.
type memberInfo struct {
	ID        quorum.MemberID
	IsLearner bool
	PeerURLs  []string // sorted
}

// A listing is one member's leases or member list.
type listing struct {
	source      *ledger
	requestedAt time.Time
	isFirst     bool         // source had no earlier listing
	ids         []uint64     // sorted
	members     []memberInfo // in the order of ids; nil for other lists
}

// state returns what l says about one lease or member. Names and client URLs
// are left out, because they can be stale after an upgrade without any harm.
func (l *listing) state(id uint64) verify.State {
	i, found := slices.BinarySearch(l.ids, id)
	if !found || l.members == nil {
		return verify.State{IsListed: found}
	}
	entry := verify.MemberListEntry{Role: verify.Voter, PeerURLs: strings.Join(l.members[i].PeerURLs, ",")}
	if l.members[i].IsLearner {
		entry.Role = verify.Learner
	}
	return verify.State{Entry: entry}
}

// listEvidence compares the listings of one rule.
//
// An item enters or changes in a list only through a log entry that creates no
// revision. Suppose that reads of members a and b alternate in log order, and
// that a keeps returning an item that b does not. A healthy cluster needs one
// such entry for each alternation, so the members have diverged if the log has
// fewer. See "Lease and membership checks" in docs/design/detection.md.
type listEvidence struct {
	rule       verify.Rule
	latest     map[*ledger]*listing
	mismatches map[pair]map[uint64]*mismatch // by item ID
}

// A mismatch is an item that member a of a pair has, and that member b lacks or
// has in another state. It ends when either of them returns something else.
type mismatch struct {
	stateA, stateB verify.State
	// isInitial is set if the item may have differed ever since the first listing of
	// one of the processes. A member usually loses a lease when it restarts.
	isInitial bool

	// reads is the length of the sequence of reads a, b, a, ... in log order, and
	// commit is the commit index after the last of them.
	reads  int
	commit uint64
	// nonWrites is the least value of index - revAt(index) that a healthy cluster
	// can have after those reads. It counts the entries that created no revision.
	nonWrites int64
	// proofs is the number of reads that a healthy cluster could not have served.
	proofs int
}

const (
	maxMismatchesPerPair = 1024

	// requiredProofs includes a second proof, which shows that both processes
	// responded again after the first.
	requiredProofs = 2

	// persistentReads is the number of alternating reads after which a mismatch is
	// unlikely to be a lease that is just being granted or revoked.
	persistentReads = 2 * maxPasses
)

// add makes l its member's latest listing, and updates the mismatches.
func (e *listEvidence) add(l *listing) {
	l.isFirst = e.latest[l.source] == nil
	e.latest[l.source] = l
	for _, other := range e.latest {
		if other != l {
			e.compare(l, other)
			e.compare(other, l)
		}
	}
}

func (e *listEvidence) compare(a, b *listing) {
	p := pair{a.source, b.source}
	if a.members == nil && slices.Equal(a.ids, b.ids) {
		delete(e.mismatches, p) // the usual case, with up to a million leases
		return
	}
	if e.mismatches[p] == nil {
		e.mismatches[p] = map[uint64]*mismatch{}
	}
	byID := e.mismatches[p]

	// Every comparison with a first listing counts as initial. When that listing arrives,
	// the peer's listing can be minutes old, and lack the very lease that was lost.
	isInitial := a.isFirst || b.isFirst || isFullOfInitialMismatches(byID)

	maps.DeleteFunc(byID, func(id uint64, m *mismatch) bool {
		return a.state(id) != m.stateA || b.state(id) != m.stateB
	})
	for _, id := range a.ids {
		if len(byID) == maxMismatchesPerPair {
			return
		}
		if stateA, stateB := a.state(id), b.state(id); stateA != stateB && byID[id] == nil {
			byID[id] = &mismatch{stateA: stateA, stateB: stateB, isInitial: isInitial}
		}
	}
}

// isFullOfInitialMismatches reports whether an item that has differed from the start may
// still be waiting for room in byID.
//
// A full table alone does not suggest that. At 60 new leases per second, the first listing
// of each round differs from the peers' previous listings in thousands of leases.
func isFullOfInitialMismatches(byID map[uint64]*mismatch) bool {
	for _, m := range byID {
		if !m.isInitial {
			return false
		}
	}
	return len(byID) == maxMismatchesPerPair
}

// place locates the latest listing of source in the log, by the Status
// responses before and after it, and counts it toward the proof of its
// mismatches. source must have been trusted when after was requested.
func (e *listEvidence) place(source *ledger, before, after StatusSample) {
	if after.RaftIndex < before.AppliedIndex {
		return
	}
	for p, byID := range e.mismatches {
		for _, m := range byID {
			next := p.a
			if m.reads%2 == 1 {
				next = p.b
			}
			if source != next || before.AppliedIndex < m.commit {
				continue
			}
			m.reads++
			m.commit = after.RaftIndex
			if source == p.a {
				m.countEntries(before, after)
			}
		}
	}
}

// countEntries tests whether the log can explain another read of member a. Only
// a's responses are used, so that a revision gap does not affect the count.
func (m *mismatch) countEntries(before, after StatusSample) {
	atLeast := int64(before.AppliedIndex) - after.Revision
	atMost := int64(after.RaftIndex) - after.Revision
	if m.reads == 1 {
		m.nonWrites = atLeast
		return
	}
	m.nonWrites++
	// No entry at all can return a member to a role that it has left.
	if m.nonWrites > atMost || m.stateA.Entry.Role != m.stateB.Entry.Role {
		m.proofs++
	}
	m.nonWrites = max(m.nonWrites, atLeast)
}

// findings returns the proved mismatches between the given processes, one for
// each item, and reports whether they have others that are not proved.
func (e *listEvidence) findings(sources []*ledger) (findings []verify.Finding, hasUnproved bool) {
	groupsByID := map[uint64][]verify.Group{}
	for p, byID := range e.mismatches {
		if !slices.Contains(sources, p.a) || !slices.Contains(sources, p.b) {
			continue
		}
		for id, m := range byID {
			if m.proofs < requiredProofs {
				hasUnproved = true
				continue
			}
			groupsByID[id] = addToGroup(groupsByID[id], p.a, m.stateA)
			groupsByID[id] = addToGroup(groupsByID[id], p.b, m.stateB)
		}
	}
	for _, id := range slices.Sorted(maps.Keys(groupsByID)) {
		groups := groupsByID[id]
		slices.SortStableFunc(groups, func(a, b verify.Group) int {
			return cmp.Or(cmp.Compare(b.Entry.Role, a.Entry.Role), cmp.Compare(a.Entry.PeerURLs, b.Entry.PeerURLs))
		})
		for i := 1; i < len(groups); i++ {
			if a, b := &groups[i-1].Entry, &groups[i].Entry; a.Role == b.Role && a.PeerURLs != b.PeerURLs {
				a.PeerURLsDiffer, b.PeerURLsDiffer = true, true
			}
		}
		findings = append(findings, verify.Finding{Rule: e.rule, Subject: cluster.FormatID(id), Groups: groups})
	}
	return findings, hasUnproved
}

// isInDoubt reports whether the lists must not be called equal. In a busy
// cluster, some leases differ at all times, so a new mismatch does not count.
func (e *listEvidence) isInDoubt() bool {
	for _, byID := range e.mismatches {
		for _, m := range byID {
			if e.rule != verify.RuleLease || m.isInitial || m.proofs > 0 || m.reads >= persistentReads {
				return true
			}
		}
	}
	return false
}

func (e *listEvidence) forget(source *ledger) {
	delete(e.latest, source)
	maps.DeleteFunc(e.mismatches, func(p pair, _ map[uint64]*mismatch) bool { return p.includes(source) })
}
