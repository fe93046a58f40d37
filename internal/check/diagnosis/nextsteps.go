package diagnosis

import (
	"slices"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// nextSteps returns the actions to recommend to the operator when package
// repair does not provide a plan.
func (o *Observations) nextSteps(c Conclusion) []string {
	checkCommand := o.NextStepCommands.Check
	runbookCommand := "parallax runbook " + string(c.Cause)
	switch {
	case len(o.KeyScan.InterruptedReadMessages) > 0:
		return []string{
			"Find out why the member disconnected, and restart it as described in: parallax runbook " +
				string(CauseMemberLost),
			"Wait until all members are healthy before you run this command again.",
		}
	case c.Verdict == verify.Divergent:
		return []string{
			"Save a diagnostic bundle before you change anything: " + o.NextStepCommands.CollectBundle,
			"List all keys that differ: " + checkCommand,
			"Set the shell variables that the runbook uses: " + o.runbookVariables(c.DivergentMembers),
			"Restarting a member does not repair its data. Follow the procedure in: " + runbookCommand,
		}
	case c.Cause != "":
		return []string{
			"Resolve the problem as described in: " + runbookCommand,
			"Then compare all keys: " + checkCommand,
		}
	case o.isInconclusiveOnlyByTimeout(&c):
		return []string{"Finish the comparison with a full scan, which has no time limit: " + checkCommand}
	case c.Verdict == verify.Inconclusive:
		return []string{"Resolve the problems that prevented the comparison, then compare all keys: " + checkCommand}
	}
	return nil
}

// runbookVariables returns shell commands that set the runbook's variables: the
// URLs of all members and, if a quorum agrees, the URL of one member to keep.
func (o *Observations) runbookVariables(divergent []quorum.MemberID) string {
	var allURLs []string
	for _, m := range o.Members {
		if m.URL != "" {
			allURLs = append(allURLs, m.URL)
		}
	}
	keepURL := ""
	if voters := o.majorityVoters(divergent); len(voters) > 0 {
		keepURL = voters[0].URL
	}
	return o.NextStepCommands.RunbookVariables(allURLs, keepURL)
}

// majorityVoters returns the responding voters that were seen to agree with a
// quorum and are not listed in divergent. Members that were not compared are
// excluded, because they may have diverged too.
func (o *Observations) majorityVoters(divergent []quorum.MemberID) []Member {
	if !o.HasAgreeingQuorum(divergent) {
		return nil
	}
	for _, d := range o.Divergences {
		winner, ok := o.attribute(d).MajorityIndex()
		if !ok {
			continue
		}
		var voters []Member
		for _, id := range d.Groups[winner].Members {
			m := o.member(id)
			if m != nil && m.SkipReason == "" && !m.Learner && !slices.Contains(divergent, id) {
				voters = append(voters, *m)
			}
		}
		return voters
	}
	return nil
}

// HasAgreeingQuorum reports whether the voters that are not listed in divergent
// form a majority and have no divergence among them. It can be false even
// though every divergence has a majority, because those majorities may differ.
func (o *Observations) HasAgreeingQuorum(divergent []quorum.MemberID) bool {
	numRemaining := 0
	for _, id := range o.Voters {
		if !slices.Contains(divergent, id) {
			numRemaining++
		}
	}
	return quorum.IsMajority(numRemaining, len(o.Voters)) && !o.remainingMembersDisagree(divergent)
}

// remainingMembersDisagree reports whether the members that are not listed in
// divergent disagree with each other on anything. If so, removing the divergent
// members would leave no way to decide which of the others is correct.
func (o *Observations) remainingMembersDisagree(divergent []quorum.MemberID) bool {
	isRemaining := func(id quorum.MemberID) bool { return !slices.Contains(divergent, id) }
	return slices.ContainsFunc(o.Divergences, func(d Divergence) bool {
		numGroups := 0
		for _, group := range d.Groups {
			if slices.ContainsFunc(group.Members, isRemaining) {
				numGroups++
			}
		}
		return numGroups > 1
	})
}
