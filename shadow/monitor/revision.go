package monitor

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A RevisionChecker finds members that are at different revisions after
// applying the same log entries, for example because one of them skipped an
// entry or applied it twice. It must be given every Status response of every
// member, including learners, in order of arrival. Requests to the same member
// must not overlap.
//
// A member's commit index is trusted once, on the current connection, its
// revision has increased or it has served a linearizable read. Members A and B
// have diverged if all of the following hold:
//
//  1. A's commit index is trusted, and A reported commit index X together with
//     revision r.
//  2. B1 and B2 are consecutive responses from B on one connection, with
//     B1.AppliedIndex ≥ X and B2.Revision < r.
//  3. Both members respond once more on the same connections.
//
// # Proof
//
// Assume that both members are healthy, and let revAt(i) be the revision after
// log index i. A's commit index is trusted, so its process has applied an entry
// that was committed after it started. From then on, its commit index covers
// every entry that its state reflects. etcd reads the commit index after the
// revision, so revAt(X) ≥ r. etcd updates the store before the applied index,
// so B2.Revision ≥ revAt(B1.AppliedIndex) ≥ revAt(X) ≥ r. That contradicts
// B2.Revision < r.
//
// The trust condition excludes the moment after startup, when consistent_index
// may exceed the commit index (etcd #20426). A linearizable read is sufficient
// because it waits until everything that was committed when it began has been
// applied. Its read index may be stale (etcd #20418), but is not older than the
// entry with which the member published itself, because a member applies that
// entry before it serves any request.
//
// # Sampling
//
// The proof does not depend on whether A or B responded first. However, a gap
// of g revisions is visible only if fewer than g writes occur between A's
// response and B2, so members should be queried in rapid bursts: A, B, B.
//
// The zero value is ready to use. A RevisionChecker is not safe for concurrent
// use.
type RevisionChecker struct {
	incarnations      map[quorum.MemberID]*incarnation // the current one of each member, by member ID
	lastIncarnationID uint64
}

// An incarnation summarizes a sequence of Status responses from one member that
// are assumed to come from one process: they arrived on one connection, and
// their revisions and raft indexes never decreased.
type incarnation struct {
	id                 uint64
	firstRevision      int64
	latest             StatusSample
	previous           StatusSample // the response before latest; valid if hasPrevious
	hasPrevious        bool
	commitIndexTrusted bool
	floors             []revisionFloor // sorted by log index
}

// A revisionFloor records that the revision after a log index is at least the
// given revision.
type revisionFloor struct {
	index    uint64
	revision int64
}

// maxRevisionFloors limits the number of floors that are kept per member.
const maxRevisionFloors = 64

// A RevisionMismatch is a disagreement between the revisions of two members
// that has not yet been confirmed by [RevisionChecker.ConfirmMismatch].
type RevisionMismatch struct {
	AheadID     quorum.MemberID // the member with the higher revision
	BehindID    quorum.MemberID // the member with the lower revision
	RevisionGap int64           // lower bound on the difference between their revisions

	// These fields hold each member's latest response and incarnation ID at the
	// time when the violation was found.
	aheadStatus, behindStatus           StatusSample
	aheadIncarnation, behindIncarnation uint64

	// floor is the revision floor of the member that is ahead. The other member
	// stayed below it after reporting behindAppliedIndex.
	floor              revisionFloor
	behindAppliedIndex uint64
}

// ObserveLinearizableRead records that a member has served a linearizable read,
// after which its commit index is trusted. It has no effect unless the member's
// latest Status response has the same connection epoch.
func (c *RevisionChecker) ObserveLinearizableRead(memberID quorum.MemberID, epoch uint64) {
	if inc := c.incarnations[memberID]; inc != nil && inc.latest.Epoch == epoch {
		inc.commitIndexTrusted = true
	}
}

