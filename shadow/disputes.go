package shadow

// This file connects --wait-for-majority with the incident.

import (
	"context"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/majority"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// maxDisputedKeys is small, because one key is enough for a drain.
const maxDisputedKeys = 4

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
		case f.Rule == verify.RuleKey:
			tie = majority.TieOverData
		}
	}
	return tie
}
