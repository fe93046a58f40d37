package shadow

import (
	"context"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/compare"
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

	var known []*cluster.Conn
	ticker := time.NewTicker(time.Second)
	defer ticker.Stop()
	for ctx.Err() == nil {
		d.incident.RecordCoverage(d.scanner.Coverage())
		d.incident.Update()
		d.pruneRateLimiters()
		// A new connection starts a scan, which can rule out only the transfers that
		// are known by then.
		if conns := d.members.View().Conns(); !slices.Equal(conns, known) || d.incident.NeedsTransfers() {
			known = conns
			d.readSnapshotTransfers(ctx)
		}
		// Until the voters are known, the drains of the previous process stay.
		if drained, isKnown := d.incident.Drained(); isKnown {
			d.members.SetDivergentMembers(drained)
		}
		select {
		case <-ctx.Done():
		case <-ticker.C:
		}
	}
	return nil
}

func (d *Detector) currentCluster() incident.Cluster {
	view := d.members.View()
	var started []quorum.MemberID
	for _, m := range view.Members {
		started = append(started, m.ID)
	}
	return incident.Cluster{
		ID:       view.ClusterID,
		Members:  started,
		Voters:   view.VoterIDs,
		IsServed: view.ClusterID == d.members.ServedClusterID(),
	}
}

// pruneRateLimiters discards the checkers' state for removed members. It needs
// a member list that a quorum has confirmed, because a member that is wrongly
// omitted would have its rate limit reset.
func (d *Detector) pruneRateLimiters() {
	if view := d.members.View(); len(view.VoterIDs) > 0 {
		d.sampleChecker.RetainMembers(view.MemberIDs)
		d.scanChecker.RetainMembers(view.MemberIDs)
		d.durabilityChecker.RetainMembers(view.MemberIDs)
	}
}

// readSnapshotTransfers passes the members' snapshot transfers to the incident
// tracker. A transfer can prevent a drain until a later scan finds all members
// equal, so a new one triggers a scan.
func (d *Detector) readSnapshotTransfers(ctx context.Context) {
	requestedAt := time.Now()
	transfers := d.members.SnapshotTransfers(ctx).Transfers
	if ctx.Err() != nil {
		return
	}
	d.incident.RecordTransfers(transfers, requestedAt)

	isNew := func(t quorum.SnapshotTransfer) bool { return !t.ObservedAt.Before(requestedAt) }
	if slices.ContainsFunc(transfers, isNew) {
		d.scanner.Trigger()
	}
}

// onVerified records the members that have agreed on some keys, if any.
func (d *Detector) onVerified(res compare.Result, requestedAt time.Time) {
	view, agreeing := d.members.View(), res.AgreeingMembers()
	for _, id := range agreeing {
		if m := view.Member(id); m != nil {
			m.MarkVerified(requestedAt)
		}
	}
	if quorum.HasMajority(agreeing, view.VoterIDs) {
		d.guaranteeChecker.ObserveVerifiedKeys(compare.SuccessfulResponses(res.Responses)[0].KVs, requestedAt)
	}
}