// Observe records a Status response and returns the violations that involve its
// member. To confirm a violation, query both members again and pass the
// responses to [RevisionChecker.ConfirmMismatch].
func (c *RevisionChecker) Observe(s StatusSample) []RevisionMismatch {
	if !s.isValid() {
		return nil
	}
	inc := c.incarnations[s.MemberID]
	if inc == nil || !s.canFollow(inc.latest) || inc.impliesSnapshot(s) {
		c.startIncarnation(s)
		return nil
	}

	inc.previous = inc.latest
	inc.latest = s
	inc.hasPrevious = true
	// A higher revision shows that the member has applied a new entry, so its
	// commit index now covers its state.
	inc.commitIndexTrusted = inc.commitIndexTrusted || s.Revision > inc.firstRevision
	if inc.commitIndexTrusted {
		inc.addFloor(revisionFloor{s.RaftIndex, s.Revision})
	}

	var violations []RevisionMismatch
	for _, other := range c.incarnations {
		if other == inc {
			continue
		}
		if v, ok := findRevisionGapAtRaftIndex(other, inc); ok {
			violations = append(violations, v)
		}
		if v, ok := findRevisionGapAtRaftIndex(inc, other); ok {
			violations = append(violations, v)
		}
	}
	slices.SortFunc(violations, func(a, b RevisionMismatch) int {
		return cmp.Or(cmp.Compare(a.AheadID, b.AheadID), cmp.Compare(a.BehindID, b.BehindID))
	})
	return violations
}

// impliesSnapshot reports whether the revision in s has grown by more than the
// number of log entries that the member can have applied since its latest
// response. Those entries lie between the applied index in the response before
// that and the commit index in s, and each increments the revision at most
// once. A larger increase means that the member received a snapshot, or that
// the server is not etcd and returns arbitrary values.
func (inc *incarnation) impliesSnapshot(s StatusSample) bool {
	if !inc.hasPrevious {
		return false
	}
	if s.RaftIndex < inc.previous.AppliedIndex {
		return true
	}
	return uint64(s.Revision-inc.latest.Revision) > s.RaftIndex-inc.previous.AppliedIndex
}

// startIncarnation discards a member's earlier responses and starts over with
// s. Besides a reconnect, this happens when the revision or a raft index
// decreases on one connection. Such a decrease is not reported as a divergence:
// a member that was ahead may have received a snapshot, or an intermediate
// proxy may have kept the connection open while the member restarted.
func (c *RevisionChecker) startIncarnation(s StatusSample) {
	if c.incarnations == nil {
		c.incarnations = make(map[quorum.MemberID]*incarnation)
	}
	c.lastIncarnationID++
	c.incarnations[s.MemberID] = &incarnation{id: c.lastIncarnationID, firstRevision: s.Revision, latest: s}
}

// addFloor records a revision floor. It keeps only the strongest floors: the
// lowest index for each revision, and the highest revision for each index.
//
// When there are too many floors, every second floor in the older half is
// dropped. The rest become sparser with age, but reach back far enough to check
// a member that is lagging.
func (inc *incarnation) addFloor(floor revisionFloor) {
	if n := len(inc.floors); n > 0 {
		switch last := &inc.floors[n-1]; {
		case last.revision == floor.revision:
			return
		case last.index == floor.index:
			last.revision = floor.revision
			return
		}
	}

	inc.floors = append(inc.floors, floor)
	if len(inc.floors) <= maxRevisionFloors {
		return
	}
	kept := inc.floors[:0]
	for i, f := range inc.floors {
		if i >= maxRevisionFloors/2 || i%2 == 0 {
			kept = append(kept, f)
		}
	}
	inc.floors = kept
}

// findRevisionGapAtRaftIndex checks whether behind has applied a log index at
// which ahead had reached a higher revision than behind has now.
func findRevisionGapAtRaftIndex(ahead, behind *incarnation) (RevisionMismatch, bool) {
	if !ahead.commitIndexTrusted || !behind.hasPrevious {
		return RevisionMismatch{}, false
	}

	// etcd reads the applied index after the revision, so a revision is only
	// known to reflect the applied index of the preceding response.
	appliedIndex := behind.previous.AppliedIndex
	revision := behind.latest.Revision

	// Find the highest floor at or below the applied index.
	n, _ := slices.BinarySearchFunc(ahead.floors, appliedIndex, func(f revisionFloor, target uint64) int {
		if f.index <= target {
			return -1
		}
		return 1
	})
	if n == 0 || ahead.floors[n-1].revision <= revision {
		return RevisionMismatch{}, false
	}

	floor := ahead.floors[n-1]
	return RevisionMismatch{
		AheadID:            ahead.latest.MemberID,
		BehindID:           behind.latest.MemberID,
		RevisionGap:        floor.revision - revision,
		aheadStatus:        ahead.latest,
		behindStatus:       behind.latest,
		aheadIncarnation:   ahead.id,
		behindIncarnation:  behind.id,
		floor:              floor,
		behindAppliedIndex: appliedIndex,
	}, true
}

