package shadow

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

// pollCluster waits until the member list is known, and then applies the state
// of the cluster to the other components once a second until ctx is canceled.
// It also passes the divergent members to the cluster tracker, which drains
// them. It always returns nil.
func (d *Detector) pollCluster(ctx context.Context) error {
	select {
	case <-ctx.Done():
		return nil
	case <-d.members.Ready():
	}

	var connections cluster.ConnectionWatcher
	isRestored := false
	runPeriodically(ctx, d.guard, time.Second, func() {
		view := d.members.View()
		d.pollMembers(ctx, view, &connections)

		// The drains of the previous process stay as they are until the members of
		// the clients' cluster are known. The first view may be a wiped member's.
		if !isRestored && len(view.VoterIDs) > 0 && view.ClusterID == d.members.ServedClusterID() {
			d.incident.RestoreDrained(d.members.DivergentMembers(), time.Now())
			isRestored = true
		}
		if isRestored {
			d.members.SetDivergentMembers(d.incident.DivergentMembers(time.Now()))
		}
	})
	return nil
}

// pollMembers passes the member list, each member's revision, and any
// reconnections and snapshot transfers to the incident tracker.
func (d *Detector) pollMembers(ctx context.Context, view *cluster.View, connections *cluster.ConnectionWatcher) {
	d.recordMemberList(view)
	d.pruneRateLimiters()
	for _, m := range view.Members {
		probe := m.LastProbe()
		if probe.Status != nil {
			d.incident.RecordRevision(m.ID, probe.Status.GetHeader().GetRevision(), probe.RequestedAt)
		}
	}

	newConnections := connections.Poll(view)
	for _, conn := range newConnections {
		if conn.IsReconnect {
			d.incident.RecordReconnect(conn.Member.ID, time.Now().Add(-conn.Member.ConnectedFor()))
		}
	}

	// A new connection starts a scan, which can rule out only the transfers that
	// are known by then.
	if len(newConnections) > 0 || d.incident.NeedsTransfers() {
		d.readSnapshotTransfers(ctx)
	}
}

func (d *Detector) recordMemberList(view *cluster.View) {
	// VoterIDs is empty unless a quorum has confirmed the member list. An
	// unconfirmed list comes from a single member, which may be lagging.
	isListConfirmed := len(view.VoterIDs) > 0
	isServedCluster := view.ClusterID == d.members.ServedClusterID()
	d.incident.SetMembers(view.ClusterID, incidentMembers(view), isListConfirmed, isServedCluster, time.Now())
}

// pruneRateLimiters discards the checkers' state for removed members. It needs
// a member list that a quorum has confirmed, because a member that is wrongly
// omitted would have its rate limit reset.
func (d *Detector) pruneRateLimiters() {
	if view := d.members.View(); len(view.VoterIDs) > 0 {
		d.sampled.checker.RetainMembers(view.MemberIDs)
		d.scrubConfig.Checker.RetainMembers(view.MemberIDs)
	}
}

// readSnapshotTransfers passes the members' snapshot transfers to the incident
// tracker. A transfer can prevent a drain until a later scan finds all members
// equal, so a new one expedites the scan.
func (d *Detector) readSnapshotTransfers(ctx context.Context) {
	requestedAt := time.Now()
	transfers := d.members.SnapshotTransfers(ctx).Transfers
	if ctx.Err() != nil {
		return
	}
	d.incident.RecordTransfers(transfers, requestedAt)

	isNew := func(t quorum.SnapshotTransfer) bool { return !t.ObservedAt.Before(requestedAt) }
	if slices.ContainsFunc(transfers, isNew) {
		d.scrubber.Expedite("a member received a raft snapshot")
	}
}

// incidentMembers converts the view's member list to the form that the incident
// tracker uses, sorted by member ID.
func incidentMembers(view *cluster.View) []incident.Member {
	var members []incident.Member
	for _, listed := range view.MemberList() {
		m := incident.Member{ID: quorum.MemberID(listed.GetID()), Name: listed.GetName(),
			IsVoter: !listed.GetIsLearner()}
		if tracked := view.Member(m.ID); tracked != nil {
			m.URL = tracked.URL
		}
		members = append(members, m)
	}
	slices.SortFunc(members, func(a, b incident.Member) int { return cmp.Compare(a.ID, b.ID) })
	return members
}
