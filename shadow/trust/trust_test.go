package trust_test

// This file tests the rules that the clusters of the model never exercise.

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/trust"
)

var three = ids{1, 2, 3}

// finding returns a finding in which the groups have the revisions, or the mod revisions and versions, 9, 8 and so on.
func finding(rule divergence.Rule, groups ...ids) divergence.Finding {
	f := divergence.Finding{Rule: rule}
	for i, members := range groups {
		state := divergence.State{Revision: int64(9 - i)}
		if rule == divergence.RuleKey {
			f.Tag, f.Fields = "tag", divergence.FieldModRevision|divergence.FieldVersion
			state.KV = &divergence.KV{ModRevision: state.Revision, Version: state.Revision}
		}
		f.Groups = append(f.Groups, divergence.Group{Members: members, State: state})
	}
	return f
}

// judge applies findings to an empty record of three voters.
func judge(findings ...divergence.Finding) (r trust.Record) {
	for _, f := range findings {
		r, _ = trust.Judge(r, three, f)
	}
	return r
}

func TestJudge_ConvictsNobodyForLease(t *testing.T) {
	r := judge(finding(divergence.RuleLease, ids{2, 3}, ids{1}))
	v := trust.Decide(trust.Input{Record: r, Voters: three})
	require.Equal(t, trust.Divergent, v.Standings[1])
}

func TestJudge_NotesThatDamageMayBeShared(t *testing.T) {
	first, second := finding(divergence.RuleKey, ids{2, 3}, ids{1}), finding(divergence.RuleRevision, ids{1, 3}, ids{2})
	require.False(t, judge(first).MayShareDamage)
	require.True(t, judge(first, second).MayShareDamage, "most voters have been in a minority")

	first.Remembered = ids{1}
	require.True(t, judge(first).MayShareDamage, "the majority fails a checksum")
}

func TestJudge_TakesNoCopyOnTheOtherSide(t *testing.T) {
	behind := finding(divergence.RuleRevision, ids{2, 3}, ids{1})
	ahead := finding(divergence.RuleRevision, ids{1, 3}, ids{2})
	require.Equal(t, ids{1}, judge(behind, ahead).Avoided)
}

func TestJudge_KeepsOnlyLatestSideOfMember(t *testing.T) {
	behind := finding(divergence.RuleRevision, ids{2, 3}, ids{1})
	ahead := finding(divergence.RuleRevision, ids{1}, ids{2, 3})
	require.Equal(t, ids{1}, judge(behind, ahead, finding(divergence.RuleRevision, ids{2}, ids{1, 3})).Avoided)
}

func TestJudge_TakesNoCopyForLackingNewerRecord(t *testing.T) {
	lost, deleted := finding(divergence.RuleKey, ids{2, 3}, ids{1}), finding(divergence.RuleKey, ids{2}, ids{1, 3})
	lost.Groups[1].State, deleted.Groups[1].State = divergence.State{}, divergence.State{}
	deleted.Groups[0].KV.ModRevision++
	require.Equal(t, ids{1}, judge(lost, deleted).Avoided)
}

func TestJudge_MarksNoKeyThatDiffersOnlyInRevisions(t *testing.T) {
	f := finding(divergence.RuleKey, ids{2, 3}, ids{1})
	f.Fields = divergence.FieldModRevision
	require.Empty(t, judge(f).Marks)
}

func TestJudge_MarksNothingWithoutMajority(t *testing.T) {
	r := trust.Record{Avoided: ids{1}}
	r, f := trust.Judge(r, three, finding(divergence.RuleKey, ids{2}, ids{1}))
	require.Equal(t, ids{1}, f.Divergent)
	require.Empty(t, r.Marks, "m2 may be the member that is wrong about this key")
}

func TestJudge_TiesIfBothSidesAreMarked(t *testing.T) {
	five := ids{1, 2, 3, 4, 5}
	r, _ := trust.Judge(trust.Record{}, five, finding(divergence.RuleRevision, ids{1}, ids{3, 4, 5}, ids{2}))
	_, f := trust.Judge(r, five, finding(divergence.RuleRevision, ids{1, 3}, ids{2, 4}))
	require.Empty(t, f.Divergent)
}