// CommitIndexTrusted reports whether the commit index that a member returns in
// the given connection epoch is known to cover every log entry that its state
// reflects.
func (c *RevisionChecker) CommitIndexTrusted(memberID quorum.MemberID, epoch uint64) bool {
	inc := c.incarnations[memberID]
	return inc != nil && inc.latest.Epoch == epoch && inc.commitIndexTrusted
}

// ConfirmMismatch turns a violation into a divergence, given Status responses
// from both members that were requested after the violation was found. It does
// not record the responses; they must also be passed to Observe, before or
// afterwards.
//
// ConfirmMismatch returns false if either member has reconnected or gone back to an
// earlier state. Otherwise, restoring a healthy cluster from a backup could
// cause a false positive.
func (c *RevisionChecker) ConfirmMismatch(
	v RevisionMismatch, aheadStatus, behindStatus StatusSample,
) (verify.Finding, bool) {
	ahead, behind := c.incarnations[v.AheadID], c.incarnations[v.BehindID]
	if ahead == nil || behind == nil {
		return verify.Finding{}, false
	}
	aheadContinues := ahead.id == v.aheadIncarnation && aheadStatus.canFollow(v.aheadStatus)
	behindContinues := behind.id == v.behindIncarnation && behindStatus.canFollow(v.behindStatus)
	if !aheadContinues || !behindContinues {
		return verify.Finding{}, false
	}

	aheadState := verify.State{Revision: v.floor.revision, Index: v.floor.index, IndexKind: verify.CommitIndex}
	behindState := verify.State{
		Revision:  v.behindStatus.Revision,
		Index:     v.behindAppliedIndex,
		IndexKind: verify.AppliedIndex,
	}
	return verify.Finding{
		Rule: verify.RuleRevision,
		Groups: []verify.Group{
			{Members: []quorum.MemberID{v.AheadID}, State: aheadState},
			{Members: []quorum.MemberID{v.BehindID}, State: behindState},
		},
		RevisionGap: v.RevisionGap,
	}, true
}

// connectionsUnchanged reports whether both members still have the connections
// on which the violation was observed.
func (v RevisionMismatch) connectionsUnchanged(view *cluster.View) bool {
	return view.HasEpoch(v.AheadID, v.aheadStatus.Epoch) && view.HasEpoch(v.BehindID, v.behindStatus.Epoch)
}

// Retain discards the state of all members except the given ones.
func (c *RevisionChecker) Retain(memberIDs []quorum.MemberID) {
	for id := range c.incarnations {
		if !slices.Contains(memberIDs, id) {
			delete(c.incarnations, id)
		}
	}
}

// While the cluster receives writes, the revision check sends bursts of
// back-to-back Status requests to all members concurrently, until every pair
// has been observed at the same revision after the same log index. Each pair is
// thus sampled in the order A, B, B in both directions, with as few writes as
// possible in between, and a gap of even one revision shows at the first common
// index. With few writes, this takes three or four requests per member.
const (
	burstBatchSize   = 3  // Status requests per member between checks for completion
	maxBurstRequests = 24 // per member; reached if writes arrive faster than responses
	maxBurstDuration = 300 * time.Millisecond
)

const (
	// recentMatchAge is the age up to which an observation of equal revisions
	// counts as recent.
	recentMatchAge = 10 * time.Second

	// maxMatchAge is the age after which an observation of equal revisions is
	// ignored. It is long because a lagging member reaches a log index much
	// later than the others.
	maxMatchAge = time.Minute
)

// checkRevisions runs one round of the revision check. It reports whether there
// was a revision mismatch, confirmed or not.
func (m *Monitor) checkRevisions(ctx context.Context, view *cluster.View) (hasMismatch bool) {
	start := time.Now()
	m.sampleStatuses(ctx, view.Members, 1)
	m.verifyCommitIndexes(ctx, view)
	for sent := 0; sent < m.burstLimit(view, start) && time.Since(start) < maxBurstDuration; sent += burstBatchSize {
		m.sampleStatuses(ctx, view.Members, burstBatchSize)
	}

	allEqual := m.allRevisionsEqual(view, start)
	divergences, hasUnconfirmed := m.confirmViolations(ctx, view)
	switch {
	case len(divergences) > 0:
		m.recordRound(verify.RuleRevision, verify.Divergent, m.groupAllMembers(ctx, view, divergences))
	case hasUnconfirmed || !allEqual:
		m.recordRound(verify.RuleRevision, verify.Inconclusive)
	default:
		m.recordRound(verify.RuleRevision, verify.Consistent)
	}
	return hasUnconfirmed || len(divergences) > 0
}

