package guarantee

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
)

const (
	// durabilityPollInterval is how often the revisions in the members' latest
	// probes (periodic Status responses) are compared with the
	// [DurabilityCheckpoint]. The comparison itself sends no requests.
	durabilityPollInterval = 500 * time.Millisecond
	// keyStateRefreshInterval is the minimum time between two attempts to refresh
	// the key states in the [DurabilityCheckpoint]. An attempt verifies that a
	// quorum does not contradict the recorded states, and then replaces them with
	// those of a more recently written or deleted key, if there is one.
	keyStateRefreshInterval = 5 * time.Second
	// maxVerifyAttempts is the number of inconclusive attempts to verify the
	// checkpoint's RecordedKeyStates after which they may be replaced anyway. Their
	// key may have become unreadable, for example because a permission was revoked.
	maxVerifyAttempts = 12
	// maxRecordKeyBytes is the length of the longest key that is recorded in a
	// checkpoint. It keeps the checkpoint small.
	maxRecordKeyBytes = 4 << 10
)

// Checkpoint returns the [DurabilityCheckpoint] against which the cluster is
// currently tested for lost writes, so that it can be saved across restarts.
// The caller must not modify it.
func (c *Checker) Checkpoint() DurabilityCheckpoint { return *c.durability.checkpoint.Load() }

// RestoreCheckpoint sets the checkpoint that an earlier process has saved. It
// must be called before [Checker.Run].
func (c *Checker) RestoreCheckpoint(checkpoint DurabilityCheckpoint) {
	c.durability.setCheckpoint(checkpoint)
}

// A durabilityChecker maintains a [DurabilityCheckpoint] and tests the cluster
// against it. All fields but checkpoint belong to the goroutine that calls run.
type durabilityChecker struct {
	checker    *Checker
	checkpoint atomic.Pointer[DurabilityCheckpoint]

	// checkpointResetAt is when the checkpoint was last discarded. Probes that
	// were sent earlier are ignored, because they may describe the history from
	// before a rollback, or another cluster.
	checkpointResetAt time.Time
	// reconnectWatcher detects members that have reconnected, and that may
	// therefore have restarted with different data.
	reconnectWatcher cluster.ConnectionWatcher
	// nextKeyStateRefreshAt is the earliest time at which the checkpoint's
	// RecordedKeyStates may be verified and replaced again.
	nextKeyStateRefreshAt time.Time
	// verifyAttemptsLeft is the number of attempts that remain to verify that the
	// cluster's history still contains the key states recorded in the
	// [DurabilityCheckpoint]. The countdown starts when a member reconnects or an
	// attempt is inconclusive. It is 0 if no verification is pending.
	verifyAttemptsLeft int
	// lastOwnWatchRevision is the latest revision for which findLatestChange
	// opened a watch to learn which key the revision changed. No revision is
	// watched twice.
	lastOwnWatchRevision int64
	// watchMemberRoundRobin counts the watches that findLatestChange has opened. It
	// is used to open them on the members in turn.
	watchMemberRoundRobin int
}

func newDurabilityChecker(c *Checker) *durabilityChecker {
	d := &durabilityChecker{checker: c}
	d.setCheckpoint(DurabilityCheckpoint{})
	c.cfg.Registerer.MustRegister(
		prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: "parallax_durability_revision",
			Help: "Highest revision that a quorum has reached, below which a rollback is reported.",
		}, func() float64 { return float64(d.checkpoint.Load().QuorumRevision) }),
		prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: "parallax_durability_record_revision",
			Help: "Revision of the record that reveals a rollback after further writes, or 0 if there is none.",
		}, func() float64 { return float64(d.checkpoint.Load().latestKeyReadRevision()) }),
	)
	return d
}

func (d *durabilityChecker) setCheckpoint(checkpoint DurabilityCheckpoint) {
	d.checkpoint.Store(&checkpoint)
}

// run calls poll every durabilityPollInterval until ctx is canceled. It always
// returns nil.
func (d *durabilityChecker) run(ctx context.Context) error {
	ticker := time.NewTicker(durabilityPollInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
			d.poll(ctx)
		}
	}
}