func TestJudge_IgnoresChecksumThatOnlyConvictedMemberPasses(t *testing.T) {
	f := finding(divergence.RuleKey, ids{2, 3}, ids{1})
	f.Remembered = ids{1}
	_, f = trust.Judge(trust.Record{Avoided: ids{1}}, three, f)
	require.Equal(t, ids{1}, f.Divergent)
}

func TestJudge_TakesNoCopyByInexactRevisions(t *testing.T) {
	behind := finding(divergence.RuleRevision, ids{2, 3}, ids{1})
	inexact := finding(divergence.RuleRevision, ids{2}, ids{1, 3})
	inexact.Groups[0].State = divergence.State{Side: divergence.Ahead}
	inexact.Groups[1].State = divergence.State{Side: divergence.Behind}
	require.Equal(t, ids{1}, judge(behind, inexact).Avoided)
}

func TestJudge_LearnerOpposesOnlyMinority(t *testing.T) {
	const learner = 4
	r := trust.Record{Avoided: ids{1}}
	_, f := trust.Judge(r, three, finding(divergence.RuleKey, ids{1, 2}, ids{learner}))
	require.Equal(t, ids{learner}, f.Divergent)
	_, f = trust.Judge(r, three, finding(divergence.RuleKey, ids{2}, ids{learner}))
	require.Empty(t, f.Divergent)
}

func TestRevisionSuspects_OmitsRemovedMembers(t *testing.T) {
	r := judge(finding(divergence.RuleRevision, ids{2, 3}, ids{1}), finding(divergence.RuleRevision, ids{2}, ids{1, 3}))
	require.Equal(t, three, r.RevisionSuspects())
	require.Equal(t, ids{2, 3}, r.Restricted(ids{2, 3}).RevisionSuspects())
}

func TestDecide_NamesNoSurvivorsWithoutCopies(t *testing.T) {
	r := judge(finding(divergence.RuleKey, ids{2, 3}, ids{1}))
	require.Empty(t, trust.Decide(trust.Input{Record: r, Voters: ids{1, 2}}).Survivors)
}

func TestJudge_ConvictsCopyThatLacksSameRecord(t *testing.T) {
	lost, copied := finding(divergence.RuleKey, ids{2, 3}, ids{1}), finding(divergence.RuleKey, ids{2}, ids{1, 3})
	lost.Groups[1].State, copied.Groups[1].State = divergence.State{}, divergence.State{}
	require.Equal(t, ids{1, 3}, judge(lost, copied).Avoided)
}

func TestJudge_ConvictedMemberDisprovesNobody(t *testing.T) {
	five := ids{1, 2, 3, 4, 5}
	r, _ := trust.Judge(trust.Record{Avoided: ids{1}}, five, finding(divergence.RuleRevision, ids{3, 4, 5}, ids{2}))
	r, _ = trust.Judge(r, five, finding(divergence.RuleRevision, ids{1}, ids{2, 3}))
	require.Equal(t, ids{1, 2}, r.Avoided)
}

func TestReplaces_MajorityEndsTieWithStoppedMember(t *testing.T) {
	five, tie := ids{1, 2, 3, 4, 5}, finding(divergence.RuleLease, ids{1, 2}, ids{3})
	_, verdict := trust.Judge(trust.Record{}, five, finding(divergence.RuleLease, ids{1, 4, 5}, ids{3}))
	require.True(t, trust.Replaces(&verdict, &tie, five))
}

func TestJudge_BlamesNobodyWhileVotersAreUnknown(t *testing.T) {
	_, f := trust.Judge(trust.Record{Avoided: ids{1}}, nil, finding(divergence.RuleKey, ids{2}, ids{1}))
	require.Empty(t, f.Divergent)
}

func TestJudge_BoundsMarks(t *testing.T) {
	var findings []divergence.Finding
	for i := range 1000 {
		findings = append(findings, finding(divergence.RuleKey, ids{2, 3}, ids{1}))
		findings[i].Tag = fmt.Sprint(i)
	}
	require.Less(t, len(judge(findings...).Marks), len(findings))
	require.Len(t, judge(findings[0], findings[0]).Marks, 1)
}

