package diagnosis

import (
	"context"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/report"
)

// recordSnapshotTransfers records which members have received a raft snapshot
// from another member. It also records when each etcd process started, because
// a member does not remember transfers from before that time.
func (o *Observations) recordSnapshotTransfers(ctx context.Context, members *cluster.Tracker) {
	// An interrupted diagnosis still names a majority, and so needs the warning.
	history := members.SnapshotTransfers(context.WithoutCancel(ctx))
	o.RaftSnapshotTransfers = history.Transfers
	for i, m := range o.Members {
		o.Members[i].ProcessStartedAt = nil
		if startedAt := history.CountedSince[m.ID]; !startedAt.IsZero() {
			o.Members[i].ProcessStartedAt = &startedAt
		}
	}
}

// TransferNotice returns the warning about a snapshot transfer between two
// members of a majority, given their names.
func TransferNotice(sender, receiver string) report.Notice {
	return report.Noticef(report.CodeSnapshotTransfer, "%s received its data from %s in a raft snapshot, including "+
		"any damage, so the majority may be wrong. Read \"parallax runbook sides\" before you repair.",
		receiver, sender)
}

// DescribeCounters returns a sentence that states how far back the snapshot
// counters of a majority reach. countedSince has an entry for each of its
// members, which is zero if that member's counters were unreadable.
func DescribeCounters(names string, countedSince []time.Time) string {
	if len(countedSince) == 0 || slices.ContainsFunc(countedSince, time.Time.IsZero) {
		return "The raft snapshot counters of " + names + " could not all be read from /metrics."
	}
	since := slices.MaxFunc(countedSince, time.Time.Compare)
	return "The raft snapshot counters of " + names + " reach back to " + since.UTC().Format(time.RFC3339) + "."
}

// DescribeCounters calls [DescribeCounters] for the majority in the first
// divergence that has one. It returns "" if none has a majority.
func (o *Observations) DescribeCounters() string {
	for _, d := range o.Divergences {
		majority := o.attribute(d).Majority()
		if majority == nil {
			continue
		}
		countedSince := make([]time.Time, len(majority))
		for i, id := range majority {
			if m := o.member(id); m != nil && m.ProcessStartedAt != nil {
				countedSince[i] = *m.ProcessStartedAt
			}
		}
		return DescribeCounters(o.memberNames(majority...), countedSince)
	}
	return ""
}