// groupAllMembers turns divergences between pairs of members into a single
// divergence that groups as many members as possible by revision, so that a
// majority can be identified. It samples the members until all have been
// observed after one log entry. Under heavy load that may take several polls.
// In the meantime it returns the first pair, which has the widest gap and no
// majority.
//
// Observations from different log entries are never combined. Revisions that
// have diverged can become equal again, so combining them could produce a
// majority that never existed and blame a healthy member.
func (m *Monitor) groupAllMembers(
	ctx context.Context, view *cluster.View, pairs []verify.Finding,
) verify.Finding {
	best := pairs[0]
	numGrouped := 0
	start := time.Now()
	needsMoreSamples := func(sent int) bool {
		return sent < maxBurstRequests && time.Since(start) < maxBurstDuration && numGrouped < len(view.Members)
	}

	for sent := 0; sent == 0 || needsMoreSamples(sent); sent += burstBatchSize {
		m.sampleStatuses(ctx, view.Members, burstBatchSize)
		groups, numMembers := m.groupByRevision(view, view.MemberIDs, start)
		if len(groups) > 1 && numMembers >= numGrouped {
			gap := groups[0].Revision - groups[len(groups)-1].Revision
			best = verify.Finding{Rule: verify.RuleRevision, Groups: groups, RevisionGap: gap}
			numGrouped = numMembers
		}
		if numGrouped == 0 && len(groups) == 1 && numMembers == len(view.VoterIDs) {
			best = withVoterGroup(pairs[0], groups[0])
		}
	}
	return best
}

// withVoterGroup takes a divergence between a voter and a learner, and replaces
// the voter with the group of all voters, which were observed at the same
// revision after one log entry. The learner cannot be observed at that entry in
// the usual way, because it serves no linearizable reads.
func withVoterGroup(d verify.Finding, voters verify.Group) verify.Finding {
	d.Groups = slices.Clone(d.Groups)
	for i, g := range d.Groups {
		otherID := d.Groups[1-i].Members[0]
		if slices.Contains(voters.Members, g.Members[0]) && !slices.Contains(voters.Members, otherID) {
			d.Groups[i].Members = voters.Members
		}
	}
	return d
}

// groupByRevision groups members by their revision after a single log entry,
// and returns the total size of the groups. Members that have not responded on
// their current connection are excluded.
func (m *Monitor) groupByRevision(
	view *cluster.View, memberIDs []quorum.MemberID, since time.Time,
) (groups []verify.Group, numMembers int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	memberIDs = slices.DeleteFunc(slices.Clone(memberIDs), func(id quorum.MemberID) bool {
		return !m.hasCurrentHistory(view, id)
	})
	return m.statusHistory.groupByRevision(memberIDs, since)
}

// RevisionsAtIndex returns the revisions of members after one and the same log
// entry, at which they are observed during the call. It returns nil if there is
// no such entry for all voters among them, because writes come faster than
// responses or a voter does not respond. Learners are omitted if they cannot be
// observed at that entry. It may be called concurrently with Run.
func (m *Monitor) RevisionsAtIndex(ctx context.Context, members []*cluster.Member) cluster.RevisionsAtIndex {
	view := m.cfg.Members.View()
	var voterIDs []quorum.MemberID
	for _, member := range members {
		if !member.IsLearner {
			voterIDs = append(voterIDs, member.ID)
		}
	}

	m.sampleStatuses(ctx, members, 1)
	m.verifyCommitIndexes(ctx, view)

	start := time.Now()
	var votersOnly cluster.RevisionsAtIndex
	for sent := 0; sent < maxBurstRequests; sent += burstBatchSize {
		if time.Since(start) >= maxBurstDuration || ctx.Err() != nil {
			break
		}
		m.sampleStatuses(ctx, members, burstBatchSize)

		allIDs := slices.Concat(voterIDs, m.trustedLearners(members))
		if revisions := m.revisionsAtCommonIndex(view, allIDs, start); revisions != nil {
			return revisions
		}
		if revisions := m.revisionsAtCommonIndex(view, voterIDs, start); revisions != nil {
			votersOnly = revisions
		}
	}
	return votersOnly
}

