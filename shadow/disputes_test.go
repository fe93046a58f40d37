package shadow

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/trust"
)

// A tie over data makes the gates relay the disputed record, so m3 must get time to break the tie.
func TestTie_CountsTieBreakFromTie(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixtureWithRareProbes(t)
		f.incident.Record(divergence.Finding{Rule: divergence.RuleLease, Subject: "7", Groups: []divergence.Group{
			{Members: []quorum.MemberID{1, 2}, State: divergence.State{IsListed: true}},
			{Members: []quorum.MemberID{3}},
		}})
		time.Sleep(time.Minute)

		// The members are at revision 10, so their agreement does not end this finding.
		tie := divergence.Finding{Rule: divergence.RuleKey, Key: []byte("/a"), Revision: 11, Groups: []divergence.Group{
			{Members: []quorum.MemberID{1}, State: divergence.State{KV: &divergence.KV{ModRevision: 5}}},
			{Members: []quorum.MemberID{2}},
		}}
		f.incident.Record(tie)
		time.Sleep(trust.TieBreakTime - 1)
		assert.Equal(t, trust.PendingTie, f.incident.Snapshot().Verdict.Tie)

		f.incident.Record(tie) // finding the tie again must not prolong the wait
		time.Sleep(time.Nanosecond)
		assert.Equal(t, trust.TieOverData, f.incident.Snapshot().Verdict.Tie)
	})
}

func TestTie_DependsOnWhatDiffers(t *testing.T) {
	type ids = []quorum.MemberID
	type findings = []divergence.Finding
	split := func(rule divergence.Rule, groups ...ids) divergence.Finding {
		f := divergence.Finding{Rule: rule}
		for _, members := range groups {
			f.Groups = append(f.Groups, divergence.Group{Members: members})
		}
		return f
	}
	const key, revision, lease = divergence.RuleKey, divergence.RuleRevision, divergence.RuleLease
	allKeysDiffer := split(key, ids{1}, ids{2}, ids{3})
	for name, tc := range map[string]struct {
		findings findings
		isM3Down bool
		want     trust.Tie
	}{
		"a majority agrees":  {findings: findings{split(revision, ids{1, 2}, ids{3})}, want: trust.NoTie},
		"only leases differ": {findings: findings{split(lease, ids{1}, ids{2}, ids{3})}, want: trust.NoTie},
		"all voters differ":  {findings: findings{allKeysDiffer}, want: trust.TieOverData},
		"no voter can break the tie": {
			findings: findings{split(key, ids{1}, ids{2})}, isM3Down: true, want: trust.TieOverData,
		},
		"a divergent voter breaks no tie": {
			findings: findings{split(key, ids{1, 2}, ids{3}), split(key, ids{1, 3}, ids{2})},
			want:     trust.TieOverData,
		},
		"revisions take precedence": {
			findings: findings{allKeysDiffer, split(revision, ids{1}, ids{2})}, want: trust.TieOverRevisions,
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			f := newFixtureWithRareProbes(t)
			if tc.isM3Down {
				f.cluster.Members[2].Stop()
				time.Sleep(5 * time.Second)
			}
			for _, finding := range tc.findings {
				f.incident.Record(finding)
			}
			assert.Equal(t, tc.want, f.incident.Snapshot().Verdict.Tie, name)
		})
	}
}
