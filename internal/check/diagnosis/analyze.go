package diagnosis

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// Cause classifies a failure. Each value is the name of the section of
// docs/runbook.md that explains how to repair it.
type Cause string

const (
	// CauseApply means that a member skipped or repeated raft log entries.
	CauseApply Cause = "apply"
	// CauseStorage means that a member's index or backend is corrupt.
	CauseStorage Cause = "storage"
	// CauseReplication means that a member is lagging or has no common leader
	// with the others.
	CauseReplication Cause = "replication"
	// CauseMembership means that member lists differ, or that an endpoint
	// belongs to another cluster.
	CauseMembership Cause = "membership"
	// CauseLease means that a lease exists on only some members.
	CauseLease Cause = "lease"
	// CauseAuth means that users or roles differ. Only known issues have this
	// cause, because a diagnosis does not compare users or roles.
	CauseAuth Cause = "auth"
	// CauseMemberLost means that a member disconnected while it served a read.
	CauseMemberLost Cause = "member-lost"
	// CauseAlarm means that etcd has raised a CORRUPT alarm, but no divergence
	// was found.
	CauseAlarm Cause = "alarm"
	// CauseRestore means that the members started from different data.
	CauseRestore Cause = "restore"
)

// A Conclusion is the interpretation of a set of [Observations].
type Conclusion struct {
	Verdict verify.Verdict `json:"verdict"`
	// Cause is empty if no specific problem was identified.
	Cause   Cause  `json:"layer,omitempty"`
	Summary string `json:"summary"`
	// DivergentMembers lists the members that disagree with a quorum in at least
	// one divergence. This does not prove that their data is the wrong version, or
	// that the others form a quorum; see [Observations.HasAgreeingQuorum].
	DivergentMembers []quorum.MemberID `json:"differs,omitempty"`
	// Evidence describes the observations that support the verdict.
	Evidence []string `json:"because,omitempty"`
	// NotChecked lists what the diagnosis did not or could not verify.
	NotChecked []string `json:"unknown,omitempty"`
	// NextSteps lists the actions that are recommended to the operator.
	NextSteps []string `json:"next,omitempty"`
}

// Analyze determines the verdict and the likely cause from obs. It is a pure
// function.
func Analyze(obs Observations) Conclusion {
	var c Conclusion
	if len(obs.Divergences) > 0 {
		c = obs.analyzeDivergences()
	} else {
		c = obs.analyzeWithoutDivergence()
	}
	c.NotChecked = obs.describeNotChecked()
	c.NextSteps = obs.nextSteps(c)
	return c
}

// maxDescribedDivergences limits the number of divergences that are listed as
// evidence, to keep the report readable.
const maxDescribedDivergences = 12

func (o *Observations) analyzeDivergences() Conclusion {
	c := Conclusion{Verdict: verify.Divergent, DivergentMembers: o.divergentMembers()}
	if o.CorruptAlarmMembers != nil {
		c.Evidence = append(c.Evidence, o.describeCorruptAlarm(c.DivergentMembers))
	}
	for i, d := range o.Divergences {
		if i == maxDescribedDivergences {
			c.Evidence = append(c.Evidence, "… and more: parallax check names all keys")
			break
		}
		c.Evidence = append(c.Evidence, o.describeDivergence(d))
	}

	// The rules are in order of urgency, so the first match is the main cause.
	for _, info := range monitor.Rules {
		cause, summary := Cause(info.RunbookSection), info.Summary
		confirmed := o.hasDivergence(info.Rule)
		if info.Rule == verify.RuleRevision {
			differsOnlyInRevisions := func(d Divergence) bool { return d.RevisionsOnly }
			confirmed = confirmed || slices.ContainsFunc(o.Divergences, differsOnlyInRevisions)
			if description := o.describeDifferentInitialData(); description != "" {
				cause, summary = CauseRestore, description
			}
		}
		if !confirmed {
			continue
		}

		if c.Cause == "" {
			c.Cause, c.Summary = cause, summary
		} else if cause != CauseStorage {
			// Divergent keys are not listed as a second cause, because skipped
			// or repeated entries already explain them.
			c.Evidence = append(c.Evidence, "also "+string(cause)+": "+summary)
		}
	}

	c.Evidence = append(c.Evidence, o.DescribeSharedVotes()...)
	c.Evidence = append(c.Evidence, o.describeInterruptions()...)
	return c
}

