package lostwrites

import (
	"slices"

	"github.com/etcd-parallax/parallax/internal/database"
	"github.com/etcd-parallax/parallax/internal/report"
)

// isRestoredFrom reports whether current belongs to a new cluster that was restored from snapshot,
// with its revision bumped past replaced.Revision (etcdutl's --bump-revision). snapshot must be nil
// or an earlier state of current.
func isRestoredFrom(current, snapshot, replaced *database.DB) bool {
	if snapshot == nil || !snapshot.IsFromOtherCluster(current) || !replaced.IsFromOtherCluster(current) {
		return false
	}

	// The bump skips the revisions after the snapshot, so the new cluster has no records there.
	for _, w := range current.Records {
		if snapshot.Revision < w.Revision && w.Revision <= replaced.Revision {
			return false // a later file was restored, or there was no bump
		}
	}
	return true
}

// compareWithRestored returns the writes in replaced that are not in the restored snapshot, sorted
// by revision.
//
// Comparing with the new cluster would leave these losses unconfirmed, because the revision bump
// looks like a compacted range in which any write could have been applied. In fact, the new cluster
// got nothing from the old cluster except the snapshot.
func compareWithRestored(replaced, restored *database.DB) (losses []lostWrite) {
	if !isEarlierState(restored, replaced) {
		// The file is from the other side of a divergence.
		return compareHistories(replaced, keptMembersHistory{reference: restored})
	}

	// The file is a backup of the same history, so every write after its revision is lost, unless
	// the key has the same content in the backup.
	for key, writes := range replaced.Records.ByKey {
		kept := restored.Records.Latest(key)
		var keptContent uint64 = tombstone
		if kept != nil {
			keptContent = contentHash(kept)
		}
		for _, w := range writes[writes.CountUpTo(restored.Revision):] {
			if contentHash(w) != keptContent {
				kind := classifyLoss(w, writes[len(writes)-1], keptContent)
				losses = append(losses, lostWrite{record: w, kept: kept, kind: kind, isLossConfirmed: true})
			}
		}
	}

	// If a key in the backup has no record in replaced, it was deleted after the backup, and the
	// tombstone has been compacted.
	for _, kept := range restored.Records.Live() {
		if len(replaced.Records.History(kept.Key)) == 0 {
			deletion := &database.Record{Key: kept.Key, Position: database.Position{IsTombstone: true}}
			losses = append(losses,
				lostWrite{record: deletion, kept: kept, kind: report.LossDeletion, isLossConfirmed: true})
		}
	}

	slices.SortStableFunc(losses, func(a, b lostWrite) int { return a.record.Compare(b.record.Position) })
	return losses
}
