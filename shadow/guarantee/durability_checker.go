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
	// durabilityPollInterval is how often the members' latest probes are compared
	// with the checkpoint, which takes no requests.
	durabilityPollInterval = 500 * time.Millisecond
	// recordInterval is the minimum time between two renewals of the records.
	recordInterval = 5 * time.Second
	// maxRecordAttempts is the number of inconclusive attempts to verify the
	// records after which they may be replaced anyway. Their key may have been
	// quarantined, for example.
	maxRecordAttempts = 12
	// maxRecordKeyBytes is the length of the longest key that is recorded in a
	// checkpoint. It keeps the checkpoint small.
	maxRecordKeyBytes = 4 << 10
)

// Checkpoint returns the current checkpoint of the durability rule, so that it
// can be saved. The caller must not modify it.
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

	// checkpointResetAt is when the checkpoint was last discarded. Earlier probes
	// may describe the previous history.
	checkpointResetAt time.Time
	connections       cluster.ConnectionWatcher
	// nextRecordRenewalAt is the earliest time at which the records are read again.
	nextRecordRenewalAt time.Time
	// verifyAttemptsLeft is the number of attempts that remain to verify the
	// checkpoint's records after a member has reconnected or an attempt was
	// inconclusive. It is 0 if no verification is pending.
	verifyAttemptsLeft int
	// lastChangeLookupRevision is the latest revision for which a watch was opened
	// to find the changed key. No revision is watched twice.
	lastChangeLookupRevision int64
	// numChangeLookups counts the requests for a revision's change. It is used to
	// send them to the members in turn.
	numChangeLookups int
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
		}, func() float64 { return float64(d.checkpoint.Load().latestRecordRevision()) }),
	)
	return d
}

func (d *durabilityChecker) setCheckpoint(checkpoint DurabilityCheckpoint) {
	d.checkpoint.Store(&checkpoint)
}

// run polls until ctx is canceled. It always returns nil.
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

// poll raises the checkpoint, and tests the cluster if it may have lost writes.
func (d *durabilityChecker) poll(ctx context.Context) {
	members := d.checker.cfg.Members
	view, pinned := members.View(), members.RoutingDecision()
	isPinnedVoter := func(id quorum.MemberID) bool { return slices.Contains(pinned.ServedCluster.VoterIDs, uint64(id)) }
	if view.ClusterID != pinned.ServedCluster.ID || !isMajorityOf(view.VoterIDs, isPinnedVoter) {
		// Skip this poll, because the voters are unknown, or the view still describes
		// the cluster that was pinned before a switch.
		return
	}
	checkpoint := *d.checkpoint.Load()
	if checkpoint.PinLineageID != pinned.LineageID {
		d.resetCheckpoint(pinned.LineageID)
		return
	}

	reached := quorumRevision(d.observedRevisions(view), view.VoterIDs)
	if reached > checkpoint.QuorumRevision {
		checkpoint.QuorumRevision = reached
		d.setCheckpoint(checkpoint)
	}
	if len(d.connections.Poll(view)) > 0 {
		d.connections.ForgetRemoved(view)
		d.verifyAttemptsLeft = maxRecordAttempts
	}

	switch {
	case reached == 0 || d.checker.cfg.PanicGuard.IsPaused():
	case reached < checkpoint.QuorumRevision:
		d.verifyQuorumReached(ctx, view, checkpoint.QuorumRevision)
	case !time.Now().Before(d.nextRecordRenewalAt) && (d.verifyAttemptsLeft > 0 || d.needsNewerRecords(reached)):
		d.nextRecordRenewalAt = time.Now().Add(recordInterval)
		d.renewRecords(ctx, view, reached)
	}
}

// isMajorityOf reports whether match is true for a majority of voters.
func isMajorityOf(voters []quorum.MemberID, match func(quorum.MemberID) bool) bool {
	others := slices.DeleteFunc(slices.Clone(voters), match)
	return quorum.IsMajority(len(voters)-len(others), len(voters))
}