// trustedLearners returns the IDs of the learners among members whose commit
// index is trusted. A learner serves no linearizable reads, so this requires
// that it has been seen to apply a write.
func (m *Monitor) trustedLearners(members []*cluster.Member) []quorum.MemberID {
	var ids []quorum.MemberID
	for _, member := range members {
		if member.IsLearner && m.commitIndexTrusted(member.ID, member.Epoch()) {
			ids = append(ids, member.ID)
		}
	}
	return ids
}

// revisionsAtCommonIndex returns the revisions of the given members after a log
// entry at which all of them have been observed since the given time, or nil if
// there is no such entry.
func (m *Monitor) revisionsAtCommonIndex(
	view *cluster.View, memberIDs []quorum.MemberID, since time.Time,
) cluster.RevisionsAtIndex {
	groups, numMembers := m.groupByRevision(view, memberIDs, since)
	if numMembers < len(memberIDs) {
		return nil
	}

	revisions := cluster.RevisionsAtIndex{}
	for _, g := range groups {
		for _, id := range g.Members {
			revisions[id] = cluster.EpochRevision{Epoch: view.Member(id).Epoch(), Revision: g.Revision}
		}
	}
	return revisions
}

// hasCurrentHistory reports whether the member's latest Status response arrived
// on its current connection. The caller must hold m.mu.
func (m *Monitor) hasCurrentHistory(view *cluster.View, memberID quorum.MemberID) bool {
	history := m.statusHistory[memberID]
	return history != nil && view.HasEpoch(memberID, history.latest.Epoch)
}

// sampleStatuses sends n consecutive Status requests to each member. It stops
// early for a member that fails or responds slowly.
func (m *Monitor) sampleStatuses(ctx context.Context, members []*cluster.Member, n int) {
	queryMembers(ctx, m, members, verify.RuleRevision, func(member *cluster.Member) (last StatusSample, ok bool) {
		for range n {
			last, ok = m.fetchStatus(ctx, member, verify.RuleRevision)
			if !ok || m.shouldSkip(verify.RuleRevision, member) {
				break
			}
		}
		return last, ok
	})
}

// latestStatuses returns the latest Status response of each member that has
// responded on its current connection since the given time.
func (m *Monitor) latestStatuses(view *cluster.View, since time.Time) []StatusSample {
	m.mu.Lock()
	defer m.mu.Unlock()

	var statuses []StatusSample
	for _, member := range view.Members {
		history := m.statusHistory[member.ID]
		if m.hasCurrentHistory(view, member.ID) && !history.receivedAt.Before(since) {
			statuses = append(statuses, history.latest)
		}
	}
	return statuses
}

// burstLimit returns how many additional Status requests each member may
// receive in the round that started at the given time. None are needed if the
// members are already known to be equal or to mismatch, or if only one
// responds. Few are needed if there have been no writes during the round.
func (m *Monitor) burstLimit(view *cluster.View, roundStart time.Time) int {
	statuses := m.latestStatuses(view, roundStart)
	allEqual := m.allRevisionsEqual(view, roundStart)

	m.mu.Lock()
	defer m.mu.Unlock()
	switch {
	case allEqual || len(statuses) < 2 || len(m.pendingRevisionMismatches) > 0:
		return 0
	case !m.anyRevisionChangedAt.Before(roundStart):
		return maxBurstRequests
	case slices.ContainsFunc(statuses, func(s StatusSample) bool { return s.Revision != statuses[0].Revision }):
		return burstBatchSize
	}
	return 0
}

// allRevisionsEqual reports whether every pair of members has been observed at
// the same revision after the same log index since the given time. It ignores
// members that have not responded or whose commit index is not trusted, and
// returns false if fewer than two remain.
func (m *Monitor) allRevisionsEqual(view *cluster.View, since time.Time) bool {
	statuses := m.latestStatuses(view, since)

	m.mu.Lock()
	defer m.mu.Unlock()
	statuses = slices.DeleteFunc(statuses, func(s StatusSample) bool {
		return !m.revisionChecker.CommitIndexTrusted(s.MemberID, s.Epoch)
	})
	for i, a := range statuses {
		for _, b := range statuses[:i] {
			if _, equal := m.statusHistory.equalAtCommonIndex(a.MemberID, b.MemberID, since); !equal {
				return false
			}
		}
	}
	return len(statuses) >= 2
}

