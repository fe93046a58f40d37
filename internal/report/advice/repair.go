package advice

import (
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/escape"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// memberSteps returns nil unless a member's data or vote is wrong, or a read has broken one.
func (a advisor) memberSteps() []report.Step {
	if a.Incident != nil {
		return a.incidentSteps()
	}
	if a.HasNotice(report.CodeBrokenRead) {
		return []report.Step{
			read("member-lost", "Do not read the same keys again. If that crashed this member, it can crash another."),
			run(a.Check, "Find the key without --read-keys. If the check runs out of memory or time, raise the limit, "+
				"and do not return to that flag."),
		}
	}

	var steps []report.Step
	if a.mayHaveRejectedTxn() {
		steps = append(steps, do(`If a client's write transactions fail with "future revision" or "has been `+
			`compacted", stop it first. It damages each member that it uses.`))
	}
	lacksRecord := func(m report.Member) bool { return m.DifferenceCounts[verify.MissingRecord] > 0 }
	if lacking := a.members(lacksRecord); len(lacking) == 1 && lacking[0].NeedsRepair && len(a.Members) > 1 {
		// A put would overwrite the value that the others still have.
		steps = append(steps, do("Do not read a key that is only in the index, because the member would exit."))
	} else if a.DifferenceCounts[verify.MissingRecord] > 0 {
		steps = append(steps, read("index", "Do not read a key that is only in the index, because the member would "+
			"exit, and a restart loses the key. Stop every client that watches it with prev_kv, such as "+
			"kube-apiserver, and then rewrite it with a plain put."))
	}
	if targets := a.members(func(m report.Member) bool { return m.NeedsRepair }); len(targets) > 0 {
		steps = append(steps, a.repairSteps(targets)...)
	}
	return steps
}

// historySteps handles members that differ only in old revisions.
func (a advisor) historySteps() []report.Step {
	differing := a.members(func(m report.Member) bool { return m.IsFaulty() || isConflicting(m) })
	if a.DifferenceCounts[verify.ChangedHistory] == 0 || len(differing) == 0 {
		return nil
	}
	return []report.Step{do("No member has to be replaced, because the current keys agree. A compaction at "+
		"revision %d removes the old ones. Until then, a restart can fail etcd's initial corruption check.",
		a.Scan.MaxComparedRevision)}
}

// mayHaveRejectedTxn reports whether the members can have etcd issue 18667, in which a
// client's transaction damages the member that serves it.
func (a advisor) mayHaveRejectedTxn() bool {
	const issue = 18667
	return a.Cause == report.CauseApply && a.KnownBugs != nil &&
		slices.ContainsFunc(a.KnownBugs.Bugs, func(b report.KnownBug) bool { return b.Issue == issue })
}

// incidentSteps leads from a status to a check, which has the evidence for a repair.
func (a advisor) incidentSteps() []report.Step {
	faulty := a.members(report.Member.IsFaulty)
	if len(a.Differences) == 0 && len(faulty) == 0 {
		wait := read("repair", "Do not restart any member. If a removed member is not back yet, run "+
			`the "parallax repair rejoin" command that its removal printed. Otherwise, wait. The incident closes `+
			"once the keys, the leases and the member lists have been compared again.")
		obstacles := a.remedySteps(report.CodeLoginFailed, report.CodeConnectionFailed, report.CodeNoQuorum,
			report.CodeChecksPaused)
		return append(obstacles, wait)
	}
	steps := []report.Step{
		run(a.RootCheck, "Do not start or restart any member. Find the cause and the repair command."),
	}
	numSound := len(a.members(isVoter)) - len(faulty.filter(isVoter))
	if len(faulty) > 0 && quorum.IsMajority(numSound, len(a.members(isVoter))) && !a.HasNotice(report.CodeNoMajority) {
		clients := "all clients"
		if len(faulty.filter(func(m report.Member) bool { return m.Routing != report.RoutingDrained })) == 0 {
			clients = "any clients that do not use Parallax"
		}
		steps = append(steps, do("Move %s off %s, or their writes can be lost.", clients, faulty))
		if down := faulty.filter(a.named(report.CodeMemberUnreachable)); len(down) > 0 {
			steps = append(steps, read("repair", "If the check cannot reach %s, but the others agree, start no "+
				"member. Begin or continue the repair.", down))
		}
	}
	return append(steps, a.remedySteps(report.CodeLoginFailed, report.CodeChecksPaused, report.CodeMajorityWait)...)
}

// repairSteps replaces the targets if that is possible, and otherwise makes it possible.
func (a advisor) repairSteps(targets memberList) []report.Step {
	kept := a.members(func(m report.Member) bool { return isVoter(m) && !isDown(m) && !m.NeedsRepair })
	kept = slices.DeleteFunc(kept, a.named(report.CodeMemberLagging))
	if steps := a.obstacleSteps(targets, kept); steps != nil {
		return steps
	}

	var steps []report.Step
	runs34 := func(m report.Member) bool { return strings.HasPrefix(m.Version, "3.4.") }
	mustConfirmVotes := slices.ContainsFunc(kept, runs34)
	if a.MemberList != nil {
		mustConfirmVotes = VoteObstacle(*a.MemberList) == VotesUnknown
	}
	if mustConfirmVotes {
		steps = append(steps, read("membership",
			"etcd 3.4 does not store its voters, so confirm in its log that %s have votes.", kept))
	}
	if a.IsMajorityInDoubt() {
		return append(steps, a.choiceSteps(targets, kept)...)
	}
	// Otherwise, the repair moves the leadership.
	successors := kept.filter(a.isVerified)
	if leader := targets.filter(isLeader); len(leader) > 0 && len(successors) > 0 {
		steps = append(steps, run(a.Etcdctl(leader[0].Endpoint, "move-leader", successors[0].ID),
			"Make %s the leader, so that %s cannot copy its data to the others.", successors[:1], leader))
	}
	if !mustConfirmVotes {
		kept = nil
	}
	for _, m := range targets {
		steps = append(steps, a.replace(m, kept, "Keep clients off "+m.DisplayName()+", and do not restart it."))
	}
	return steps
}

const leaveAlone = "Do not start or restart any member. "

// obstacleSteps returns nil if the targets can be replaced with copies of the kept members.
func (a advisor) obstacleSteps(targets, kept memberList) []report.Step {
	voters := a.members(isVoter)
	others := voters.filter(func(m report.Member) bool { return m.ID != targets[0].ID })
	obstacle := QuorumObstacle(len(voters), len(others), len(others)-len(others.filter(isDown)))
	lacksMajority := !quorum.IsMajority(len(kept), len(voters)) || len(targets.filter(isConflicting)) > 0
	var step report.Step
	switch {
	case a.MayLackRoot || a.HasNotice(report.CodePermissionDenied):
		step = run(a.RootCheck, leaveAlone+"A repair needs etcd's root user, so check again as that user.")
	case a.MemberList != nil && a.MemberList.BlocksRepair:
		return MemberListSteps(a.Report, a.Installation)
	case obstacle == OnlyVoter && a.Cause == report.CauseIndex:
		step = read("index", "The database is valid, so take a backup. Once no key is only in the index, a restart "+
			"rebuilds that.")
	case obstacle == OnlyVoter:
		step = read("restore", "Do not restart the member. There is no other to repair it from, so restore a backup.")
	case obstacle == VoterDown || (lacksMajority && len(others.filter(isDown)) > 0):
		step = read("member-down", leaveAlone+"Follow the procedure for a member that is down.")
	case a.HasNotice(report.CodeSnapshotTooLarge) && !a.canReadKeys():
		step = read("unverified", leaveAlone+allowSnapshots)
	case a.HasNotice(report.CodeSnapshotTooLarge):
		step = run(a.Check+" --read-keys", leaveAlone+"Compare the keys without snapshots, as the repair has to.")
	case obstacle == TooFewVoters && len(kept) > 0:
		step = read("quorum-lost", leaveAlone+"There is no quorum without %s, so recover from %s.", targets, kept)
	case lacksMajority && len(voters.filter(isUnverified)) > 0:
		step = read("unverified", leaveAlone+"A majority may agree once %s can be compared, so fix what prevents "+
			"that, and check again.", voters.filter(isUnverified))
	case lacksMajority:
		step = read("no-majority", leaveAlone+"Decide which data is right, and restore the cluster from it.")
	case len(voters.filter(isLeader).filter(isDown)) > 0:
		step = do(leaveAlone + "A repair has to reach the leader, so add its address to --endpoints, and check again.")
	default:
		return a.evidenceSteps()
	}
	return []report.Step{step}
}

// evidenceSteps returns nil unless a repair depends on something that the check has not read.
func (a advisor) evidenceSteps() []report.Step {
	switch {
	case a.Scan != nil && a.Scan.KeySelectionDescription != "":
		return []report.Step{run(a.Check, leaveAlone+"Before any repair, compare all keys and the member lists.")}
	case a.MemberList == nil && a.DifferenceCounts[verify.MemberListMismatch] > 0:
		return []report.Step{
			run(a.Check, "Before any repair, compare the stored member lists, which --read-keys does not."),
		}
	case a.MemberList != nil && VoteObstacle(*a.MemberList) == VotesNotStored:
		return MemberListSteps(a.Report, a.Installation)
	}
	return nil
}

const allowSnapshots = "Raise the memory, time or quota limit that stopped the snapshots, and check again."

// canReadKeys reports whether --read-keys is a way out: a voter can be spared, no record is
// known to be damaged, and no difference needs a snapshot.
func (a advisor) canReadKeys() bool {
	voters := a.members(isVoter)
	counts := a.DifferenceCounts
	return quorum.IsMajority(len(voters)-len(voters.filter(isDown))-1, len(voters)) &&
		counts[verify.DamagedDatabase]+counts[verify.MissingRecord] == 0 &&
		counts[verify.AuthMismatch]+counts[verify.MemberListMismatch] == 0
}

// choiceSteps lets the operator decide between the majority and the targets.
func (a advisor) choiceSteps(targets, kept memberList) (steps []report.Step) {
	const decide = "Do not restart any member. Decide which side is right, because the agreement of %s proves nothing."
	minority := targets[0]
	if key := a.readableKey(minority, kept[0]); key != "" {
		get := func(m report.Member) string { return a.Etcdctl(m.Endpoint, "get", "--consistency=s", "--", key) }
		steps = append(steps,
			run(get(minority), decide+" Read a differing key from %s.", kept, targets[:1]),
			run(get(kept[0]), "Read it from %s. Which result matches what your application last did?", kept[:1]))
	} else {
		steps = append(steps, read("sides", decide, kept))
	}
	for _, m := range targets {
		condition := "If " + kept.String() + " are right, keep clients off " + m.DisplayName() + "."
		steps = append(steps, a.replace(m, kept, condition))
	}
	if len(targets) == 1 && a.isVerified(minority) {
		file := minority.ID + ".db"
		save := a.Etcdctl(minority.Endpoint, "snapshot", "save", file)
		steps = append(steps, run(save+" && "+a.restoreCommandsFor(file),
			"If %s is right, stop all clients, save its data, and print the steps that restore it.", targets))
	}
	return append(steps, read("sides", "If you cannot tell, weigh the other evidence."))
}

// isVerified reports whether all of a member's records were read, and none is damaged.
func (a advisor) isVerified(m report.Member) bool {
	counts := m.DifferenceCounts
	concernsMember := func(n report.Notice) bool { return len(n.MemberIDs) == 0 || slices.Contains(n.MemberIDs, m.ID) }
	isGap := func(n report.Notice) bool { return n.Code != report.CodeAlarmActive && concernsMember(n) }
	return counts[verify.DamagedDatabase]+counts[verify.MissingRecord]+counts[verify.MissingIndexEntry] == 0 &&
		!slices.ContainsFunc(a.InconclusiveReasons, isGap)
}

// readableKey returns the earliest key whose value differs between two members, and that can
// be named and safely read, or "". A member exits if it reads a damaged record.
func (a advisor) readableKey(first, second report.Member) string {
	if !a.isVerified(first) || !a.isVerified(second) {
		return ""
	}
	for _, d := range a.Differences {
		isCurrent := d.Kind == verify.MissingKey || d.Kind == verify.ExtraKey || d.Kind == verify.ChangedKey
		key, _ := cli.ParseKey("key", d.Key)
		isLiteral := string(key) == d.Key && !redact.IsRedacted(d.Key)
		if isCurrent && isLiteral && valueHash(d, first) != valueHash(d, second) {
			return d.Key
		}
	}
	return ""
}

// valueHash returns "" if the member lacks the key.
func valueHash(d report.Difference, m report.Member) string {
	for _, g := range d.AgreeingGroups {
		if g.Record != nil && slices.Contains(g.MemberIDs, m.ID) {
			return g.Record.ValueHash
		}
	}
	return ""
}

// replace returns the step that begins the repair of m. It names any members in keep.
func (a advisor) replace(m report.Member, keep memberList, firstSentence string) report.Step {
	if !IsPlain(m.DisplayName() + strings.Join(m.PeerURLs, "")) {
		return read("replace", "%s Replace it by hand, because its name or URL has special characters.", firstSentence)
	}
	step := report.Step{
		Text:    firstSentence + " Run this on its host to replace it.",
		Host:    m.DisplayName(),
		Command: a.Remove + " --member=" + escape.ShellWord(a.argument(m)),
	}
	if keep != nil {
		var names []string
		for _, kept := range keep {
			names = append(names, a.argument(kept))
		}
		step.Command += " --keep=" + escape.ShellWord(strings.Join(names, ","))
	}
	switch {
	case a.CanControlEtcd:
	case a.Installer == config.InstallerTalos: // Parallax cannot run on the node
		return run(step.Command+" --manual", "%s Copy its database, because Talos erases it, and replace it.",
			firstSentence)
	case a.ManagesEtcd() && a.DataDir != "":
		step.Command += " --manual --data-dir=" + escape.ShellWord(a.DataDir)
	default:
		step.Command += " --manual"
		step.Text += " With kubeadm or systemd, omit --manual. " +
			"Otherwise, add etcd's --data-dir to list the lost writes."
	}
	return step
}

// argument returns the name of m if that identifies it in a list, and otherwise its ID.
func (a advisor) argument(m report.Member) string {
	namesakes := a.members(func(other report.Member) bool { return other.Name == m.Name || other.ID == m.Name })
	if len(namesakes) > 1 || !IsPlain(m.Name) {
		return m.ID
	}
	return m.Name
}