// describeDifferentInitialData returns a summary if the members cannot have
// started from the same data, and "" otherwise. A raft log entry creates at
// most one revision, so skipped or repeated entries cannot explain a revision
// gap that is larger than the number of applied entries.
func (o *Observations) describeDifferentInitialData() string {
	for _, d := range o.Divergences {
		// Consider only members that are in a group. A learner that has just
		// joined has applied few entries, but was not compared.
		for _, group := range d.Groups {
			for _, id := range group.Members {
				m := o.member(id)
				if m != nil && m.AppliedIndex > 0 && d.RevisionGap > 0 && uint64(d.RevisionGap) > m.AppliedIndex {
					return fmt.Sprintf("members began with different data: "+
						"they are %d revisions apart, after %d entries of the log; "+
						"were they restored from different files?", d.RevisionGap, m.AppliedIndex)
				}
			}
		}
	}
	return ""
}

// divergentMembers returns the sorted IDs of the members that disagree with a
// quorum in any divergence. They are not necessarily wrong: a check proves only
// that groups disagree, and in etcd #18667 it is the minority whose state
// matches the response that the client received.
func (o *Observations) divergentMembers() []quorum.MemberID {
	var ids []quorum.MemberID
	for _, d := range o.Divergences {
		ids = append(ids, o.Minority(d)...)
	}
	slices.Sort(ids)
	return slices.Compact(ids)
}

// Minority returns the members that disagree with a quorum in d. The result is
// empty if no group has a quorum of independent votes.
func (o *Observations) Minority(d Divergence) []quorum.MemberID {
	return o.attribute(d).Minority()
}

// attribute counts the votes in d. A diagnosis does not wait for members whose
// snapshot counters are unknown; see [Observations.TransferCaveat].
func (o *Observations) attribute(d Divergence) verify.Attribution {
	config := quorum.Config{VoterIDs: o.Voters}
	// The times of the transfers are unknown and are left unset, so any
	// divergence may have been copied by any transfer.
	for _, transfer := range o.SnapshotTransfers {
		config.Transfers = append(config.Transfers,
			quorum.SnapshotTransfer{From: transfer.From, To: transfer.To})
	}

	var groups [][]quorum.MemberID
	for _, group := range d.Groups {
		groups = append(groups, group.Members)
	}
	return verify.Attribute(verify.Partition(groups...), verify.QuorumConfig{Config: config})
}

// describeDivergence returns one line with the state of each group in d.
func (o *Observations) describeDivergence(d Divergence) string {
	var groups []string
	for _, group := range d.Groups {
		groups = append(groups, o.memberNames(group.Members...)+": "+group.State)
	}

	line := string(d.Rule)
	if d.Rule == verify.RuleKey {
		line = "key"
	}
	if d.Subject != "" {
		line += " " + d.Subject
	}
	line += ": " + strings.Join(groups, " | ")
	if d.RevisionGap != 0 {
		line += fmt.Sprintf(", %d apart", d.RevisionGap)
	}
	return line
}

// corruptAlarmMemberNames returns the names of the members that etcd's CORRUPT
// alarm blames. etcd 3.5 raises the alarm with member ID 0, which is no member.
func (o *Observations) corruptAlarmMemberNames() string {
	if slices.Contains(o.CorruptAlarmMembers, 0) {
		return "nobody"
	}
	return o.memberNames(o.CorruptAlarmMembers...)
}

// corruptAlarmCaveat explains why etcd's CORRUPT alarm is not proof. The
// periodic corruption check trusts the leader, so a corrupt leader blames
// healthy members.
const corruptAlarmCaveat = "etcd lets its leader judge, right or wrong"

