package check

import (
	"fmt"
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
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
	verify.Divergence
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
		Divergence: verify.Divergence{Key: []byte(key), Revision: 9, Fields: fields, Groups: groups},
		voterIDs:   []quorum.MemberID{1, 2, 3},
	}
}

// fiveVoterDiff returns a difference on the key "k10" in a cluster of five
// voters.
func fiveVoterDiff(groups ...verify.Group) testDiff {
	fields := verify.FieldPresence | verify.FieldValue
	return testDiff{
		Divergence: verify.Divergence{Key: []byte("k10"), Revision: 9, Fields: fields, Groups: groups},
		voterIDs:   []quorum.MemberID{1, 2, 3, 4, 5},
	}
}

func membersWith(kv *kvcheck.KV, memberIDs ...quorum.MemberID) verify.Group {
	return verify.Group{Members: memberIDs, State: verify.State{KV: kv}}
}

// formatDiffsAsTable returns the table output for the given differences between
// members named m1 to m5.
func formatDiffsAsTable(maxListed int, testDiffs ...testDiff) string {
	diffs := newDiffSet(maxListed, nil, redact.New(nil, true))
	for _, d := range testDiffs {
		view := &cluster.View{VoterIDs: d.voterIDs}
		for i := range quorum.MemberID(5) {
			view.Members = append(view.Members, &cluster.Member{ID: i + 1, Name: fmt.Sprint("m", i+1)})
		}
		diffs.add(view, d.Divergence)
	}
	res := result{Verdict: verify.Divergent, NumKeys: 1000}
	res.setKeyDiffs(diffs)
	return res.formatTable()
}

// Each row names the quoted key, then how it differs, then on which members.
func TestFormatTable_SummarizesEachKeyDifference(t *testing.T) {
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
		{missingOnM3("worker-007"), "worker-007: missing on m3"},
		{threeVoterDiff("ghost", presence, missingKV, originalKV), "ghost: only on m3"},
		{threeVoterDiff("k", value, originalKV, updatedKV), "k: other value, version on m3"},
		{threeVoterDiff("k", revisions, originalKV, laterRevisionKV), "k: other revisions on m3"},
		{threeVoterDiff("k", presence, originalKV, missingKV, missingKV), "k: missing on m3, m4"},
		{
			fiveVoterDiff(membersWith(originalKV, 1, 2, 3), membersWith(updatedKV, 4), membersWith(missingKV, 5)),
			"k10: other value, version on m4, missing on m5",
		},
		{
			fiveVoterDiff(membersWith(originalKV, 1, 2, 3), membersWith(laterRevisionKV, 4), membersWith(updatedKV, 5)),
			"k10: other revisions on m4, other value, version on m5",
		},
		{
			fiveVoterDiff(membersWith(missingKV, 1, 2, 3), membersWith(originalKV, 4), membersWith(updatedKV, 5)),
			"k10: only on m4, m5",
		},

		// No group has a quorum.
		{
			fiveVoterDiff(membersWith(originalKV, 1, 2), membersWith(updatedKV, 3, 4), membersWith(missingKV, 5)),
			"k10: on m1, m2, m3, m4, and not on m5; different value, version",
		},
		{
			fiveVoterDiff(membersWith(missingKV, 2, 3), membersWith(originalKV, 1)).withUnknownVoters(),
			"k10: on m1, and not on m2, m3",
		},
		{missingOnM3("k").withUnknownVoters(), "k: on m1, m2, and not on m3"},
		{threeVoterDiff("k", value, originalKV, updatedKV).withUnknownVoters(), "k: different value, version"},

		// The key must be quoted or encoded.
		{missingOnM3("CONSISTENT: 0 keys differ"), "'CONSISTENT: 0 keys differ': missing on m3"},
		{missingOnM3("base64:AQ=="), "base64:YmFzZTY0OkFRPT0=: missing on m3"},
		{missingOnM3("\x01"), "base64:AQ==: missing on m3"},
		{missingOnM3("\u3164"), "base64:44Wk: missing on m3"},
		{missingOnM3("it's"), "'it'\\''s': missing on m3"},
	} {
		if got := formatDiffsAsTable(0, tc.diff); !strings.HasPrefix(got, "  "+tc.wantRow+"\n") {
			t.Errorf("want the first row %q in:\n%s", tc.wantRow, got)
		}
	}
}

// The headline counts every divergent key once, whether or not it is listed.
// Keys that differ only in their revisions are listed last.
func TestFormatTable_CountsAllDivergentKeysDespiteLimit(t *testing.T) {
	var diffs []testDiff
	for i := range 6 {
		key := fmt.Sprintf("later-%d", i)
		diffs = append(diffs, threeVoterDiff(key, verify.FieldModRevision, originalKV, laterRevisionKV))
	}
	duplicate := diffs[0]
	diffs = append(diffs, threeVoterDiff("lost", verify.FieldPresence, originalKV, missingKV), duplicate)
	const (
		firstRow = "  lost: missing on m3\n"
		headline = "DIVERGENT: 7 keys differ of 1,000 compared on 0 members, each on m3; 6 of them only in revisions"
	)

	got := formatDiffsAsTable(0, diffs...)
	if !strings.HasPrefix(got, firstRow) || strings.Count(got, "other revisions on m3") != 6 ||
		!strings.Contains(got, headline) {
		t.Errorf("without a limit, want all 7 keys listed and counted:\n%s", got)
	}

	got = formatDiffsAsTable(3, diffs...)
	if !strings.HasPrefix(got, firstRow) || strings.Count(got, " on m3\n") != 3 ||
		!strings.Contains(got, "  … and 4 keys more (--limit)\n") || !strings.Contains(got, headline) {
		t.Errorf("with a limit of 3, want 3 keys listed and all 7 counted:\n%s", got)
	}
}
