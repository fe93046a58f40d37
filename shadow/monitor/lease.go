package monitor

import (
	"cmp"
	"context"
	"iter"
	"maps"
	"math"
	"slices"
	"strconv"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A LeaseChecker finds leases that exist on one member and are missing on
// another. It uses the LeaseLeases RPC, which each member serves from its own
// state. LeaseTimeToLive is unsuitable because it is forwarded to the leader.
//
// Members A and B have diverged if all of the following hold:
//
//  1. Reads alternate between A and B in log order, meaning that the commit
//     index after each read is at most the applied index before the next.
//  2. A lease is missing on B and then present on A, n times.
//  3. Between A's first and last read, fewer than n log entries left the
//     revision unchanged.
//  4. Both commit indexes are trusted (see [RevisionChecker]).
//  5. The above holds again after another read of both members.
//
// # Proof
//
// Assume that both members are healthy. Each time a lease is missing on B and
// then present on A, it was granted between those reads, and therefore after
// A's previous read. That requires n grants. A grant is a log entry that leaves
// the revision unchanged, and there were fewer than n such entries, which is a
// contradiction. An expired lease causes no false positive, because it is
// revoked through the log and is then missing from A's next read as well.
//
// The entries that left the revision unchanged, called non-write entries, are
// counted from A's responses alone, so that a revision divergence between A and
// B cannot affect the count. An entry increments the revision at most once, so
// up to a constant, the number of non-write entries up to index i is i minus
// the revision after i. The revision in the Status response after a read lies
// between the revision at the applied index before the read and the revision at
// the commit index after it. The count is therefore at least AppliedBefore -
// Revision before the read, and at most CommittedAfter - Revision after it.
//
// It would not be enough to find B's read between two reads in which A has the
// lease. That assumes that the lease existed throughout. Clients may choose
// lease IDs, and a client that keeps revoking and granting the same ID can make
// it present in every read of A and missing in every read of B.
//
// # Sampling
//
// Members should be read in rotation (A, B, C, A, B, C) without delay. Writes
// that occur during a read widen the bounds on the number of non-write entries,
// and each additional pass makes up for one of them.
//
// The zero value is ready to use. A LeaseChecker is not safe for concurrent
// use.
type LeaseChecker struct {
	latestSamples map[quorum.MemberID]sequencedLeaseSample // by member ID
	mismatches    map[leaseMismatch]*leaseEvidence
	numSamples    uint64
}

// maxLeaseMismatches limits the number of lease mismatches that are tracked at
// once. Further mismatches are ignored until tracked ones disappear.
const maxLeaseMismatches = 1024

// requiredLeaseConfirmations is the number of reads that must each prove a
// lease mismatch before it is reported. The second one ensures that both
// members have responded again on the same connections.
const requiredLeaseConfirmations = 2

// A LeaseSample holds a member's LeaseLeases response, together with fields of
// the Status responses immediately before and after it.
type LeaseSample struct {
	MemberID quorum.MemberID
	Epoch    uint64 // identifies the TCP connection on which the responses arrived

	// CommitIndexTrusted is the result of [RevisionChecker.CommitIndexTrusted]
	// after the second Status response.
	CommitIndexTrusted bool

	AppliedBefore  uint64  // applied index in the first Status response
	LeaseIDs       []int64 // sorted in place and retained by LeaseChecker.Observe
	Revision       int64   // revision in the second Status response
	CommittedAfter uint64  // commit index in the second Status response
}

// A sequencedLeaseSample is a sample together with its position in the order in
// which the samples of all members were observed.
type sequencedLeaseSample struct {
	LeaseSample
	sequence uint64
}

// A leaseMismatch identifies a lease that is present on one member and missing
// on another.
type leaseMismatch struct {
	leaseID              int64
	presentOn, missingOn quorum.MemberID // member IDs
}

// leaseEvidence tracks the progress toward confirming a lease mismatch.
type leaseEvidence struct {
	// confirmations is the number of reads that have proved the mismatch.
	confirmations int

	// requiredNonWrites is the number of log entries without a revision change
	// that a healthy cluster would need in order to explain the reads so far.
	requiredNonWrites int64
}

// Observe records a sample. It returns a divergence for each lease whose
// mismatch the sample confirms, including ones that were confirmed before and
// still exist.
func (c *LeaseChecker) Observe(s LeaseSample) []verify.Finding {
	c.numSamples++
	previous, hasPrevious := c.latestSamples[s.MemberID]
	if !s.isUsable() {
		c.removeMember(s.MemberID)
		return nil
	}
	if hasPrevious && !s.canFollow(previous.LeaseSample) {
		c.removeMember(s.MemberID)
		hasPrevious = false
	}

	slices.Sort(s.LeaseIDs)
	c.dropRefutedMismatches(s)

	var confirmed []int64
	for _, other := range c.latestSamples {
		// The proof requires the other member's read to lie between this
		// member's last two reads, both in time and in log order.
		isBetween := hasPrevious && other.sequence > previous.sequence &&
			previous.CommittedAfter <= other.AppliedBefore && other.CommittedAfter <= s.AppliedBefore
		if isBetween {
			confirmed = append(confirmed, c.compareSamples(previous.LeaseSample, other.LeaseSample, s)...)
		}
	}

	if c.latestSamples == nil {
		c.latestSamples = make(map[quorum.MemberID]sequencedLeaseSample)
		c.mismatches = make(map[leaseMismatch]*leaseEvidence)
	}
	c.latestSamples[s.MemberID] = sequencedLeaseSample{s, c.numSamples}
	return c.buildDivergences(confirmed)
}

// isUsable reports whether the sample's raft indexes are valid bounds for the
// state that it reflects.
func (s LeaseSample) isUsable() bool {
	return s.Epoch != 0 && s.CommitIndexTrusted && s.CommittedAfter >= s.AppliedBefore && s.Revision > 0
}

// canFollow reports whether s could be a later sample from the same process as
// earlier.
func (s LeaseSample) canFollow(earlier LeaseSample) bool {
	return s.Epoch == earlier.Epoch && s.AppliedBefore >= earlier.AppliedBefore && s.Revision >= earlier.Revision
}

// minNonWrites returns a lower bound, up to a constant, on the number of log
// entries that had left the revision unchanged when the leases were read.
func (s LeaseSample) minNonWrites() int64 {
	return int64(s.AppliedBefore) - s.Revision
}

// maxNonWrites returns an upper bound, up to a constant, on the number of log
// entries that had left the revision unchanged when the leases were read.
func (s LeaseSample) maxNonWrites() int64 {
	return int64(s.CommittedAfter) - s.Revision
}

// dropRefutedMismatches stops tracking the mismatches in which the sample's
// member has since gained or lost the lease.
func (c *LeaseChecker) dropRefutedMismatches(s LeaseSample) {
	maps.DeleteFunc(c.mismatches, func(mismatch leaseMismatch, _ *leaseEvidence) bool {
		if mismatch.presentOn != s.MemberID && mismatch.missingOn != s.MemberID {
			return false
		}
		_, hasLease := slices.BinarySearch(s.LeaseIDs, mismatch.leaseID)
		return hasLease != (mismatch.presentOn == s.MemberID)
	})
}

// compareSamples updates the evidence for each lease that is in current but not
// in other, and returns the IDs of those whose mismatch is confirmed. previous
// and current are consecutive samples from one member, and other was read from
// another member between them.
func (c *LeaseChecker) compareSamples(previous, other, current LeaseSample) []int64 {
	var confirmed []int64
	for leaseID := range setDifference(current.LeaseIDs, other.LeaseIDs) {
		mismatch := leaseMismatch{leaseID, current.MemberID, other.MemberID}
		evidence := c.mismatches[mismatch]
		if evidence == nil {
			if len(c.mismatches) >= maxLeaseMismatches {
				continue
			}
			evidence = &leaseEvidence{requiredNonWrites: previous.minNonWrites()}
			c.mismatches[mismatch] = evidence
		}

		// In a healthy cluster, the lease must have been granted since the
		// previous sample, which takes one more entry without a revision change.
		// If the log cannot contain that many, the members have diverged.
		evidence.requiredNonWrites = max(evidence.requiredNonWrites, previous.minNonWrites()) + 1
		if evidence.requiredNonWrites > current.maxNonWrites() {
			evidence.confirmations++
		}
		if evidence.confirmations >= requiredLeaseConfirmations {
			confirmed = append(confirmed, leaseID)
		}
	}
	return confirmed
}

// setDifference yields the elements of a that are not in b. Both slices must be
// sorted.
func setDifference(a, b []int64) iter.Seq[int64] {
	return func(yield func(int64) bool) {
		for _, id := range a {
			for len(b) > 0 && b[0] < id {
				b = b[1:]
			}
			if len(b) > 0 && b[0] == id {
				continue
			}
			if !yield(id) {
				return
			}
		}
	}
}

// HasUnconfirmed reports whether the latest samples differ in a lease whose
// mismatch is not yet confirmed. Sampling again soon may confirm it, or show
// that the lease was being granted or revoked. Mismatches that cannot be
// tracked because the limit has been reached are ignored.
func (c *LeaseChecker) HasUnconfirmed() bool {
	for _, a := range c.latestSamples {
		for _, b := range c.latestSamples {
			for leaseID := range setDifference(a.LeaseIDs, b.LeaseIDs) {
				evidence := c.mismatches[leaseMismatch{leaseID, a.MemberID, b.MemberID}]
				if evidence == nil && len(c.mismatches) < maxLeaseMismatches {
					return true
				}
				if evidence != nil && evidence.confirmations < requiredLeaseConfirmations {
					return true
				}
			}
		}
	}
	return false
}

// buildDivergences returns one divergence for each of the given leases. It
// includes every member that is part of a confirmed mismatch of that lease.
func (c *LeaseChecker) buildDivergences(leaseIDs []int64) []verify.Finding {
	if len(leaseIDs) == 0 {
		return nil
	}
	slices.Sort(leaseIDs)
	leaseIDs = slices.Compact(leaseIDs)

	present := make([]groupList, len(leaseIDs))
	missing := make([]groupList, len(leaseIDs))
	for mismatch, evidence := range c.mismatches {
		i, found := slices.BinarySearch(leaseIDs, mismatch.leaseID)
		if found && evidence.confirmations >= requiredLeaseConfirmations {
			present[i].add(mismatch.presentOn, verify.State{HasLease: true})
			missing[i].add(mismatch.missingOn, verify.State{HasLease: false})
		}
	}

	divergences := make([]verify.Finding, len(leaseIDs))
	for i, leaseID := range leaseIDs {
		divergences[i] = verify.Finding{
			Rule:    verify.RuleLease,
			Subject: cluster.FormatID(uint64(leaseID)),
			Groups:  append(present[i], missing[i]...),
		}
	}
	return divergences
}

// Retain discards the state of all members except the given ones.
func (c *LeaseChecker) Retain(memberIDs []quorum.MemberID) {
	for id := range c.latestSamples {
		if !slices.Contains(memberIDs, id) {
			c.removeMember(id)
		}
	}
}

// removeMember discards a member's latest sample and all mismatches that
// involve it.
func (c *LeaseChecker) removeMember(memberID quorum.MemberID) {
	delete(c.latestSamples, memberID)
	maps.DeleteFunc(c.mismatches, func(mismatch leaseMismatch, _ *leaseEvidence) bool {
		return mismatch.presentOn == memberID || mismatch.missingOn == memberID
	})
}

const (
	// leasesPerInterval scales the time between rounds of the lease check: it
	// grows by one interval for each multiple of this many leases, because a
	// member sorts all of its leases for every response.
	leasesPerInterval = 10_000

	// While there are unconfirmed lease mismatches, a round reads all members
	// repeatedly, up to these limits. Each additional pass allows a mismatch to
	// be confirmed despite more concurrent writes.
	maxLeasePasses        = 8
	maxLeaseRoundDuration = time.Second

	// maxCatchUpWait limits how long the lease check waits for a member to
	// apply the entries that the previously read member had committed.
	maxCatchUpWait     = 40 * time.Millisecond
	initialCatchUpWait = maxCatchUpWait / 8

	// leaseListTimeout is the timeout of LeaseLeases. The call cannot be
	// paginated, and a healthy member needs more than a second to sort and send
	// 900,000 leases.
	leaseListTimeout = 10 * time.Second
)

// checkLeases runs one round of the lease check. It reads the leases of each
// voter in sequence, and repeats that while there are unconfirmed mismatches.
func (m *Monitor) checkLeases(ctx context.Context, view *cluster.View) {
	previousSamples := m.leaseSamples
	m.leaseSamples = map[quorum.MemberID]LeaseSample{}
	members := m.eligibleVoters(view, verify.RuleLease)

	bySubject := map[string]verify.Finding{}
	start := time.Now()
	minIndex := m.runLeasePass(ctx, members, 0, bySubject)
	for pass := 1; pass < maxLeasePasses; pass++ {
		if !m.leaseChecker.HasUnconfirmed() || time.Since(start) >= maxLeaseRoundDuration {
			break
		}
		minIndex = m.runLeasePass(ctx, members, minIndex, bySubject)
	}
	m.updateMismatchedLeases()

	// An unconfirmed mismatch may be a lost lease, or a grant or revocation in
	// progress, so the round cannot count as consistent.
	hasUnconfirmed := m.leaseChecker.HasUnconfirmed()
	numComparable, maxLeases := 0, 0
	for _, s := range m.leaseSamples {
		maxLeases = max(maxLeases, len(s.LeaseIDs))
		if s.CommitIndexTrusted && !hasUnconfirmed {
			numComparable++
		}
	}

	interval := m.cfg.LeaseInterval
	if m.leaseSamplesDiffer() || len(m.leaseSamples) < len(members) {
		interval = min(interval, mismatchInterval)
	}
	// A one-time check needs another round to distinguish a lease that was
	// being granted or revoked from a lost one, and would end long before a
	// stretched interval.
	if needsAnotherRound := m.cfg.RequestTimeout > 0 && len(m.mismatchedLeases) > 0; !needsAnotherRound {
		interval *= time.Duration(1 + maxLeases/leasesPerInterval)
	}
	m.nextRoundAt[verify.RuleLease] = time.Now().Add(interval)

	divergences := slices.SortedFunc(maps.Values(bySubject), func(a, b verify.Finding) int {
		return cmp.Compare(a.Subject, b.Subject)
	})
	m.concludeRound(verify.RuleLease, divergences, numComparable)
	m.reportMatches(verify.RuleLease, func(subject string, memberIDs []quorum.MemberID) bool {
		return membersAgreeOnLease(subject, memberIDs, previousSamples, m.leaseSamples)
	})
}

// runLeasePass reads the leases of each member once and adds confirmed
// divergences to bySubject. It returns the commit index after the last
// successful read.
//
// If minIndex is nonzero, it tries to keep the reads in log order: the first
// member is given time to apply minIndex, and each later member to apply the
// commit index of the one before it.
func (m *Monitor) runLeasePass(
	ctx context.Context, members []*cluster.Member, minIndex uint64, bySubject map[string]verify.Finding,
) (lastCommitIndex uint64) {
	for _, member := range members {
		sample, ok := queryMember(ctx, m, member, verify.RuleLease, func(member *cluster.Member) (LeaseSample, bool) {
			return m.fetchLeaseSample(ctx, member, minIndex)
		})
		if !ok {
			continue
		}

		m.leaseSamples[member.ID] = sample
		m.dropRefutedLeaseMismatches()
		if m.leasesDifferAtSameIndex(sample) {
			m.recordSameIndexLeaseMismatches(sample)
			m.cfg.Sink.SetUnconfirmed(true) // reevaluated at the end of the poll
		}
		for _, d := range m.leaseChecker.Observe(sample) {
			// Keep the latest result, which includes the most members.
			bySubject[d.Subject] = d
		}

		lastCommitIndex = sample.CommittedAfter
		if minIndex > 0 {
			minIndex = lastCommitIndex
		}
	}
	return lastCommitIndex
}

// updateMismatchedLeases removes from m.mismatchedLeases the leases that are
// now on all members or on none. If more members responded than in any earlier
// round, it starts over with all leases that differ now.
//
// If clients constantly grant and revoke leases, no two members ever return the
// same set. In a healthy cluster, however, each lease from one particular round
// is soon found on all members or on none.
func (m *Monitor) updateMismatchedLeases() {
	numSamples := len(m.leaseSamples)
	if numSamples < max(2, m.leaseBaselineSize) {
		return
	}
	isNewBaseline := numSamples > m.leaseBaselineSize
	if !isNewBaseline && len(m.mismatchedLeases) == 0 {
		return
	}

	numHolders := map[int64]int{}
	for _, s := range m.leaseSamples {
		for _, leaseID := range s.LeaseIDs {
			numHolders[leaseID]++
		}
	}
	mismatched := map[int64]bool{}
	for leaseID, n := range numHolders {
		if n < numSamples && (isNewBaseline || m.mismatchedLeases[leaseID]) {
			mismatched[leaseID] = true
		}
	}
	m.leaseBaselineSize = numSamples
	m.mismatchedLeases = mismatched
}

// leaseSamplesDiffer reports whether any two members returned different leases
// in the latest round.
func (m *Monitor) leaseSamplesDiffer() bool {
	samples := slices.Collect(maps.Values(m.leaseSamples))
	return slices.ContainsFunc(samples, func(s LeaseSample) bool {
		return !slices.Equal(s.LeaseIDs, samples[0].LeaseIDs)
	})
}

// leasesDifferAtSameIndex reports whether another member returned different
// leases than s at exactly the same log index. Samples from different indexes
// are not compared, because leases may have been granted or revoked between
// them, and a busy but healthy cluster must not be flagged.
func (m *Monitor) leasesDifferAtSameIndex(s LeaseSample) bool {
	for id, other := range m.leaseSamples {
		if id != s.MemberID && s.isAtSameIndex(other) && !slices.Equal(s.LeaseIDs, other.LeaseIDs) {
			return true
		}
	}
	return false
}

// isAtSameIndex reports whether the raft indexes around both reads are all
// equal.
func (s LeaseSample) isAtSameIndex(other LeaseSample) bool {
	return s.AppliedBefore == s.CommittedAfter && other.AppliedBefore == s.AppliedBefore &&
		other.CommittedAfter == s.AppliedBefore
}

// leaseMismatchConnEpochs identifies the connections on which the two members
// of a leaseMismatch responded: the member that has the lease and the one that
// lacks it. A member's connection epoch changes whenever Parallax reconnects to
// it.
type leaseMismatchConnEpochs struct{ presentOn, missingOn uint64 }

// recordSameIndexLeaseMismatches adds to m.sameIndexLeaseMismatches the leases
// in which s differs from another sample of this round at the same log index.
// It stops when maxLeaseMismatches are stored.
func (m *Monitor) recordSameIndexLeaseMismatches(s LeaseSample) {
	record := func(presentOn, missingOn LeaseSample) {
		for leaseID := range setDifference(presentOn.LeaseIDs, missingOn.LeaseIDs) {
			if len(m.sameIndexLeaseMismatches) >= maxLeaseMismatches {
				return
			}
			mismatch := leaseMismatch{leaseID, presentOn.MemberID, missingOn.MemberID}
			m.sameIndexLeaseMismatches[mismatch] = leaseMismatchConnEpochs{presentOn.Epoch, missingOn.Epoch}
		}
	}
	for id, other := range m.leaseSamples {
		if id != s.MemberID && s.isAtSameIndex(other) {
			record(s, other)
			record(other, s)
		}
	}
}

// dropRefutedLeaseMismatches removes from m.sameIndexLeaseMismatches each
// mismatch whose members have both responded in this round and agree on the
// lease.
func (m *Monitor) dropRefutedLeaseMismatches() {
	maps.DeleteFunc(m.sameIndexLeaseMismatches, func(mismatch leaseMismatch, _ leaseMismatchConnEpochs) bool {
		a, aResponded := m.leaseSamples[mismatch.presentOn]
		b, bResponded := m.leaseSamples[mismatch.missingOn]
		_, aHasLease := slices.BinarySearch(a.LeaseIDs, mismatch.leaseID)
		_, bHasLease := slices.BinarySearch(b.LeaseIDs, mismatch.leaseID)
		return aResponded && bResponded && aHasLease == bHasLease
	})
}

// hasLeaseMismatch reports whether the members' leases are in doubt. It first
// discards the same-index mismatches from connections that have ended, because
// the member may have been repaired or removed since.
func (m *Monitor) hasLeaseMismatch(view *cluster.View) bool {
	maps.DeleteFunc(m.sameIndexLeaseMismatches, func(mismatch leaseMismatch, epochs leaseMismatchConnEpochs) bool {
		return !view.HasEpoch(mismatch.presentOn, epochs.presentOn) ||
			!view.HasEpoch(mismatch.missingOn, epochs.missingOn)
	})
	return len(m.mismatchedLeases) > 0 || len(m.sameIndexLeaseMismatches) > 0 ||
		slices.ContainsFunc(slices.Collect(maps.Values(m.leaseSamples)), m.leasesDifferAtSameIndex)
}

// fetchLeaseSample reads a member's leases. If minIndex is nonzero, it first
// waits briefly for the member to apply that index, because under load some
// members learn of a commit slightly later than others.
func (m *Monitor) fetchLeaseSample(ctx context.Context, member *cluster.Member, minIndex uint64) (LeaseSample, bool) {
	for wait := initialCatchUpWait; minIndex > 0 && wait < maxCatchUpWait; wait *= 2 {
		s, ok := m.fetchStatus(ctx, member, verify.RuleLease)
		if !ok || s.AppliedIndex >= minIndex || !sleep(ctx, wait) {
			break
		}
	}

	var leaseIDs []int64
	onResponse := func(resp cluster.Response[*pb.LeaseLeasesResponse]) {
		for _, lease := range resp.Body.GetLeases() {
			leaseIDs = append(leaseIDs, lease.GetID())
		}
		slices.Sort(leaseIDs)
	}
	before, after, ok := sendBetweenStatuses(
		ctx, m, member, verify.RuleLease, (*cluster.Member).LeaseLeases, onResponse)
	if !ok {
		return LeaseSample{}, false
	}

	return LeaseSample{
		MemberID:           member.ID,
		Epoch:              after.Epoch,
		CommitIndexTrusted: m.commitIndexTrusted(member.ID, after.Epoch),
		AppliedBefore:      before.AppliedIndex,
		LeaseIDs:           leaseIDs,
		Revision:           after.Revision,
		CommittedAfter:     after.RaftIndex,
	}, true
}

// membersAgreeOnLease reports whether the lease whose hexadecimal ID is subject
// was on all of the members, or on none, in both the previous and the current
// round. If subject is empty, it compares all leases of the current round. The
// result is used only to resolve divergences, never to report one.
func membersAgreeOnLease(
	subject string, memberIDs []quorum.MemberID, previous, current map[quorum.MemberID]LeaseSample,
) bool {
	leaseID, err := strconv.ParseUint(subject, 16, 64)
	if err != nil {
		first := current[memberIDs[0]]
		return subject == "" && !slices.ContainsFunc(memberIDs, func(id quorum.MemberID) bool {
			s := current[id]
			return !s.CommitIndexTrusted || !slices.Equal(s.LeaseIDs, first.LeaseIDs)
		})
	}

	// Some log index must lie between the two samples of every member. The
	// range from lowIndex to highIndex is the set of such indexes.
	lowIndex, highIndex := uint64(0), uint64(math.MaxUint64)
	outcomes := map[bool]bool{}
	for _, id := range memberIDs {
		first, second := previous[id], current[id]
		if !first.CommitIndexTrusted || first.Epoch != second.Epoch {
			return false
		}
		for _, s := range []LeaseSample{first, second} {
			// A linear search would be quadratic overall, because there may be
			// thousands of leases and a divergence for each.
			_, hasLease := slices.BinarySearch(s.LeaseIDs, int64(leaseID))
			outcomes[hasLease] = true
		}
		lowIndex = max(lowIndex, first.CommittedAfter)
		highIndex = min(highIndex, second.AppliedBefore)
	}
	return len(outcomes) == 1 && lowIndex <= highIndex
}