// describeCorruptAlarm lists the members that etcd's CORRUPT alarm blames, and
// points out any of them that in fact agree with the quorum.
func (o *Observations) describeCorruptAlarm(divergent []quorum.MemberID) string {
	var wronglyBlamed []quorum.MemberID
	for _, m := range o.majorityVoters(divergent) {
		if slices.Contains(o.CorruptAlarmMembers, m.ID) {
			wronglyBlamed = append(wronglyBlamed, m.ID)
		}
	}

	text := "etcd's alarm CORRUPT names " + o.corruptAlarmMemberNames()
	if wronglyBlamed == nil {
		return text + "; " + corruptAlarmCaveat
	}
	return text + ". The alarm is wrong: the quorum that agrees has " + o.memberNames(wronglyBlamed...) +
		" in it. " + corruptAlarmCaveat
}

// describeInterruptions returns the reads during which a connection broke,
// followed by a warning. It returns nil if there were none.
func (o *Observations) describeInterruptions() []string {
	if len(o.KeyScan.Interruptions) == 0 {
		return nil
	}
	return append(slices.Clone(o.KeyScan.Interruptions), InterruptionWarning)
}

// A healthProblem is a problem of the cluster that is not a divergence, such as
// a lagging member. It is present only if its evidence is non-nil.
type healthProblem struct {
	cause    Cause
	summary  string
	evidence []string
}

// analyzeWithoutDivergence returns the conclusion for a cluster in which no
// divergence was confirmed. The verdict is consistent only if there is no other
// problem and enough could be compared.
func (o *Observations) analyzeWithoutDivergence() Conclusion {
	detectors := []func() healthProblem{
		o.detectLostMember,
		o.detectForeignEndpoint,
		o.detectLeaderDisagreement,
		o.detectLaggingMember,
		o.detectCorruptAlarm,
		o.detectMemberListMismatch,
	}
	for _, detect := range detectors {
		if p := detect(); p.evidence != nil {
			return Conclusion{Verdict: verify.Inconclusive, Cause: p.cause, Summary: p.summary, Evidence: p.evidence}
		}
	}

	if gaps := o.describeCoverageGaps(); gaps != nil {
		return Conclusion{
			Verdict:  verify.Inconclusive,
			Summary:  "nothing was found, and not enough could be compared",
			Evidence: gaps,
		}
	}

	var compared []string
	for _, result := range o.MetadataResults() {
		if result.InconclusiveReasons == nil {
			compared = append(compared, result.Subject)
		}
	}
	return Conclusion{
		Verdict: verify.Consistent,
		Summary: fmt.Sprintf("no difference in %s and %d keys", strings.Join(compared, ", "), o.KeyScan.NumCompared),
	}
}

// detectLostMember reports members that disconnected while they served a read.
func (o *Observations) detectLostMember() healthProblem {
	return healthProblem{
		cause:    CauseMemberLost,
		summary:  "a member was lost while it read keys for this command",
		evidence: o.describeInterruptions(),
	}
}

// detectForeignEndpoint reports endpoints that belong to another cluster.
func (o *Observations) detectForeignEndpoint() healthProblem {
	p := healthProblem{cause: CauseMembership, summary: "an endpoint belongs to another cluster; this is no divergence"}
	for _, endpoint := range o.UnusableEndpoints {
		if endpoint.ErrorKind == cluster.ProblemForeignCluster {
			p.evidence = append(p.evidence, endpoint.URL+" "+endpoint.Reason)
		}
	}
	return p
}

// detectLeaderDisagreement reports a problem if a member has no leader, or if
// members follow different leaders.
func (o *Observations) detectLeaderDisagreement() healthProblem {
	p := healthProblem{cause: CauseReplication}
	leaders := map[quorum.MemberID]bool{}
	for _, m := range o.respondingMembers() {
		leaders[m.Leader] = true
		state := "follows " + o.memberNames(m.Leader)
		if m.Leader == 0 {
			state = "knows of no leader"
		}
		p.evidence = append(p.evidence, fmt.Sprintf("%s %s (raft term %d)", o.memberNames(m.ID), state, m.RaftTerm))
	}

	switch {
	case leaders[0]:
		p.summary = "a member is without a leader: cut off, or there is no quorum; this is no divergence"
	case len(leaders) > 1:
		p.summary = "members follow different leaders: an election, or the cluster is split; this is no divergence"
	default:
		return healthProblem{}
	}
	return p
}

