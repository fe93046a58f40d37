package simtest

// adviceMutants removes each precondition of an action in turn. The model of package advice,
// or one of its scenarios, must notice.
func adviceMutants() (list []mutant) {
	const pkg = "internal/report/advice"
	never := func(name, file, condition string) {
		list = append(list, mutant{name: name, file: file, original: condition,
			mutated: "!MUTATED && (" + condition + ")"})
	}
	always := func(name, file, condition string) {
		list = append(list, mutant{name: name, file: file, original: condition,
			mutated: "(MUTATED || " + condition + ")"})
	}
	always("wrong data comes first", "repair.go", "len(a.members(a.hasWrongData)) == 0")
	always("look first", "absent.go", "len(silent) == 0")
	list = append(list, mutant{name: "a failed handshake ends the steps", file: "absent.go",
		original: "if a.report.HasNotice(report.CodeHandshakeFailed)",
		mutated:  "if !MUTATED && a.report.HasNotice(report.CodeHandshakeFailed)"})
	always("an unseen quorum ends the steps", "absent.go", "!a.hasUnseenQuorum()")
	never("a repair needs the leader", "diagnose_members.go", "a.members(isLeader).any(isSilent)")
	never("the quorum comes first", "diagnose_members.go", "a.report.HasNotice(report.CodeNoQuorum)")
	never("a down member comes before the list", "diagnose_members.go", "len(down) > 0")
	never("an unstarted member comes before a rejoin", "diagnose_members.go", "len(a.missing()) > 0")
	never("a lagging member comes before a rejoin", "diagnose_members.go", "len(a.members(a.isLagging)) > 0")
	never("only a single fault is replaced unseen", "absent.go", "!plan.isOnlyFault()")
	never("an obsolete repair ends", "absent.go", "len(a.members(isVoter)) >= a.install.Repair.NumVoters")
	always("a repair ends only without its learner", "absent.go", "len(a.members(a.isInRepair)) == 0")
	always("a rejoin needs the host", "absent.go", "len(added.except(isSilent)) > 0")
	never("restarts need every member", "absent.go", "!a.canSpareEachMember()")
	never("restarts need etcd 3.5", "absent.go", "!a.canCorrectListByRestart()")
	never("a repaired member is not started", "members.go", "slices.Equal(m.PeerURLs, a.install.Repair.PeerURLs)")
	never("a stale entry is not started", "members.go", "a.isNamedBy(m, report.CodeMemberPossiblyStale)")
	never("a learner is in the way", "members.go", "m.Role == report.RoleLearner")
	never("a missing vote comes first", "members.go", "a.isNamedBy(m, report.CodeVoterWithoutVote)")
	never("a removal needs a sound list", "diagnose_repair.go", "r.isBlockedByList()")
	never("a removal needs a majority", "diagnose_repair.go", "!r.keepsMajority()")
	never("a removal needs the votes", "diagnose_repair.go", "r.voteObstacle() == VotesNotStored")
	never("a removal needs an independent majority", "repair.go", "r.report.IsMajorityInDoubt()")
	always("a failed save ends the steps", "save.go", "plan.canProceedWithout(unsaved)")
	never("a save does not wait for a down member", "diagnose_repair.go", "r.targets.any(r.hasWrongData)")
	never("a repair comes before a put", "repair.go", "2*len(lacking) <= len(a.report.Members)")
	never("a swap comes before a decision", "diagnose_repair.go", "len(down) > 0")
	never("catching up comes before a decision", "diagnose_repair.go", "len(r.unverifiedVoters()) > 0")
	never("a rejoin waits for the removals", "repair.go", "len(later) > 0")
	never("a rejoin waits for the voters", "repair.go", "len(r.awaited) > 0")
	never("a rejoin waits for another", "repair.go", "r.members(isLearner).any(r.isInRepair)")

	for i := range list {
		list[i].file = pkg + "/" + list[i].file
		list[i].pkg = pkg
		list[i].test = "TestNextSteps_(Scenarios|LeadOutOfEverySituation)"
		list[i].flags = []string{"-test.short", "-test.failfast"}
		list[i].message = "--- FAIL"
	}
	return list
}
