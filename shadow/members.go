package shadow

import (
	"cmp"
	"context"
	"slices"
	"sync"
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

	var wg sync.WaitGroup
	polls := []func(){d.newMemberPoller(), d.quarantine.Refresh, d.newSnapshotTransferPoller(), d.pruneRateLimiters}
	for _, poll := range polls {
		wg.Go(func() { runPeriodically(ctx, d.guard, time.Second, poll) })
	}
	wg.Wait()
	return nil
}

// newMemberPoller returns a function that passes the member list, each member's
// revision and any reconnections to the incident tracker. The function also
// passes the divergent members to the cluster tracker, which routes clients
// away from them.
func (d *Detector) newMemberPoller() func() {
	var connections cluster.ConnectionWatcher
	return func() {
		view := d.members.View()
		// VoterIDs is empty unless a quorum has confirmed the member list. An
		// unconfirmed list comes from a single member, which may be lagging.
		isListConfirmed := len(view.VoterIDs) > 0
		isServedCluster := view.ClusterID == d.members.ServedClusterID()
		d.incident.SetMembers(view.ClusterID, incidentMembers(view), isListConfirmed, isServedCluster, time.Now())
		d.members.SetDivergentMembers(d.incident.DivergentMembers(time.Now()))

		for _, m := range view.Members {
			probe := m.LastProbe()
			if probe.Status != nil {
				d.incident.RecordRevision(m.ID, probe.Status.GetHeader().GetRevision(), probe.RequestedAt)
			}
		}
		for _, conn := range connections.Poll(view) {
			if conn.IsReconnect {
				d.incident.RecordReconnect(conn.Member.ID, time.Now().Add(-conn.Member.ConnectedFor()))
			}
		}
	}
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

// newSnapshotTransferPoller returns a function that polls for snapshot
// transfers and expedites a scan if there is a new one. The sender and the
// receiver of a raft snapshot count as one vote until a scan that starts after
// the transfer finds all members equal.
func (d *Detector) newSnapshotTransferPoller() func() {
	var reportedAt time.Time
	return func() {
		seenAt := d.members.RefreshSnapshotTransfers()
		if seenAt.After(reportedAt) {
			reportedAt = seenAt
			d.scrubber.Expedite("a member received a raft snapshot")
		}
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
