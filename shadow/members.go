package shadow

import (
	"context"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

// pollCluster waits until the member list is known, and then applies the state
// of the cluster to the other components once a second until ctx is canceled.
// After that, and after each finding, it passes the divergent members to the
// cluster tracker, which drains them. It always returns nil.
func (d *Detector) pollCluster(ctx context.Context) error {
	select {
	case <-ctx.Done():
		return nil
	case <-d.members.Ready():
	}

	ticker := time.NewTicker(time.Second)
	defer ticker.Stop()
	d.incident.Update()
	for {
		d.members.SetIncidentOpen(d.incident.IsOpen())
		// Until the voters are known, the drains of the previous process stay.
		if avoided, isKnown := d.incident.Avoided(); isKnown {
			d.members.SetAvoidedMembers(avoided)
		}
		if d.majority != nil {
			d.majority.SetTie(d.currentTie())
		}
		select {
		case <-ctx.Done():
			return nil
		case <-d.incidentChanged:
		case <-ticker.C:
			d.incident.RecordCoverage(d.scanner.Coverage())
			d.incident.Update()
			d.pruneRateLimiters()
		}
	}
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
		d.disputeChecker.RetainMembers(view.MemberIDs)
	}
}

// onVerified records the members that have agreed on some keys, if any.
func (d *Detector) onVerified(res compare.Result, requestedAt time.Time) {
	view := d.members.View()
	agreeing := res.AgreeingMembers()
	for _, id := range agreeing {
		if m := view.Member(id); m != nil {
			m.MarkVerified(requestedAt)
		}
	}
	if quorum.HasMajority(agreeing, view.VoterIDs) {
		kvs := compare.SuccessfulResponses(res.Responses)[0].KVs
		d.verifiedKeys.add(len(kvs))
		d.guaranteeChecker.ObserveVerifiedKeys(kvs, requestedAt)
	}
}