func TestCleared_DropsOnlyWhatConcernsSubject(t *testing.T) {
	key, revision := finding(divergence.RuleKey, ids{2, 3}, ids{1}), finding(divergence.RuleRevision, ids{2, 3}, ids{1})
	key.Kind = divergence.ChangedKey
	require.Equal(t, judge(revision), judge(key, revision).Cleared(&key))
	require.Equal(t, judge(key), judge(key, revision).Cleared(&revision))
}

func TestClears(t *testing.T) {
	r := trust.Record{Avoided: ids{1, 2}, Disproved: ids{2}}
	require.True(t, r.Clears(three, three, ids{1, 2}))
	require.False(t, r.Clears(three, ids{3, 4}, nil), "the survivor and a learner are no majority")
	require.False(t, trust.Record{}.Clears(ids{1}, ids{1}, nil), "a sole voter is compared with nobody")
}

func TestRestricted_DropsRemovedMembers(t *testing.T) {
	r := judge(finding(divergence.RuleRevision, ids{2, 3}, ids{1})).Restricted(ids{2, 3, 4})
	require.Empty(t, trust.Decide(trust.Input{Record: r, Voters: ids{2, 3, 4}}).Standings)
}

func TestReplaces_KeepsVerdictUnlessMembersWithVoteDiffer(t *testing.T) {
	_, verdict := trust.Judge(trust.Record{}, three, finding(divergence.RuleLease, ids{1, 2}, ids{3}))
	require.False(t, trust.Replaces(new(finding(divergence.RuleLease, ids{1}, ids{3})), &verdict, three))
	require.True(t, trust.Replaces(new(finding(divergence.RuleLease, ids{1}, ids{2})), &verdict, three))
}

func TestJoin(t *testing.T) {
	for _, tt := range []struct {
		name     string
		agreeing ids
		want     bool
	}{
		{"a new member agrees with one side", ids{2, 3, 4}, true},
		{"no member is new", ids{2, 3}, false},
		{"a member of that side is missing", ids{2, 4}, false},
		{"both sides agree", ids{1, 2, 3, 4}, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			_, ok := trust.Join(finding(divergence.RuleRevision, ids{1}, ids{2, 3}), tt.agreeing)
			require.Equal(t, tt.want, ok)
		})
	}
}

func TestDecide_KindOfTie(t *testing.T) {
	for _, tt := range []struct {
		name        string
		rule        divergence.Rule
		up, avoided ids
		age         time.Duration
		want        trust.Tie
	}{
		{"a slow voter may break it", divergence.RuleKey, three, nil, 0, trust.PendingTie},
		{"the slow voter has had its time", divergence.RuleKey, three, nil, trust.TieBreakTime, trust.TieOverData},
		{"the third voter is down", divergence.RuleKey, ids{1, 2}, nil, 0, trust.TieOverData},
		{"the third voter is convicted", divergence.RuleKey, three, ids{3}, 0, trust.TieOverData},
		{"revisions differ", divergence.RuleRevision, three, nil, 0, trust.TieOverRevisions},
		{"leases differ", divergence.RuleLease, three, nil, 0, trust.NoTie},
	} {
		t.Run(tt.name, func(t *testing.T) {
			f := finding(tt.rule, ids{1}, ids{2})
			v := trust.Decide(trust.Input{
				Record: trust.Record{Avoided: tt.avoided}, Voters: three, UpVoters: tt.up,
				Findings: []*divergence.Finding{&f}, Now: f.TiedAt.Add(tt.age),
			})
			require.Equal(t, tt.want, v.Tie)
		})
	}
}

func TestDecide_LiftsContestedConvictions(t *testing.T) {
	for name, r := range map[string]trust.Record{
		"most voters were outvoted under the previous release": {Divergent: ids{1, 2}, Avoided: ids{1, 2}},
		"no voter with a vote is left":                         {Divergent: three, Avoided: three, Disproved: three},
	} {
		t.Run(name, func(t *testing.T) {
			r, f := trust.Judge(r, three, finding(divergence.RuleKey, ids{1, 3}, ids{2}))
			v := trust.Decide(trust.Input{Record: r, Voters: three, Findings: []*divergence.Finding{&f}})
			require.Equal(t, three, v.Members(trust.Tied))
			require.Equal(t, trust.TieOverData, v.Tie)
		})
	}
}
