package lostkeys

import (
	"slices"

	"github.com/etcd-parallax/parallax/internal/database"
	"github.com/etcd-parallax/parallax/internal/report"
)

// isRestoredFrom reports whether current belongs to a new cluster that was restored from
// snapshot, with a revision bump beyond replaced. snapshot is nil, or an earlier state of current.
func isRestoredFrom(current, snapshot, replaced *database.DB) bool {
	if snapshot == nil || !snapshot.IsFromOtherCluster(current) || !replaced.IsFromOtherCluster(current) {
		return false
	}
	for _, w := range current.Records {
		if snapshot.Revision < w.Revision && w.Revision <= replaced.Revision {
			return false // a later file was restored, or there was no bump
		}
	}
	return true
}

// compareWithRestored finds the writes of replaced that are not in the restored file. The new
// cluster never applied any others, so neither its writes nor its compactions matter.
func compareWithRestored(replaced, restored *database.DB) (losses []lostWrite) {
	if !isEarlierState(restored, replaced) {
		// The file is from the other side of a divergence.
		return compareHistories(replaced, keptMembersHistory{fromDownloadedSnapshot: restored})
	}

	// The file is a backup of the same history, so revisions identify the writes.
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
	for _, kept := range restored.Records.Live() {
		if len(replaced.Records.History(kept.Key)) == 0 { // the tombstone has been compacted
			deletion := &database.Record{Key: kept.Key, Position: database.Position{IsTombstone: true}}
			losses = append(losses,
				lostWrite{record: deletion, kept: kept, kind: report.LossDeletion, isLossConfirmed: true})
		}
	}
	slices.SortStableFunc(losses, func(a, b lostWrite) int { return a.record.Compare(b.record.Position) })
	return losses
}