// poll raises the checkpoint's QuorumRevision to the revision that a quorum has
// reached. If the quorum appears to be below it instead, poll verifies whether
// the cluster has lost writes. Otherwise, it verifies and renews the
// checkpoint's RecordedKeyStates when that is due.
func (d *durabilityChecker) poll(ctx context.Context) {
	members := d.checker.cfg.Members
	view, pinned := members.View(), members.RoutingDecision()
	isPinnedVoter := func(id quorum.MemberID) bool { return slices.Contains(pinned.ServedCluster.VoterIDs, uint64(id)) }
	if view.ClusterID != pinned.ServedCluster.ID || !isMajorityOf(view.VoterIDs, isPinnedVoter) {
		// Skip this poll, because the voters are unknown, or because Parallax has
		// switched to serving another cluster and the view still describes the
		// previous one.
		return
	}
	checkpoint := *d.checkpoint.Load()
	if checkpoint.ClusterLineageID != pinned.LineageID {
		d.resetCheckpoint(pinned.LineageID)
		return
	}

	reached := quorumRevision(d.observedRevisions(view), view.VoterIDs)
	if reached > checkpoint.QuorumRevision {
		checkpoint.QuorumRevision = reached
		d.setCheckpoint(checkpoint)
	}
	if len(d.reconnectWatcher.Poll(view)) > 0 {
		d.reconnectWatcher.ForgetRemoved(view)
		d.verifyAttemptsLeft = maxVerifyAttempts
	}

	switch {
	case reached == 0 || d.checker.cfg.PanicGuard.IsPaused():
	case reached < checkpoint.QuorumRevision:
		d.verifyNoRollback(ctx, view, checkpoint.QuorumRevision)
	case !time.Now().Before(d.nextKeyStateRefreshAt) &&
		(d.verifyAttemptsLeft > 0 || d.mayHaveUncheckpointedWrite(reached)):
		d.nextKeyStateRefreshAt = time.Now().Add(keyStateRefreshInterval)
		d.verifyAndRenewCheckpoint(ctx, view, reached)
	}
}

// isMajorityOf reports whether match is true for a majority of voters.
func isMajorityOf(voters []quorum.MemberID, match func(quorum.MemberID) bool) bool {
	others := slices.DeleteFunc(slices.Clone(voters), match)
	return quorum.IsMajority(len(voters)-len(others), len(voters))
}

// resetCheckpoint replaces the checkpoint with an empty one whose
// ClusterLineageID is clusterLineageID. It also discards all observations that
// could bring back the old revision, so that later tests are based on the
// cluster's current history.
func (d *durabilityChecker) resetCheckpoint(clusterLineageID int64) {
	d.setCheckpoint(DurabilityCheckpoint{ClusterLineageID: clusterLineageID})
	d.checker.takeHighestAckedRevision()
	d.checkpointResetAt = time.Now()
	d.nextKeyStateRefreshAt = time.Time{}
	d.lastOwnWatchRevision = 0
}

// observedRevisions returns the revision that each member reported in its
// latest probe, omitting probes from before the checkpoint was reset. The
// highest revision of a client's write since the previous call also counts, for
// the member that acknowledged that write.
func (d *durabilityChecker) observedRevisions(view *cluster.View) map[quorum.MemberID]int64 {
	revisions := map[quorum.MemberID]int64{}
	for _, m := range view.Members {
		if probe := m.LastProbe(); probe.RequestedAt.After(d.checkpointResetAt) {
			revisions[m.ID] = probe.Status.GetHeader().GetRevision()
		}
	}
	if write, ok := d.checker.takeHighestAckedRevision(); ok && write.ClusterID == view.ClusterID {
		revisions[write.MemberID] = max(revisions[write.MemberID], write.Revision)
	}
	return revisions
}

// availableVoters returns the voters that responded to their latest probe and
// had a leader, or nil if they are not a majority.
func availableVoters(view *cluster.View) []*cluster.Member {
	voters := slices.DeleteFunc(slices.Clone(view.Members), func(m *cluster.Member) bool {
		return !slices.Contains(view.VoterIDs, m.ID) || m.ConnectedFor() == 0 || m.LastProbe().Status.GetLeader() == 0
	})
	if !quorum.IsMajority(len(voters), len(view.VoterIDs)) {
		return nil
	}
	return voters
}

// verifyNoRollback checks that the cluster has not been rolled back below
// minRevision, a revision that a quorum had reached earlier. It sends
// linearizable reads to the voters, and reports a [ReasonRevisionRollback]
// violation if a majority returns a lower revision twice in a row.
func (d *durabilityChecker) verifyNoRollback(ctx context.Context, view *cluster.View, minRevision int64) {
	violation := Violation{Guarantee: Durability, Reason: ReasonRevisionRollback, MinAllowedRevision: minRevision}
	d.verifyCheckpointOnVoters(view, violation, func(m *cluster.Member) (memberDurabilityVerdict, bool) {
		resp := d.checker.cfg.DurabilityKeyReader.LinearizableRevision(ctx, m)
		result := memberDurabilityVerdict{
			connectionEpoch: resp.Epoch, memberRevision: resp.Revision,
			contradictsCheckpoint: resp.Revision < minRevision,
		}
		return result, resp.Revision > 0
	})
}

