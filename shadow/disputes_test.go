package shadow

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/majority"
)

// A tie over data makes the gates relay the disputed record, so m3 must get time to break the tie.
func TestCurrentTie_CountsTieBreakFromTie(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newDetectorFixture(t)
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
		time.Sleep(tieBreakTime - 1)
		assert.Equal(t, majority.NoTie, f.currentTie())

		f.incident.Record(tie) // finding the tie again must not prolong the wait
		time.Sleep(time.Nanosecond)
		assert.Equal(t, majority.TieOverData, f.currentTie())
	})
}
