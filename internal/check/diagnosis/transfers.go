package diagnosis

import (
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// recordSnapshotTransfers records which members have received a raft snapshot
// from another member. It also records when each etcd process started, because
// a member does not remember transfers from before that time.
func (o *Observations) recordSnapshotTransfers(members *cluster.Tracker) {
	o.RaftSnapshotTransfers = nil
	for _, transfer := range members.SnapshotTransfers().Transfers {
		o.RaftSnapshotTransfers = append(o.RaftSnapshotTransfers,
			SnapshotTransfer{From: transfer.From, To: transfer.To})
	}
	for i := range o.Members {
		if startedAt := members.ProcessStartTime(o.Members[i].ID); !startedAt.IsZero() {
			o.Members[i].ProcessStartedAt = &startedAt
		}
	}
}

// FormatSharedVotes returns a sentence for each set of members within a group
// that count as a single vote, because a raft snapshot copied the database from
// one of them to the others.
func FormatSharedVotes(attribution verify.Attribution, formatNames func([]quorum.MemberID) string) []string {
	var lines []string
	for _, ids := range attribution.SharedVotes() {
		lines = append(lines, formatNames(ids)+
			" count as one vote, because etcd copied the database from one of them to another in a raft snapshot")
	}
	return lines
}

// FormatTransferCaveat returns a warning that members that agree may do so only
// because one received a raft snapshot from another, with the time since which
// such a transfer can be ruled out. processStartTimes has an entry for each
// member, or the zero time if it is unknown, and is sorted in place.
func FormatTransferCaveat(agreeingMemberNames string, processStartTimes []time.Time) string {
	clause := formatSnapshotTransferCaveatClause(agreeingMemberNames, processStartTimes)
	return "Parallax cannot determine " + clause + transferAdvice
}

// transferAdvice is the end of the warning that [FormatTransferCaveat] returns.
// It tells the operator when and how to check for a raft snapshot transfer.
const transferAdvice = ". The majority is usually correct, so do not delay stopping the divergent member. Check " +
	`this afterwards, before you remove it, as described in "parallax runbook sides"`

// formatSnapshotTransferCaveatClause returns the clause "whether <members>
// agree only because one received its data from another in a raft snapshot",
// followed by the reason why etcd's metrics cannot rule that out. The arguments
// are those of [FormatTransferCaveat].
func formatSnapshotTransferCaveatClause(agreeingMemberNames string, processStartTimes []time.Time) string {
	caveat := "whether " + agreeingMemberNames +
		" agree only because one received its data from another in a raft snapshot"
	slices.SortFunc(processStartTimes, time.Time.Compare)
	// Either the sender or the receiver can report a transfer, so the member
	// that restarted last does not limit what is known.
	if len(processStartTimes) > 1 {
		processStartTimes = processStartTimes[:len(processStartTimes)-1]
	}
	if len(processStartTimes) == 0 || processStartTimes[0].IsZero() {
		return caveat + " (their /metrics endpoints do not report this)"
	}
	knownSince := processStartTimes[len(processStartTimes)-1]
	return caveat + " (etcd has no record of transfers before " + knownSince.UTC().Format(time.RFC3339) + ")"
}

// DescribeSharedVotes returns a sentence for each set of members that agree in
// a divergence but count as one vote because of snapshot transfers.
func (o *Observations) DescribeSharedVotes() []string {
	formatNames := func(ids []quorum.MemberID) string { return o.memberNames(ids...) }
	var lines []string
	for _, d := range o.Divergences {
		lines = append(lines, FormatSharedVotes(o.attribute(d), formatNames)...)
	}
	slices.Sort(lines)
	return slices.Compact(lines)
}

// TransferCaveat returns the warning of [FormatTransferCaveat] for the majority
// in the first divergence that has one. It returns "" if none has a majority.
func (o *Observations) TransferCaveat() string {
	if question := o.SnapshotTransferCaveatClause(); question != "" {
		return "Parallax cannot determine " + question + transferAdvice
	}
	return ""
}

// SnapshotTransferCaveatClause returns a clause of the form "whether <members>
// agree only because one received its data from another in a raft snapshot".
// [Observations.TransferCaveat] turns that clause into a complete warning.
func (o *Observations) SnapshotTransferCaveatClause() string {
	isInAnyMinority := func(id quorum.MemberID) bool {
		return slices.ContainsFunc(o.Divergences, func(d Divergence) bool {
			return slices.Contains(o.Minority(d), id)
		})
	}

	for _, d := range o.Divergences {
		winner, ok := o.attribute(d).MajorityIndex()
		if !ok {
			continue
		}
		// Prefer the members that agree with the quorum on everything else, too.
		majority := slices.DeleteFunc(slices.Clone(d.Groups[winner].Members), isInAnyMinority)
		if len(majority) < 2 {
			majority = d.Groups[winner].Members
		}

		startTimes := make([]time.Time, len(majority))
		for i, id := range majority {
			if m := o.member(id); m != nil && m.ProcessStartedAt != nil {
				startTimes[i] = *m.ProcessStartedAt
			}
		}
		return formatSnapshotTransferCaveatClause(o.memberNames(majority...), startTimes)
	}
	return ""
}