// verifyKeyState checks that the cluster's history still contains the key state
// in record. It reads the key from each available voter at record.ReadAtRevision or,
// if that has been compacted, at the voter's current revision. It reports a
// [ReasonHistoryRewritten] violation if a majority contradicts record twice in
// a row.
func (d *durabilityChecker) verifyKeyState(
	ctx context.Context, view *cluster.View, record CheckpointKeyState,
) durabilityResult {
	violation := Violation{
		Guarantee: Durability, Reason: ReasonHistoryRewritten, MinAllowedRevision: record.ReadAtRevision,
		Key: record.Key,
	}
	return d.verifyCheckpointOnVoters(view, violation, func(m *cluster.Member) (memberDurabilityVerdict, bool) {
		revision := record.ReadAtRevision
		resp := d.readKey(ctx, m, record.Key, revision)
		if resp.Status == kvcheck.Compacted {
			revision = d.checker.cfg.DurabilityKeyReader.CurrentRevisions(ctx, []*cluster.Member{m}, false)[0]
			if revision < record.ReadAtRevision {
				return memberDurabilityVerdict{}, false
			}
			resp = d.readKey(ctx, m, record.Key, revision)
		}
		contradicts := record.isContradictedBy(newKeyState(resp.KVs), revision)
		verdict := memberDurabilityVerdict{
			connectionEpoch: resp.Epoch, memberRevision: revision, contradictsCheckpoint: contradicts,
		}
		return verdict, isSuccessfulUnambiguousRead(resp)
	})
}

// A durabilityResult is the outcome of testing whether a quorum of members
// contradicts a [DurabilityCheckpoint].
type durabilityResult int

const (
	verificationInconclusive durabilityResult = iota
	verificationPassed
	verificationFailed
)

// verifyCheckpointOnVoters calls test for each available voter, to learn
// whether that member contradicts the checkpoint. test returns false if it has
// no result for the member. If a quorum contradicts the checkpoint in two
// consecutive rounds, verifyCheckpointOnVoters reports violation and resets the
// checkpoint, so that later checks use the cluster's new history.
func (d *durabilityChecker) verifyCheckpointOnVoters(
	view *cluster.View, violation Violation, test func(*cluster.Member) (memberDurabilityVerdict, bool),
) durabilityResult {
	testVoters := func() map[quorum.MemberID]memberDurabilityVerdict {
		results := map[quorum.MemberID]memberDurabilityVerdict{}
		for _, m := range availableVoters(view) {
			if result, ok := test(m); ok {
				results[m.ID] = result
			}
		}
		return results
	}

	first := testVoters()
	agrees := func(id quorum.MemberID) bool { return first[id].memberRevision > 0 && !first[id].contradictsCheckpoint }
	if isMajorityOf(view.VoterIDs, agrees) {
		d.checker.recordChecked(Durability)
		return verificationPassed
	}
	if !isMajorityOf(view.VoterIDs, func(id quorum.MemberID) bool { return first[id].contradictsCheckpoint }) {
		return verificationInconclusive
	}

	revision, isLost := confirmCommittedWriteLoss(first, testVoters(), view.VoterIDs)
	lineage := d.checkpoint.Load().ClusterLineageID
	if !isLost || lineage != d.checker.cfg.Members.RoutingDecision().LineageID {
		return verificationInconclusive
	}
	violation.Revision = revision
	d.resetCheckpoint(lineage)
	d.checker.recordChecked(Durability)
	d.checker.reportViolation(violation)
	return verificationFailed
}

// mayHaveUncheckpointedWrite reports whether a key may have been written or
// deleted since the key states in the checkpoint were recorded. That is the
// case if revisionOnQuorum, the revision that a quorum has reached, is higher
// than the revisions of those states, of the empty store, and of the last
// change that findLatestChange tried to find.
func (d *durabilityChecker) mayHaveUncheckpointedWrite(revisionOnQuorum int64) bool {
	const emptyRevision = 1
	return revisionOnQuorum >
		max(d.lastOwnWatchRevision, d.checkpoint.Load().latestKeyReadRevision(), emptyRevision)
}

// verifyAndRenewCheckpoint verifies that the cluster still agrees with the
// checkpoint's RecordedKeyStates, and replaces them with the records of a more
// recent change, if there is one. revisionOnQuorum is the revision that a
// quorum has reached. The new records are read before the old ones are
// verified. In the opposite order, a rollback between the two steps would go
// unnoticed.
func (d *durabilityChecker) verifyAndRenewCheckpoint(ctx context.Context, view *cluster.View, revisionOnQuorum int64) {
	if d.checker.cfg.DurabilityKeyReader.Breaker.Status() != kvcheck.OK {
		// Do not use up the attempts to verify the records.
		d.verifyAttemptsLeft = maxVerifyAttempts
		return
	}

	var records []CheckpointKeyState
	if d.mayHaveUncheckpointedWrite(revisionOnQuorum) {
		if change, found := d.findLatestChange(ctx, view); found {
			records = d.readKeyStatesFromQuorum(ctx, view, change)
		}
	}

	checkpoint := *d.checkpoint.Load()
	verify := func(record CheckpointKeyState) durabilityResult { return d.verifyKeyState(ctx, view, record) }
	if mayReplace := d.verifyKeyStates(checkpoint.RecordedKeyStates, verify); !mayReplace {
		return
	}
	if records != nil {
		checkpoint.RecordedKeyStates = records
		checkpoint.QuorumRevision = max(checkpoint.QuorumRevision, checkpoint.latestKeyReadRevision())
		d.setCheckpoint(checkpoint)
	}
}