// confirmViolations queries both members of each pending violation once more.
// It returns the confirmed divergences, widest gap first, and whether any
// violation could not be confirmed.
func (m *Monitor) confirmViolations(
	ctx context.Context, view *cluster.View,
) (divergences []verify.Finding, hasUnconfirmed bool) {
	m.mu.Lock()
	violations := m.pendingRevisionMismatches
	m.pendingRevisionMismatches = map[MemberPair]RevisionMismatch{}
	m.mu.Unlock()

	var involved []*cluster.Member
	for _, v := range violations {
		for _, id := range []quorum.MemberID{v.AheadID, v.BehindID} {
			if member := view.Member(id); member != nil && !slices.Contains(involved, member) {
				involved = append(involved, member)
			}
		}
	}
	statuses := queryMembers(ctx, m, involved, verify.RuleRevision, func(member *cluster.Member) (StatusSample, bool) {
		return m.fetchStatus(ctx, member, verify.RuleRevision)
	})
	// Looking up a member that did not respond yields a zero sample, which
	// ConfirmMismatch rejects.
	statusByID := map[quorum.MemberID]StatusSample{}
	for _, s := range statuses {
		statusByID[s.MemberID] = s
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	for pair, v := range violations {
		ahead, behind := statusByID[v.AheadID], statusByID[v.BehindID]
		if d, ok := m.revisionChecker.ConfirmMismatch(v, ahead, behind); ok {
			divergences = append(divergences, d)
			continue
		}
		hasUnconfirmed = true

		// A member that did not respond but is still connected may have
		// diverged, so keep the violation for the next round.
		_, superseded := m.pendingRevisionMismatches[pair]
		missingResponse := ahead.MemberID == 0 || behind.MemberID == 0
		if !superseded && missingResponse && v.connectionsUnchanged(view) {
			m.pendingRevisionMismatches[pair] = v
		}
	}

	// Break ties by member ID so that the result does not depend on map order.
	slices.SortFunc(divergences, func(a, b verify.Finding) int {
		return cmp.Or(
			cmp.Compare(b.RevisionGap, a.RevisionGap),
			slices.Compare(a.Groups[0].Members, b.Groups[0].Members),
			slices.Compare(a.Groups[1].Members, b.Groups[1].Members),
		)
	})
	return divergences, hasUnconfirmed
}

// reportRevisionMatches reports to the sink, for each open revision divergence,
// which members have been observed at the same revision after the same log
// index.
func (m *Monitor) reportRevisionMatches(view *cluster.View) {
	since := time.Now().Add(-maxMatchAge)
	for subject, members := range m.cfg.Sink.OpenDivergences(verify.RuleRevision) {
		// Report recent matches first. A larger set of members may have matched
		// only before the divergence was last confirmed, which resolves nothing.
		for _, maxAge := range []time.Duration{recentMatchAge, maxMatchAge} {
			matching := largestEqualSubset(members, func(subset []quorum.MemberID) bool {
				oldest, equal := m.oldestRevisionMatch(view, subset, since)
				return equal && time.Since(oldest) <= maxAge
			})
			if oldest, equal := m.oldestRevisionMatch(view, matching, since); equal && len(matching) > 0 {
				m.cfg.Sink.RecordMatch(verify.RuleRevision, subject, matching, oldest)
			}
		}
	}
}

// oldestRevisionMatch reports whether every pair of the members has been
// observed at equal revisions since the given time, on their current
// connections. If so, oldest is the time of the oldest of these observations.
func (m *Monitor) oldestRevisionMatch(
	view *cluster.View, memberIDs []quorum.MemberID, since time.Time,
) (oldest time.Time, allEqual bool) {
	m.mu.Lock()
	defer m.mu.Unlock()

	oldest, allEqual = time.Now(), true
	for i, id := range memberIDs {
		for _, otherID := range memberIDs[:i] {
			observedAt, equal := m.statusHistory.equalAtCommonIndex(id, otherID, since)
			allEqual = allEqual && equal
			if observedAt.Before(oldest) {
				oldest = observedAt
			}
		}
		allEqual = allEqual && m.hasCurrentHistory(view, id)
	}
	return oldest, allEqual
}