// detectLaggingMember reports members that, by the end of the diagnosis, had
// not applied the entries that another member had already applied at its start.
func (o *Observations) detectLaggingMember() healthProblem {
	var targetIndex uint64
	for _, m := range o.respondingMembers() {
		targetIndex = max(targetIndex, m.InitialAppliedIndex)
	}

	p := healthProblem{cause: CauseReplication, summary: "a member is behind in the log: lag, not divergence"}
	for _, m := range o.respondingMembers() {
		if m.AppliedIndex >= targetIndex {
			continue
		}
		progress := "is catching up"
		if m.AppliedIndex == m.InitialAppliedIndex {
			progress = "does not move"
		}
		p.evidence = append(p.evidence,
			fmt.Sprintf("%s has applied %d of the log and %s; others had %d at the beginning",
				o.memberNames(m.ID), m.AppliedIndex, progress, targetIndex))
	}
	return p
}

func (o *Observations) detectCorruptAlarm() healthProblem {
	if len(o.CorruptAlarmMembers) == 0 {
		return healthProblem{}
	}
	return healthProblem{
		cause:    CauseAlarm,
		summary:  "etcd itself has raised the alarm CORRUPT, and no key that was compared differs",
		evidence: []string{"it names " + o.corruptAlarmMemberNames() + ", which proves nothing: " + corruptAlarmCaveat},
	}
}

// detectMemberListMismatch reports member lists that differ, where the
// membership check could not confirm that the difference is permanent.
func (o *Observations) detectMemberListMismatch() healthProblem {
	groups := o.groupByMemberList()
	if len(groups) <= 1 {
		return healthProblem{}
	}

	var evidence []string
	for _, group := range groups {
		evidence = append(evidence, o.memberNames(group.reportedBy...)+" lists "+formatMemberList(group.list))
	}
	slices.Sort(evidence)
	return healthProblem{
		cause: CauseMembership,
		summary: "members list different members, and it could not be proved that this lasts (without writes " +
			"one that is behind looks the same)",
		evidence: evidence,
	}
}

// A memberListGroup is a member list and the members that reported it.
type memberListGroup struct {
	list       []monitor.MemberInfo // sorted by ID
	reportedBy []quorum.MemberID
}

// groupByMemberList returns a group for each distinct member list. The order of
// the entries and the members' names are ignored.
func (o *Observations) groupByMemberList() []memberListGroup {
	compareIDs := func(a, b monitor.MemberInfo) int { return cmp.Compare(a.ID, b.ID) }
	isSameEntry := func(a, b monitor.MemberInfo) bool {
		return a.ID == b.ID && a.IsLearner == b.IsLearner && slices.Equal(a.PeerURLs, b.PeerURLs)
	}

	var groups []memberListGroup
	for _, m := range o.respondingMembers() {
		if !reportedMemberList(m) {
			continue
		}
		list := slices.SortedFunc(slices.Values(m.MemberList), compareIDs)
		i := slices.IndexFunc(groups, func(g memberListGroup) bool {
			return slices.EqualFunc(g.list, list, isSameEntry)
		})
		if i < 0 {
			i = len(groups)
			groups = append(groups, memberListGroup{list: list})
		}
		groups[i].reportedBy = append(groups[i].reportedBy, m.ID)
	}
	return groups
}

func formatMemberList(members []monitor.MemberInfo) string {
	var entries []string
	for _, m := range members {
		entry := m.ID.String()
		if m.IsLearner {
			entry += " (learner)"
		}
		if len(m.PeerURLs) > 0 {
			entry += " at " + strings.Join(m.PeerURLs, " and ")
		}
		entries = append(entries, entry)
	}
	slices.Sort(entries)
	return strings.Join(entries, ", ")
}