// verifyKeyStates makes one attempt to verify the checkpoint's records, by
// calling verify for each. It reports whether they may be replaced with newer
// ones, which is the case if all of them passed, or if this was the last of
// maxVerifyAttempts inconclusive attempts.
func (d *durabilityChecker) verifyKeyStates(
	records []CheckpointKeyState, verify func(CheckpointKeyState) durabilityResult,
) (mayReplace bool) {
	isConclusive := true
	for _, record := range records {
		switch verify(record) {
		case verificationFailed:
			return false
		case verificationInconclusive:
			isConclusive = false
		case verificationPassed:
		}
	}
	if isConclusive {
		d.verifyAttemptsLeft = 0
		return true
	}
	if d.verifyAttemptsLeft == 0 {
		d.verifyAttemptsLeft = maxVerifyAttempts
	}
	d.verifyAttemptsLeft--
	return d.verifyAttemptsLeft == 0
}

// findLatestChange returns a key that was written or deleted at the latest
// revision that a quorum has reached, which it learns by briefly watching one
// member. That request may crash the member, so each revision is requested only
// once.
func (d *durabilityChecker) findLatestChange(ctx context.Context, view *cluster.View) (kvcheck.KeyHistoryEvent, bool) {
	voters, reader := availableVoters(view), d.checker.cfg.DurabilityKeyReader
	revisions := map[quorum.MemberID]int64{}
	for i, revision := range reader.CurrentRevisions(ctx, voters, false) {
		revisions[voters[i].ID] = revision
	}
	revision := quorumRevision(revisions, view.VoterIDs)
	if revision <= d.lastOwnWatchRevision {
		return kvcheck.KeyHistoryEvent{}, false
	}
	d.lastOwnWatchRevision = revision
	// Ask only a member that is exactly at this revision. A member that is further
	// ahead would load all of its later changes too, and etcd blocks writes while
	// it does so.
	voters = slices.DeleteFunc(voters, func(m *cluster.Member) bool { return revisions[m.ID] != revision })
	d.watchMemberRoundRobin++
	change, found := reader.KeyChangedAtRevision(ctx, voters[d.watchMemberRoundRobin%len(voters)], revision)
	return change, found && len(change.Key) <= maxRecordKeyBytes
}

// readKeyStatesFromQuorum reads the changed key from the available voters, and
// returns its state at change.Revision, preceded for a deletion by its state
// one revision earlier. It returns nil unless a quorum agrees on each state.
func (d *durabilityChecker) readKeyStatesFromQuorum(
	ctx context.Context, view *cluster.View, change kvcheck.KeyHistoryEvent,
) []CheckpointKeyState {
	revisions := []int64{change.Revision}
	if change.IsDeletion {
		revisions = []int64{change.Revision - 1, change.Revision}
	}

	var records []CheckpointKeyState
	for _, revision := range revisions {
		votes := map[KeyState]int{}
		for _, m := range availableVoters(view) {
			if resp := d.readKey(ctx, m, change.Key, revision); isSuccessfulUnambiguousRead(resp) {
				votes[newKeyState(resp.KVs)]++
			}
		}
		for state, n := range votes {
			if quorum.IsMajority(n, len(view.VoterIDs)) {
				records = append(records, CheckpointKeyState{Key: change.Key, ReadAtRevision: revision, State: state})
			}
		}
	}
	if len(records) < len(revisions) {
		return nil
	}
	return records
}

func (d *durabilityChecker) readKey(
	ctx context.Context, m *cluster.Member, key []byte, revision int64,
) kvcheck.Response {
	keyRange := kvcheck.Range{Key: key, Revision: revision}
	return d.checker.cfg.DurabilityKeyReader.ReadPage(ctx, m, keyRange, kvcheck.Options{})
}

// isSuccessfulUnambiguousRead reports whether resp shows the state of the
// requested key.
func isSuccessfulUnambiguousRead(resp kvcheck.Response) bool {
	return resp.Status == kvcheck.OK && len(resp.AmbiguousKeys) == 0
}
