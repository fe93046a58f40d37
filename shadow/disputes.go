package shadow

// This file connects --wait-for-majority with the incident.

import (
	"context"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/majority"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// maxDisputedKeys is small, because one key is enough for a drain.
const maxDisputedKeys = 4

const (
	// disputeReadTimeout is longer than a sample's, because a slow voter may have to break the tie.
	disputeReadTimeout = 3 * time.Second
	// tieBreakTime is how long that voter gets. A key check reads each member three times.
	tieBreakTime = 5 * disputeReadTimeout
)

// onRecordsDiffer bypasses the sampler, which skips the keys that were equal a moment ago.
func (d *Detector) onRecordsDiffer(keys [][]byte, revision int64) {
	for _, key := range keys {
		select {
		case d.disputedKeys <- compare.Range{Key: key, Revision: revision}:
		default:
		}
	}
}

// compareDisputedKeys runs until ctx is canceled, and then returns nil.
func (d *Detector) compareDisputedKeys(ctx context.Context) error {
	ctx = cluster.WithComponent(ctx, "majority")
	for {
		select {
		case <-ctx.Done():
			return nil
		case key := <-d.disputedKeys:
			now := time.Now()
			opts := compare.Options{IgnoreBackoff: true, IsDisputed: true}
			result := d.disputeChecker.Compare(ctx, d.members.View().Members, key, opts)
			d.incident.RecordResult(result, now)
		}
	}
}

// currentTie returns the most serious difference on which no majority agrees.
func (d *Detector) currentTie() majority.Tie {
	open := d.incident.Snapshot()
	tie := majority.NoTie
	if open.HasLostMajority {
		tie = majority.TieOverData
	}
	for _, f := range open.Findings {
		switch {
		case len(f.Divergent) > 0:
		case f.Rule == verify.RuleRevision:
			return majority.TieOverRevisions
		case f.Rule == verify.RuleKey && !d.awaitsTieBreak(f, open.OpenedAt):
			tie = majority.TieOverData
		}
	}
	return tie
}

// awaitsTieBreak reports whether f may lack a majority only because a voter was slow to answer.
// The gate fails open during a tie, so declaring one too early would deliver the damaged record.
func (d *Detector) awaitsTieBreak(f *verify.Finding, incidentOpenedAt time.Time) bool {
	canStillVote := func(m *cluster.Member) bool {
		return !m.IsLearner && m.IsUp() && !slices.Contains(f.Members(), m.ID)
	}
	return time.Since(incidentOpenedAt) < tieBreakTime && slices.ContainsFunc(d.members.View().Members, canStillVote)
}
