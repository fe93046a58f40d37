package monitor

import (
	"fmt"
	"strconv"
	"strings"
	"testing"

	"github.com/cockroachdb/datadriven"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report/describe"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// TestCheckers_Scenarios feeds the scripted responses in testdata to the
// checkers and compares what they report with the expected output, which
// "go test -rewrite" regenerates.
//
// Each scenario starts with the name of a check, followed by one input per
// line. Members are named A to G and have the IDs 1 to 7. "A@2" is member A on
// its second connection. Each result is prefixed with the number of the input
// line, or for the membership check the round, that produced it.
//
// Inputs of the "revision" check:
//
//	A@1 10 20/19 [learner]   Status: revision, commit index/applied index
//	read A@1                 the member served a linearizable read
//	confirm STATUS | STATUS  confirm the open violations with two new responses
//	retain A,B               discard the state of all other members
//
// Inputs of the "lease" check consist of the applied index before the read, the
// commit index after it, the revision and the lease IDs. The word "untrusted"
// marks a member whose commit index is not trusted.
//
//	A@1 20..21 rev=10 [untrusted] 1a 1b
//
// Inputs of the "membership" check start each round with the minimum applied
// index. Samples are written as for leases, but list members with optional
// roles and peer URLs.
//
//	round 20
//	A@1 20..21 rev=10 [untrusted] A B/learner C=u1,u2
func TestCheckers_Scenarios(t *testing.T) {
	runners := map[string]func(*testing.T, []string) []string{
		"revision":   runRevisionScenario,
		"lease":      runLeaseScenario,
		"membership": runMembershipScenario,
	}
	datadriven.Walk(t, "testdata", func(t *testing.T, path string) {
		datadriven.RunTest(t, path, func(t *testing.T, d *datadriven.TestData) string {
			run := runners[d.Cmd]
			if run == nil {
				t.Fatalf("unknown check %q", d.Cmd)
			}
			output := run(t, strings.Split(d.Input, "\n"))
			if len(output) == 0 {
				return "no divergence\n"
			}
			return strings.Join(output, "\n") + "\n"
		})
	})
}

func runRevisionScenario(t *testing.T, lines []string) (output []string) {
	var checker RevisionChecker
	var open []RevisionMismatch
	for i, line := range lines {
		lineNumber := i + 1
		words := strings.Fields(line)
		switch words[0] {
		case "retain":
			var ids []quorum.MemberID
			for name := range strings.SplitSeq(words[1], ",") {
				ids = append(ids, memberIDFromName(name))
			}
			checker.Retain(ids)
		case "read":
			checker.ObserveLinearizableRead(parseMemberAndEpoch(t, words[1]))
		case "confirm":
			first, second, _ := strings.Cut(line, "|")
			ahead := parseStatusSample(t, strings.Fields(first)[1:])
			behind := parseStatusSample(t, strings.Fields(second))
			checker.Observe(ahead)
			checker.Observe(behind)
			for _, v := range open {
				if d, ok := checker.ConfirmMismatch(v, ahead, behind); ok {
					output = append(output, formatDivergence(lineNumber, d)...)
				} else {
					output = append(output, fmt.Sprintf("%d: not confirmed: %s ahead of %s",
						lineNumber, memberNameFromID(v.AheadID), memberNameFromID(v.BehindID)))
				}
			}
			open = nil
		default:
			for _, v := range checker.Observe(parseStatusSample(t, words)) {
				output = append(output, fmt.Sprintf("%d: violation: %s ahead of %s by %d",
					lineNumber, memberNameFromID(v.AheadID), memberNameFromID(v.BehindID), v.RevisionGap))
				open = append(open, v)
			}
		}
	}
	return output
}

func runLeaseScenario(t *testing.T, lines []string) (output []string) {
	var checker LeaseChecker
	for i, line := range lines {
		words := strings.Fields(line)
		sample := LeaseSample{CommitIndexTrusted: true}
		sample.MemberID, sample.Epoch = parseMemberAndEpoch(t, words[0])
		sample.AppliedBefore, sample.CommittedAfter = parseIndexRange(t, words[1])
		for _, word := range words[2:] {
			if revision, ok := strings.CutPrefix(word, "rev="); ok {
				sample.Revision = int64(mustParseUint(t, revision))
			} else if word == "untrusted" {
				sample.CommitIndexTrusted = false
			} else {
				id, err := strconv.ParseInt(word, 16, 64)
				if err != nil {
					t.Fatal(err)
				}
				sample.LeaseIDs = append(sample.LeaseIDs, id)
			}
		}

		for _, d := range checker.Observe(sample) {
			output = append(output, formatDivergence(i+1, d)...)
		}
	}
	return output
}

func runMembershipScenario(t *testing.T, lines []string) (output []string) {
	var (
		checker     MembershipChecker
		samples     []MemberListSample
		minIndex    uint64
		roundNumber int
	)
	finishRound := func() {
		if roundNumber > 0 {
			for _, d := range checker.Observe(samples, minIndex) {
				output = append(output, formatDivergence(roundNumber, d)...)
			}
		}
		samples = nil
	}

	for _, line := range lines {
		words := strings.Fields(line)
		if words[0] == "round" {
			finishRound()
			minIndex = mustParseUint(t, words[1])
			roundNumber++
			continue
		}

		sample := MemberListSample{CommitIndexTrusted: true}
		sample.MemberID, sample.Epoch = parseMemberAndEpoch(t, words[0])
		sample.AppliedBefore, sample.CommittedAfter = parseIndexRange(t, words[1])
		for _, word := range words[2:] {
			if revision, ok := strings.CutPrefix(word, "rev="); ok {
				sample.Revision = int64(mustParseUint(t, revision))
			} else if word == "untrusted" {
				sample.CommitIndexTrusted = false
			} else {
				sample.Members = append(sample.Members, parseMemberInfo(word))
			}
		}
		samples = append(samples, sample)
	}
	finishRound()
	return output
}

// parseMemberInfo parses a member list entry such as "B/learner" or "C=u1,u2".
// The peer URL defaults to the member's name.
func parseMemberInfo(word string) MemberInfo {
	name, urls, _ := strings.Cut(word, "=")
	name, isLearner := strings.CutSuffix(name, "/learner")
	if urls == "" {
		urls = name
	}
	return MemberInfo{ID: memberIDFromName(name), IsLearner: isLearner, PeerURLs: strings.Split(urls, ",")}
}

// formatDivergence returns the output lines for a divergence that was reported
// at the given input line or round.
func formatDivergence(position int, d verify.Finding) []string {
	heading := fmt.Sprintf("%d: %s", position, d.Rule)
	if d.Subject != "" {
		heading += " of " + d.Subject
	}
	if d.RevisionGap != 0 {
		heading += fmt.Sprintf(", gap %d", d.RevisionGap)
	}

	lines := []string{heading}
	for _, g := range d.Groups {
		var names strings.Builder
		for _, id := range g.Members {
			names.WriteString(memberNameFromID(id))
		}
		lines = append(lines, fmt.Sprintf("     %s %s", names.String(), describe.State(d.Rule, g.State)))
	}
	return lines
}

func memberNameFromID(id quorum.MemberID) string { return string(rune('A' + id - 1)) }

func memberIDFromName(name string) quorum.MemberID { return quorum.MemberID(name[0]-'A') + 1 }

// parseMemberAndEpoch parses a member name and connection epoch such as "A@2".
func parseMemberAndEpoch(t *testing.T, word string) (memberID quorum.MemberID, epoch uint64) {
	name, epochText, ok := strings.Cut(word, "@")
	if !ok || len(name) != 1 {
		t.Fatalf("got %q, want MEMBER@EPOCH", word)
	}
	return memberIDFromName(name), mustParseUint(t, epochText)
}

// parseIndexRange parses an applied index and a commit index such as "20..21".
// The commit index is zero if it is omitted.
func parseIndexRange(t *testing.T, word string) (appliedBefore, committedAfter uint64) {
	before, after, ok := strings.Cut(word, "..")
	if !ok {
		return mustParseUint(t, before), 0
	}
	return mustParseUint(t, before), mustParseUint(t, after)
}

func mustParseUint(t *testing.T, word string) uint64 {
	n, err := strconv.ParseUint(word, 10, 64)
	if err != nil {
		t.Fatal(err)
	}
	return n
}

func parseStatusSample(t *testing.T, words []string) StatusSample {
	s := StatusSample{RaftTerm: 2, LeaderID: 1}
	s.MemberID, s.Epoch = parseMemberAndEpoch(t, words[0])
	s.Revision = int64(mustParseUint(t, words[1]))
	for _, word := range words[2:] {
		if committed, applied, ok := strings.Cut(word, "/"); ok {
			s.RaftIndex, s.AppliedIndex = mustParseUint(t, committed), mustParseUint(t, applied)
		} else if leader, ok := strings.CutPrefix(word, "leader="); ok {
			s.LeaderID = quorum.MemberID(strings.IndexByte("-ABCDEFG", leader[0]))
		} else if term, ok := strings.CutPrefix(word, "term="); ok {
			s.RaftTerm = mustParseUint(t, term)
		} else if word == "learner" {
			s.IsLearner = true
		} else {
			t.Fatalf("unknown word %q", word)
		}
	}
	return s
}
