package shadow

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// newFixtureWithSkippedWrites returns a fixture with an open incident. The third member has skipped
// the writes after revision 6, one of which changed the key "a", and no further writes arrive.
func newFixtureWithSkippedWrites(t *testing.T) *detectorFixture {
	f := newFixtureWithLaggingMember(t, 2)
	old := etcdtest.KeyValueAt("a", "blue", 3)
	f.cluster.Members[0].Update(etcdtest.ServeRecords(10, 0, old, recordWithKey("a")))
	f.cluster.Members[1].Update(etcdtest.ServeRecords(10, 0, old, recordWithKey("a")))
	f.cluster.Members[2].Update(etcdtest.ServeRecords(6, 0, old))
	f.waitForBatchSupport()
	f.waitFor("the voters", func() bool { return len(f.members.View().VoterIDs) == 3 })
	f.incident.Record(divergence.Finding{Rule: divergence.RuleRevision, Groups: []divergence.Group{
		{Members: []quorum.MemberID{1, 2}, State: divergence.State{Revision: 10}},
		{Members: []quorum.MemberID{3}, State: divergence.State{Revision: 6}},
	}})
	return f
}

func TestDetector_FindsReadKeyOnMemberThatStaysBehind(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixtureWithSkippedWrites(t)
		f.observe(f.getCall())
		time.Sleep(5 * time.Second)
		assert.Equal(t, []quorum.MemberID{3}, f.divergentKeys()["a"])
	})
}

// At another revision, the sampler may read a record that no member is known to survive.
func TestDetector_ReadsNoOtherRevisionUnlessVoterCanBeSpared(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixtureWithSkippedWrites(t)
		f.cluster.Members[1].Stop()
		time.Sleep(5 * time.Second)
		f.observe(f.putCall())
		time.Sleep(5 * time.Second)
		assert.Equal(t, 2, f.numReads(2), "reads of the member that is behind")
		assert.InDelta(t, 1, f.numDropped("unsafe"), 0)
	})
}
