package check

import (
	"fmt"
	"regexp"
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// These are versions of one key, as different members might have it.
var (
	originalKV      = &kvcheck.KV{Value: []byte("v"), ModRevision: 5}
	updatedKV       = &kvcheck.KV{Value: []byte("w"), ModRevision: 6, Version: 2}
	laterRevisionKV = &kvcheck.KV{Value: []byte("v"), ModRevision: 6}
	missingKV       = (*kvcheck.KV)(nil)
)

// A testDiff is a divergent key and the voters among which a quorum is
// determined.
type testDiff struct {
	verify.Finding
	voterIDs []quorum.MemberID
}

// withUnknownVoters returns a copy of d in which no group can have a quorum.
func (d testDiff) withUnknownVoters() testDiff {
	d.voterIDs = nil
	return d
}

// threeVoterDiff returns a difference in which members 1 and 2 form a quorum
// with majorityKV. Members 3, 4 and so on each have one of the minorityKVs.
func threeVoterDiff(key string, fields verify.FieldMask, majorityKV *kvcheck.KV, minorityKVs ...*kvcheck.KV) testDiff {
	groups := []verify.Group{membersWith(majorityKV, 1, 2)}
	for i, kv := range minorityKVs {
		groups = append(groups, membersWith(kv, quorum.MemberID(3+i)))
	}
	return testDiff{
		Finding:  verify.Finding{Key: []byte(key), Revision: 9, Fields: fields, Groups: groups},
		voterIDs: []quorum.MemberID{1, 2, 3},
	}
}

// fiveVoterDiff returns a difference on the key "k10" in a cluster of five
// voters.
func fiveVoterDiff(groups ...verify.Group) testDiff {
	fields := verify.FieldPresence | verify.FieldValue
	return testDiff{
		Finding:  verify.Finding{Key: []byte("k10"), Revision: 9, Fields: fields, Groups: groups},
		voterIDs: []quorum.MemberID{1, 2, 3, 4, 5},
	}
}

func membersWith(kv *kvcheck.KV, memberIDs ...quorum.MemberID) verify.Group {
	return verify.Group{Members: memberIDs, State: verify.State{KV: kv}}
}

// buildReport returns a finished report of the given differences between members
// named m1 to m5.
func buildReport(maxListed int, testDiffs ...testDiff) *reportBuilder {
	res := newReportBuilder(newDiffSet(maxListed, nil, redact.New(nil, true)))
	res.Scan.KeysCompared = 1000
	view := &cluster.View{}
	for id := quorum.MemberID(1); id <= 5; id++ {
		name := fmt.Sprint("m", uint64(id))
		view.Members = append(view.Members, &cluster.Member{ID: id, Name: name})
		res.Members = append(res.Members, report.Member{ID: id.String(), Name: name, Status: report.MemberOK})
	}
	for _, d := range testDiffs {
		view.VoterIDs = d.voterIDs
		res.diffs.addKeyDivergences(view, d.Finding)
	}
	res.finish()
	return res
}

// Each row names the key, then the divergent members, then how they differ.
func TestFormatText_SummarizesEachKeyDifference(t *testing.T) {
	const (
		presence  = verify.FieldPresence
		value     = verify.FieldValue | verify.FieldModRevision | verify.FieldVersion
		revisions = verify.FieldCreateRevision | verify.FieldModRevision
	)
	missingOnM3 := func(key string) testDiff { return threeVoterDiff(key, presence, originalKV, missingKV) }
	for _, tc := range []struct {
		diff    testDiff
		wantRow string
	}{
		// A quorum agrees.
		{missingOnM3("worker-007"), "worker-007|m3|missing"},
		{threeVoterDiff("ghost", presence, missingKV, originalKV), "ghost|m3|extra key"},
		{threeVoterDiff("k", value, originalKV, updatedKV), "k|m3|value differs"},
		{threeVoterDiff("k", revisions, originalKV, laterRevisionKV), "k|m3|revision numbers differ"},
		{fiveVoterDiff(membersWith(originalKV, 1, 2, 3), membersWith(missingKV, 4, 5)), "k10|m4, m5|missing"},
		{
			fiveVoterDiff(membersWith(originalKV, 1, 2, 3), membersWith(updatedKV, 4), membersWith(missingKV, 5)),
			"k10|m4, m5|missing on m5, different on the others",
		},
		{
			fiveVoterDiff(membersWith(missingKV, 1, 2, 3), membersWith(originalKV, 4), membersWith(updatedKV, 5)),
			"k10|m4, m5|extra key",
		},

		// No group has a quorum.
		{
			fiveVoterDiff(membersWith(originalKV, 1, 2), membersWith(updatedKV, 3, 4), membersWith(missingKV, 5)),
			"k10|(no majority)|missing on m5",
		},
		{missingOnM3("k").withUnknownVoters(), "k|(no majority)|missing on m3"},
		{threeVoterDiff("k", value, originalKV, updatedKV).withUnknownVoters(), "k|(no majority)|value differs"},

		// The key must be quoted or encoded.
		{missingOnM3("CONSISTENT: 0 keys differ"), `"CONSISTENT: 0 keys differ"|m3|missing`},
		{missingOnM3("base64:AQ=="), "base64:YmFzZTY0OkFRPT0=|m3|missing"},
		{missingOnM3("\x01"), "base64:AQ==|m3|missing"},
		{missingOnM3("\u3164"), "base64:44Wk|m3|missing"},
	} {
		got := regexp.MustCompile("  +").ReplaceAllString(buildReport(0, tc.diff).formatText(true), "|")
		if !strings.Contains(got, "\n"+tc.wantRow+"\n") {
			t.Errorf("want the row %q in:\n%s", tc.wantRow, got)
		}
	}
}

func TestFinish_ComparesEachMinorityWithMajority(t *testing.T) {
	res := buildReport(0,
		fiveVoterDiff(membersWith(originalKV, 1, 2, 3), membersWith(laterRevisionKV, 4), membersWith(updatedKV, 5)))
	m4, m5 := res.Members[3].DifferenceCounts, res.Members[4].DifferenceCounts
	if m4 != (report.DifferenceCounts{KeyRevisionMismatches: 1}) ||
		m5 != (report.DifferenceCounts{KeyContentMismatches: 1}) {
		t.Errorf("m4 has %+v and m5 has %+v, want one revision mismatch and one changed key", m4, m5)
	}
}

// Every divergent key is counted once, whether or not it is listed. Keys that
// differ only in their revisions are listed last.
func TestFinish_CountsAllDivergentKeysDespiteLimit(t *testing.T) {
	var diffs []testDiff
	for i := range 6 {
		key := fmt.Sprintf("later-%d", i)
		diffs = append(diffs, threeVoterDiff(key, verify.FieldModRevision, originalKV, laterRevisionKV))
	}
	duplicate := diffs[0]
	diffs = append(diffs, threeVoterDiff("lost", verify.FieldPresence, originalKV, missingKV), duplicate)

	for limit, wantListed := range map[int]int{0: 7, 3: 3} {
		res := buildReport(limit, diffs...)
		if len(res.Differences) != wantListed || res.Differences[0].Key != "lost" ||
			res.DifferenceCounts != (report.DifferenceCounts{MissingKeys: 1, KeyRevisionMismatches: 6}) {
			t.Errorf("limit %d: want %d keys listed and all 7 counted:\n%s", limit, wantListed, res.formatText(true))
		}
	}
}

func TestFormatText_ListsKnownBugsOnlyIfVerbose(t *testing.T) {
	res := buildReport(0)
	for i := range res.Members {
		res.Members[i].Version = "3.6.16"
	}
	res.finish()

	if text := res.formatText(false); strings.Contains(text, "bug") {
		t.Errorf("the plain report mentions bugs:\n%s", text)
	}
	text := res.formatText(true)
	lines := strings.Split(strings.TrimSpace(text), "\n")
	if !strings.Contains(text, "/18667 (fixed in 3.7.0)") || !strings.Contains(text, "/22376 (no known fix)") ||
		!strings.HasPrefix(lines[len(lines)-1], "CONSISTENT") {
		t.Errorf("the verbose report does not list the known bugs before the verdict:\n%s", text)
	}
}
