package divergence

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"
)

func TestJudge(t *testing.T) {
	// key returns a finding on a key that only the first group has.
	key := func(with, without ids) Finding {
		groups := []Group{{Members: with, State: State{KV: &KV{}}}, {Members: without}}
		return Finding{Rule: RuleKey, Fields: FieldPresence, Groups: groups}
	}
	third := func(rule Rule, fields FieldMask) Finding {
		return Finding{Rule: rule, Fields: fields, Groups: []Group{{Members: ids{3}}, {Members: ids{1, 2}}}}
	}
	for _, tt := range []struct {
		name                        string
		finding                     Finding
		wantKind                    Kind
		wantDivergent, wantSuspects ids
	}{
		{"missing", key(ids{1, 2}, ids{3}), MissingKey, ids{3}, ids{3}},
		{"extra", key(ids{1}, ids{2, 3}), ExtraKey, ids{1}, ids{1}},
		{"tie", key(ids{2}, ids{1}), MissingKey, nil, ids{1, 2}},
		{"tie with a learner", key(ids{2}, ids{1, 9}), MissingKey, nil, ids{1, 2, 9}},
		{"value", third(RuleKey, FieldValue|FieldModRevision), ChangedKey, ids{3}, ids{3}},
		{"key revisions", third(RuleKey, FieldCreateRevision|FieldModRevision), KeyRevisionMismatch, ids{3}, ids{3}},
		{"store revision", third(RuleRevision, 0), RevisionOffset, ids{3}, ids{3}},
		{"lease", third(RuleLease, 0), LeaseMismatch, ids{3}, ids{3}},
		{"member list", third(RuleMembership, 0), MemberListMismatch, ids{3}, ids{3}},
		{"kind is set", Finding{Rule: RuleKey, Kind: KeyCountMismatch}, KeyCountMismatch, nil, nil},
		{"damage needs no vote", third(RuleIntegrity, 0), "", ids{1, 2, 3}, ids{1, 2, 3}},
		{"unknown rule", third("future", 0), "future", ids{3}, ids{3}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			f := tt.finding.Judge(ids{1, 2, 3})
			if f.Kind != tt.wantKind || !slices.Equal(f.Divergent, tt.wantDivergent) {
				t.Errorf("Judge() = %s on %v, want %s on %v", f.Kind, f.Divergent, tt.wantKind, tt.wantDivergent)
			}
			if !slices.Equal(f.Suspects(), tt.wantSuspects) {
				t.Errorf("Suspects() = %v, want %v", f.Suspects(), tt.wantSuspects)
			}
		})
	}
}

// Member 3 skips the write at revision 45, and gives that revision to a busy key.
func TestCompareByWrite_PutsSkippedWriteFirst(t *testing.T) {
	finding := func(majorityRevision int64) Finding {
		majority := Group{Members: ids{1, 2}, State: State{KV: &KV{ModRevision: majorityRevision}}}
		return Finding{WriteRevision: 45, Divergent: ids{3}, Groups: []Group{majority, {Members: ids{3}}}}
	}
	for name, busy := range map[string]Finding{"older": finding(41), "overwritten": finding(90)} {
		if got := CompareByWrite(finding(45), busy); got >= 0 {
			t.Errorf("compared with a key that is %s on the majority: got %d, want a negative number", name, got)
		}
	}
	assert.Negative(t, CompareByWrite(finding(90), finding(41)), "the minority's write comes last")
	assert.Negative(t, CompareByWrite(finding(90), Finding{WriteRevision: 45}), "a tie comes last")
	assert.EqualValues(t, 45, finding(90).Judge(ids{1, 2, 3}).WriteRevision, "Judge keeps a known revision")
}