// resetCheckpoint discards the checkpoint and all observations that could
// restore it, so that the cluster's current history becomes the reference.
func (d *durabilityChecker) resetCheckpoint(lineage int64) {
	d.setCheckpoint(DurabilityCheckpoint{PinLineageID: lineage})
	d.checker.takeAcknowledged()
	d.checkpointResetAt = time.Now()
	d.nextRecordRenewalAt = time.Time{}
	d.lastChangeLookupRevision = 0
}

// observedRevisions returns the revision that each member has shown in its
// latest probe, or in a write that it has acknowledged since the previous call.
func (d *durabilityChecker) observedRevisions(view *cluster.View) map[quorum.MemberID]int64 {
	revisions := map[quorum.MemberID]int64{}
	for _, m := range view.Members {
		if probe := m.LastProbe(); probe.RequestedAt.After(d.checkpointResetAt) {
			revisions[m.ID] = probe.Status.GetHeader().GetRevision()
		}
	}
	if write, ok := d.checker.takeAcknowledged(); ok && write.ClusterID == view.ClusterID {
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

// verifyQuorumReached reports a violation if a quorum is below the given
// revision.
func (d *durabilityChecker) verifyQuorumReached(ctx context.Context, view *cluster.View, expected int64) {
	violation := Violation{Guarantee: Durability, Reason: ReasonRevisionRollback, MinAllowedRevision: expected}
	d.verifyOnQuorum(view, violation, func(m *cluster.Member) (checkpointVerdict, bool) {
		resp := d.checker.cfg.KVChecker.LinearizableRevision(ctx, m)
		result := checkpointVerdict{
			connectionEpoch: resp.Epoch, memberRevision: resp.Revision, contradictsCheckpoint: resp.Revision < expected,
		}
		return result, resp.Revision > 0
	})
}

// verifyRecord reports a violation if a quorum contradicts record.
func (d *durabilityChecker) verifyRecord(
	ctx context.Context, view *cluster.View, record QuorumKeyRecord,
) durabilityResult {
	violation := Violation{
		Guarantee: Durability, Reason: ReasonHistoryRewritten, MinAllowedRevision: record.Revision, Key: record.Key,
	}
	return d.verifyOnQuorum(view, violation, func(m *cluster.Member) (checkpointVerdict, bool) {
		revision := record.Revision
		resp := d.readKey(ctx, m, record.Key, revision)
		if resp.Status == kvcheck.Compacted {
			revision = d.checker.cfg.KVChecker.CurrentRevisions(ctx, []*cluster.Member{m}, false)[0]
			if revision < record.Revision {
				return checkpointVerdict{}, false
			}
			resp = d.readKey(ctx, m, record.Key, revision)
		}
		contradicts := record.isContradictedBy(newKeyState(resp.KVs), revision)
		verdict := checkpointVerdict{
			connectionEpoch: resp.Epoch, memberRevision: revision, contradictsCheckpoint: contradicts,
		}
		return verdict, hasKeyState(resp)
	})
}

// A durabilityResult is the outcome of testing the cluster against a
// checkpoint.
type durabilityResult int

const (
	verificationInconclusive durabilityResult = iota
	verificationPassed
	verificationFailed
)

// verifyOnQuorum calls test for each available voter. test returns false if it
// has no result for that member. If a quorum contradicts the checkpoint in two
// consecutive rounds, verify reports violation and resets the checkpoint, so
// that later checks use the cluster's new history.
func (d *durabilityChecker) verifyOnQuorum(
	view *cluster.View, violation Violation, test func(*cluster.Member) (checkpointVerdict, bool),
) durabilityResult {
	testVoters := func() map[quorum.MemberID]checkpointVerdict {
		results := map[quorum.MemberID]checkpointVerdict{}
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

	revision, isLost := confirmedLoss(first, testVoters(), view.VoterIDs)
	lineage := d.checkpoint.Load().PinLineageID
	if !isLost || lineage != d.checker.cfg.Members.RoutingDecision().LineageID {
		return verificationInconclusive
	}
	violation.Revision = revision
	d.resetCheckpoint(lineage)
	d.checker.recordChecked(Durability)
	d.checker.reportViolation(violation)
	return verificationFailed
}

// needsNewerRecords reports whether reached, which is the revision that a
// quorum has reached, may have a change that is newer than the checkpoint's
// records and has not been looked up yet.
func (d *durabilityChecker) needsNewerRecords(reached int64) bool {
	const emptyRevision = 1
	return reached > max(d.lastChangeLookupRevision, d.checkpoint.Load().latestRecordRevision(), emptyRevision)
}

// renewRecords verifies the records and replaces them with those of a recent
// change. The new records are read first. In the opposite order, a rollback
// between the two steps would go unnoticed.
func (d *durabilityChecker) renewRecords(ctx context.Context, view *cluster.View, reached int64) {
	var records []QuorumKeyRecord
	if d.needsNewerRecords(reached) {
		if change, found := d.findLatestChange(ctx, view); found {
			records = d.readRecords(ctx, view, change)
		}
	}

	checkpoint := *d.checkpoint.Load()
	verify := func(record QuorumKeyRecord) durabilityResult { return d.verifyRecord(ctx, view, record) }
	if mayReplace := d.verifyRecords(checkpoint.KeyRecords, verify); !mayReplace {
		return
	}
	if records != nil {
		checkpoint.KeyRecords = records
		checkpoint.QuorumRevision = max(checkpoint.QuorumRevision, checkpoint.latestRecordRevision())
		d.setCheckpoint(checkpoint)
	}
}

// verifyRecords makes one attempt to verify records. It reports whether they
// may be replaced, which is the case if all of them passed, or if this was the
// last of maxRecordAttempts inconclusive attempts.
func (d *durabilityChecker) verifyRecords(
	records []QuorumKeyRecord, verify func(QuorumKeyRecord) durabilityResult,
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
		d.verifyAttemptsLeft = maxRecordAttempts
	}
	d.verifyAttemptsLeft--
	return d.verifyAttemptsLeft == 0
}

// findLatestChange returns a change at the latest revision that a quorum has
// reached. If the request crashed a member, the quarantine could not prevent
// another crash, because the key is not known yet. Each revision is therefore
// requested only once, and from only one member.
func (d *durabilityChecker) findLatestChange(ctx context.Context, view *cluster.View) (kvcheck.KeyChange, bool) {
	voters, reader := availableVoters(view), d.checker.cfg.KVChecker
	revisions := map[quorum.MemberID]int64{}
	for i, revision := range reader.CurrentRevisions(ctx, voters, false) {
		revisions[voters[i].ID] = revision
	}
	revision := quorumRevision(revisions, view.VoterIDs)
	if revision <= d.lastChangeLookupRevision {
		return kvcheck.KeyChange{}, false
	}
	d.lastChangeLookupRevision = revision
	// Ask only a member that is exactly at this revision. A member that is further
	// ahead would load all of its later changes too, and etcd blocks writes while
	// it does so.
	voters = slices.DeleteFunc(voters, func(m *cluster.Member) bool { return revisions[m.ID] != revision })
	d.numChangeLookups++
	change, found := reader.ChangeAt(ctx, voters[d.numChangeLookups%len(voters)], revision)
	return change, found && len(change.Key) <= maxRecordKeyBytes
}

// readRecords returns the records of change, or nil if no quorum agrees on them.
func (d *durabilityChecker) readRecords(
	ctx context.Context, view *cluster.View, change kvcheck.KeyChange,
) []QuorumKeyRecord {
	revisions := []int64{change.Revision}
	if change.IsDeletion {
		revisions = []int64{change.Revision - 1, change.Revision}
	}

	var records []QuorumKeyRecord
	for _, revision := range revisions {
		votes := map[KeyState]int{}
		for _, m := range availableVoters(view) {
			if resp := d.readKey(ctx, m, change.Key, revision); hasKeyState(resp) {
				votes[newKeyState(resp.KVs)]++
			}
		}
		for state, n := range votes {
			if quorum.IsMajority(n, len(view.VoterIDs)) {
				records = append(records, QuorumKeyRecord{Key: change.Key, Revision: revision, State: state})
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
	return d.checker.cfg.KVChecker.ReadPage(ctx, m, kvcheck.Range{Key: key, Revision: revision}, kvcheck.Options{})
}

// hasKeyState reports whether resp shows the state of the requested key.
func hasKeyState(resp kvcheck.Response) bool {
	return resp.Status == kvcheck.OK && len(resp.AmbiguousKeys) == 0
}
