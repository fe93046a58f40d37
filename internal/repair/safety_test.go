package repair

import (
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/check"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// parseIDs returns the IDs of members such as "m1 m3".
func parseIDs(names string) (ids []quorum.MemberID) {
	for name := range strings.FieldsSeq(names) {
		ids = append(ids, quorum.MemberID(name[1]-'0'))
	}
	return ids
}

// newComparison returns a comparison that has read all keys of the members in compared. findings has
// the sides of each key that differs, as in "m1 m2 vs m3; m1 m3 vs m2". The report says nothing.
func newComparison(all memberList, compared, findings string) check.Comparison {
	c := check.Comparison{Compared: parseIDs(compared), Report: &report.Report{}}
	if findings == "" {
		return c
	}
	for sides := range strings.SplitSeq(findings, "; ") {
		f := divergence.Finding{Rule: divergence.RuleKey}
		for side := range strings.SplitSeq(sides, " vs ") {
			f.Groups = append(f.Groups, divergence.Group{Members: parseIDs(side)})
		}
		c.Findings.Add(f.Judge(all.voters().ids()))
	}
	return c
}

func TestRequireKeptQuorum(t *testing.T) {
	for name, test := range map[string]struct {
		kept, others states
		want         string
	}{
		"two of three are kept":  {kept: states{voter, voter}, others: states{down}, want: "ok"},
		"three of five are kept": {kept: states{voter, voter, voter}, others: states{down, down}, want: "ok"},
		"learners do not count toward the size of the cluster": {
			kept: states{voter, voter}, others: states{down, learner, learner}, want: "ok",
		},
		"a kept member is down": {kept: states{voter, down}, others: states{voter}, want: "see member-down"},
		"a kept member is behind, although the rest are a majority": {
			kept: states{voter, voter, voter, behind}, others: states{voter}, want: "see member-down",
		},
		"only half are kept":     {kept: states{voter, voter}, others: states{voter, voter}, want: "see repair-resume"},
		"no kept member is left": {others: threeVoters, want: "see repair-resume"},
	} {
		all := newMembers(slices.Concat(test.kept, test.others))
		assert.Equal(t, test.want, outcome(t, "ok", requireKeptQuorum(all[:len(test.kept)], all)), name)
	}
}

func TestRequireStopped(t *testing.T) {
	for target, want := range map[state]string{
		down: "ok", voter: "see repair", behind: "see repair", learner: "see repair",
	} {
		assert.Equal(t, want, outcome(t, "ok", requireStopped(newMembers(states{target})[0])), target)
	}
}

func TestRequireDivergent(t *testing.T) {
	// The target is m1. want has the members to keep, or the refusal.
	for name, test := range map[string]struct {
		members                            states
		compared, findings, want           string
		hasBrokenRead, isInDoubt, isChosen bool
	}{
		"the target is outvoted": {members: threeVoters, findings: "m2 m3 vs m1", want: "[m2 m3]"},
		"a second member differs, and a majority is left": {
			members: fiveVoters, findings: "m2 m3 m4 vs m1 vs m5", want: "[m2 m3 m4]",
		},
		"a second member differs, and no majority is left": {
			members: threeVoters, findings: "m2 m3 vs m1; m1 m2 vs m3", want: "see no-majority",
		},
		"all members agree": {members: threeVoters, compared: "m1 m2 m3", want: "see replace"},
		"only another member differs": {
			members: threeVoters, compared: "m1 m2 m3", findings: "m1 m2 vs m3", want: "see replace",
		},
		"the target was not compared":    {members: threeVoters, compared: "m2 m3", want: "see unverified"},
		"each member has its own value":  {members: threeVoters, findings: "m1 vs m2 vs m3", want: "see no-majority"},
		"m3 was too slow to break a tie": {members: threeVoters, findings: "m1 vs m2", want: "see unverified"},
		"a read may have crashed a member": {
			members: threeVoters, findings: "m2 m3 vs m1", hasBrokenRead: true, want: "see member-lost",
		},
		"m2 and m3 may have copied each other": {
			members: threeVoters, findings: "m2 m3 vs m1", isInDoubt: true, want: "see sides",
		},
		"m2 and m3 may have copied each other, but --keep names them": {
			members: threeVoters, findings: "m2 m3 vs m1", isInDoubt: true, isChosen: true, want: "[m2 m3]",
		},
	} {
		all := newMembers(test.members)
		c := newComparison(all, test.compared, test.findings)
		c.HasBrokenRead, c.IsMajorityInDoubt = test.hasBrokenRead, test.isInDoubt
		keep, err := requireDivergent(c, all[0], all[1:], all, test.isChosen)
		assert.Equal(t, test.want, outcome(t, keep.names(), err), name)
	}
}

func TestAgreeingMajority(t *testing.T) {
	// All members but m1 are kept.
	for name, test := range map[string]struct {
		members                          states
		compared, findings, wantAgreeing string
		wantMajority                     bool
	}{
		"both kept members agree": {
			members: states{down, voter, voter}, compared: "m2 m3", wantAgreeing: "m2 m3", wantMajority: true,
		},
		"the kept members disagree": {members: states{down, voter, voter}, compared: "m2 m3", findings: "m2 vs m3"},
		"m3 was not compared":       {members: threeVoters, compared: "m1 m2", wantAgreeing: "m2"},
		"only one key was compared": {members: threeVoters, findings: "m2 m3 vs m1"},
		"one of four kept members differs": {
			members: states{down, voter, voter, voter, voter}, compared: "m2 m3 m4 m5",
			findings: "m2 m3 m4 vs m5", wantAgreeing: "m2 m3 m4", wantMajority: true,
		},
		"two of four kept members differ": {
			members: states{down, voter, voter, voter, voter}, compared: "m2 m3 m4 m5",
			findings: "m2 m3 m4 vs m5; m2 m3 m5 vs m4", wantAgreeing: "m2 m3",
		},
		"a learner does not count": {members: states{down, voter, learner}, compared: "m2 m3", wantAgreeing: "m2 m3"},
	} {
		all := newMembers(test.members)
		agreeing, isMajority := agreeingMajority(newComparison(all, test.compared, test.findings), all[1:], all)
		assert.Equal(t, test.wantAgreeing, strings.Join(agreeing.names(), " "), name)
		assert.Equal(t, test.wantMajority, isMajority, name)
	}
}

func TestRequireNoFindings(t *testing.T) {
	all := newMembers(states{voter, voter, learner})
	for name, test := range map[string]struct{ findings, want string }{
		"all members agree":              {want: "ok"},
		"the learner differs":            {findings: "m1 m2 vs m3", want: "see repair"},
		"the learner cannot break a tie": {findings: "m1 m3 vs m2", want: "see no-majority"},
	} {
		err := requireNoFindings(newComparison(all, "m1 m2 m3", test.findings))
		assert.Equal(t, test.want, outcome(t, "ok", err), name)
	}
}

func TestWhyIncomplete(t *testing.T) {
	reason := func(code report.NoticeCode, ids ...string) []report.Notice {
		return []report.Notice{{Code: code, Message: "A reason.", MemberIDs: ids}}
	}
	// Only m1 and m2 are required.
	for name, test := range map[string]struct {
		compared, findings string
		reasons            []report.Notice
		wantComplete       bool
	}{
		"both were compared":                {compared: "m1 m2", wantComplete: true},
		"m1 was compared until it differed": {compared: "m2", findings: "m2 m3 vs m1", wantComplete: true},
		"m1 was not compared":               {compared: "m2 m3"},
		"only one key was compared":         {findings: "m1 m2 vs m3"},
		"m1 and m2 are tied":                {compared: "m1 m2", findings: "m1 vs m2", wantComplete: true},
		"m2 was too slow to break a tie":    {compared: "m1 m2", findings: "m1 vs m3"},
		"the comparison was interrupted":    {compared: "m1 m2", reasons: reason(report.CodeInterrupted)},
		"m3 and m1 lag":                     {compared: "m1 m2", reasons: reason(report.CodeMemberLagging, "3", "1")},
		"only m3 lags": {
			compared: "m1 m2", reasons: reason(report.CodeMemberLagging, "3"), wantComplete: true,
		},
		"an extra endpoint is unusable": {
			compared: "m1 m2", reasons: reason(report.CodeEndpointUnusable), wantComplete: true,
		},
	} {
		all := newMembers(threeVoters)
		c := newComparison(all, test.compared, test.findings)
		c.InconclusiveReasons = test.reasons
		why := whyIncomplete(c, all[:2])
		assert.Equal(t, test.wantComplete, why == "", "%s: %s", name, why)
	}
}

func TestRequireMeasured_ExcusesOnlyMemberWithNothingToList(t *testing.T) {
	// The target is m3, and no database has been read.
	for name, test := range map[string]struct {
		target        state
		damaged, want string
	}{
		"the downloads have failed": {target: voter, want: "see unverified"},
		"a kept member is damaged":  {target: voter, damaged: "m1", want: "see unverified"},
		"the target is damaged":     {target: voter, damaged: "m3", want: "ok"},
		"the target is a learner":   {target: learner, want: "ok"},
	} {
		members := newMembers(states{voter, voter, test.target})
		err := requireMeasured(check.Comparison{Damaged: parseIDs(test.damaged)}, members[2], members[:2])
		assert.Equal(t, test.want, outcome(t, "ok", err), name)
	}
}
