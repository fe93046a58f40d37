package repair

import (
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/check"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

func parseIDs(digits string) (ids []quorum.MemberID) {
	for _, digit := range digits {
		ids = append(ids, quorum.MemberID(digit-'0'))
	}
	return ids
}

// newComparison takes one digit for each member. Findings are separated by spaces
// and their groups by bars, as in "12|3 13|2". The report says nothing.
func newComparison(all memberList, compared, findings string) check.Comparison {
	c := check.Comparison{Compared: parseIDs(compared), Report: &report.Report{}}
	for groups := range strings.FieldsSeq(findings) {
		f := divergence.Finding{Rule: divergence.RuleKey}
		for group := range strings.SplitSeq(groups, "|") {
			f.Groups = append(f.Groups, divergence.Group{Members: parseIDs(group)})
		}
		c.Findings.Add(f.Judge(all.voters().ids()))
	}
	return c
}

func TestRequireKeptQuorum(t *testing.T) {
	for _, test := range []struct {
		members string
		numKept int
		want    string
	}{
		{"vvd", 2, "ok"},
		{"vvdll", 2, "ok"},
		{"vvvdd", 3, "ok"},
		{"vdv", 2, "see member-down"},
		{"vvvbv", 4, "see member-down"},
		{"vvvv", 2, "see repair-resume"},
		{"vvv", 0, "see repair-resume"},
	} {
		all := newMembers(test.members)
		if got := outcome(t, "ok", requireKeptQuorum(all[:test.numKept], all)); got != test.want {
			t.Errorf("%+v: got %q", test, got)
		}
	}
}

func TestRequireStopped(t *testing.T) {
	for state, want := range map[string]string{"d": "ok", "v": "see repair", "b": "see repair", "l": "see repair"} {
		if got := outcome(t, "ok", requireStopped(newMembers(state)[0])); got != want {
			t.Errorf("%s: got %q, want %q", state, got, want)
		}
	}
}

func TestRequireDivergent(t *testing.T) {
	// The member to replace is m1.
	for name, test := range map[string]struct {
		members, compared, findings, want    string
		hasBrokenRead, hasTransfer, isChosen bool
	}{
		"differs":             {members: "vvv", findings: "23|1", want: "[m2 m3]"},
		"two of five differ":  {members: "vvvvv", findings: "234|1|5", want: "[m2 m3 m4]"},
		"two of three differ": {members: "vvv", findings: "23|1 12|3", want: "see no-majority"},
		"healthy":             {members: "vvv", compared: "123", want: "see replace"},
		"another differs":     {members: "vvv", compared: "123", findings: "12|3", want: "see replace"},
		"not compared":        {members: "vvv", compared: "23", want: "see unverified"},
		"tie":                 {members: "vvv", findings: "1|2|3", want: "see no-majority"},
		"tie without m3":      {members: "vvv", findings: "1|2", want: "see unverified"},
		"broken read":         {members: "vvv", findings: "23|1", hasBrokenRead: true, want: "see member-lost"},
		"transfer":            {members: "vvv", findings: "23|1", hasTransfer: true, want: "see sides"},
		"transfer, --keep":    {members: "vvv", findings: "23|1", hasTransfer: true, isChosen: true, want: "[m2 m3]"},
	} {
		all := newMembers(test.members)
		c := newComparison(all, test.compared, test.findings)
		c.HasBrokenRead, c.IsMajorityInDoubt = test.hasBrokenRead, test.hasTransfer
		keep, err := requireDivergent(c, all[0], all[1:], all, test.isChosen)
		if got := outcome(t, keep.names(), err); got != test.want {
			t.Errorf("%s: got %q (error: %v), want %q", name, got, err, test.want)
		}
	}
}

func TestAgreeingMajority(t *testing.T) {
	// All members but m1 are kept.
	for name, test := range map[string]struct {
		members, compared, findings, want string
		wantMajority                      bool
	}{
		"agree":                    {"dvv", "23", "", "m2 m3", true},
		"disagree":                 {"dvv", "23", "2|3", "", false},
		"one was not compared":     {"vvv", "12", "", "m2", false},
		"only share a group":       {"vvv", "", "23|1", "", false},
		"one of four differs":      {"dvvvv", "2345", "234|5", "m2 m3 m4", true},
		"two of four differ":       {"dvvvv", "2345", "234|5 235|4", "m2 m3", false},
		"a learner does not count": {"dvl", "23", "", "m2 m3", false},
	} {
		all := newMembers(test.members)
		agreeing, ok := agreeingMajority(newComparison(all, test.compared, test.findings), all[1:], all)
		if got := strings.Join(agreeing.names(), " "); got != test.want || ok != test.wantMajority {
			t.Errorf("%s: got %q and %t, want %q and %t", name, got, ok, test.want, test.wantMajority)
		}
	}
}

func TestRequireNoFindings(t *testing.T) {
	for findings, want := range map[string]string{"": "ok", "12|3": "see repair", "13|2": "see no-majority"} {
		if got := outcome(t, "ok", requireNoFindings(newComparison(newMembers("vvl"), "123", findings))); got != want {
			t.Errorf("%q: got %q, want %q", findings, got, want)
		}
	}
}

func TestDescribeGap(t *testing.T) {
	reason := func(code report.NoticeCode, ids ...string) []report.Notice {
		return []report.Notice{{Code: code, Message: "A reason.", MemberIDs: ids}}
	}
	// Only m1 and m2 are required.
	for name, test := range map[string]struct {
		compared, findings string
		reasons            []report.Notice
		wantGap            bool
	}{
		"agree":              {"12", "", nil, false},
		"one differs":        {"2", "23|1", nil, false},
		"not compared":       {"23", "", nil, true},
		"only share a group": {"", "12|3", nil, true},
		"tie":                {"12", "1|2", nil, false},
		"tie without m2":     {"12", "1|3", nil, true},
		"general reason":     {"12", "", reason(report.CodeInterrupted), true},
		"one lags":           {"12", "", reason(report.CodeMemberLagging, "3", "1"), true},
		"another lags":       {"12", "", reason(report.CodeMemberLagging, "3"), false},
		"unusable endpoint":  {"12", "", reason(report.CodeEndpointUnusable), false},
	} {
		all := newMembers("vvv")
		c := newComparison(all, test.compared, test.findings)
		c.InconclusiveReasons = test.reasons
		if gap := whyIncomplete(c, all[:2]); (gap != "") != test.wantGap {
			t.Errorf("%s: got %q, want a gap: %t", name, gap, test.wantGap)
		}
	}
}

func TestRequireMeasured_ExcusesOnlyMemberWithNothingToList(t *testing.T) {
	for _, test := range []struct {
		members string
		damaged []quorum.MemberID
		want    string
	}{
		{"vvv", nil, "see unverified"},
		{"vvv", []quorum.MemberID{1}, "see unverified"},
		{"vvv", []quorum.MemberID{3}, "ok"},
		{"vvl", nil, "ok"},
	} {
		members := newMembers(test.members)
		err := requireMeasured(check.Comparison{Damaged: test.damaged}, members[2], members[:2])
		if got := outcome(t, "ok", err); got != test.want {
			t.Errorf("%s with %v damaged: got %q, want %q", test.members, test.damaged, got, test.want)
		}
	}
}
