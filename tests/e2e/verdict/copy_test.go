package verdict

import (
	"context"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/tests/e2e/operator"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// startCopiedDamage drains m1, which then sends a raft snapshot to m3 while clients read and write. m2 is left
// as the only member with the right data.
func startCopiedDamage(t *testing.T, d damage) (*site, *proxy) {
	t.Helper()
	s := startSite(t, cluster.Options{})
	m1, m3 := s.Members[0], s.Members[2]
	p := s.startProxy(parallax.Options{})
	p.convict(d, m1)

	s.stop(m3)
	stopTraffic := p.startTraffic()
	s.sendSnapshot(m1, m3)
	p.awaitDrained(m1, m3)
	stopTraffic()
	return s, p
}

func TestCopy_StepsKeepSurvivorsData(t *testing.T) {
	t.Parallel()
	forEachDamage(t, func(t *testing.T, d damage) {
		s, p := startCopiedDamage(t, d)
		m1, m2, m3 := s.Members[0], s.Members[1], s.Members[2]
		assertVerdict := func() {
			p.awaitDrained(m1, m3)
			if d == corruptValue {
				p.assertServed()
			} else {
				p.assertNotServed() // another proxy may be serving m1 and m3
			}
		}
		assertVerdict()
		p.restart()
		p.awaitDifference()
		assertVerdict()

		r := p.status()
		assert.Contains(t, s.StepWith(r, report.ActionStopClients).Text, "Do not repair or remove m2")
		s.Command(m2, s.StepWith(r, report.ActionSave).Command).Expect(1)
		s.Follow(m2, s.StepWith(r, report.ActionCheck).Command)
		s.assertRecovered()
		p.assertServed()
	})
}

// TestCopy_InstancesAcknowledgeOneHistory adds an instance that has no state, and so takes the copies for the
// majority. In the end, the operator discards the old instance's verdict.
func TestCopy_InstancesAcknowledgeOneHistory(t *testing.T) {
	t.Parallel()
	forEachDamage(t, func(t *testing.T, d damage) {
		s, old := startCopiedDamage(t, d)
		m1, m2, m3 := s.Members[0], s.Members[1], s.Members[2]
		fresh := s.launchProxy(parallax.Options{})

		// The first writes reach the new instance before it has compared the members.
		var acknowledged sync.Map // from key to *proxy
		writeThroughBoth := func() {
			var wg sync.WaitGroup
			for _, p := range []*proxy{old, fresh} {
				wg.Go(func() {
					p.onEachClient(patience, func(ctx context.Context, client *clientv3.Client) error {
						key, err := p.write(ctx, client)
						if err == nil {
							acknowledged.Store(key, p)
						}
						return err
					})
				})
			}
			wg.Wait()
		}
		writeThroughBoth()
		fresh.awaitDrained(m2)
		old.awaitDrained(m1, m3)
		for _, leader := range []*cluster.Member{m2, m1} {
			s.MakeLeader(leader)
			writeThroughBoth()
		}

		// A corrupt value does not split the history, so both instances may serve.
		history := []*cluster.Member{m1, m3}
		if d == corruptValue {
			history = s.Members
		}
		written, counts := map[string]string{}, map[*proxy]int{}
		for key, p := range acknowledged.Range {
			written[key.(string)] = operator.CorrectValue
			counts[p.(*proxy)]++
		}
		t.Logf("the old instance has acknowledged %d writes, and the new instance %d", counts[old], counts[fresh])
		assert.Positive(t, counts[fresh], "writes through the new instance")
		assert.Equal(t, d == corruptValue, counts[old] > 0, "whether the old instance has acknowledged writes")
		for _, m := range history {
			assert.Empty(t, wrongKeys(s.ReadAll(m), written), "acknowledged writes that %s lacks", m.Name)
		}

		discard := old.step("discard this verdict")
		require.NoError(t, old.Close())
		s.Command(m2, discard.Command).Expect(0)
		old.start()
		old.awaitDrained(m2)
		s.want = s.ReadAll(m1)
		old.assertServed()
	})
}
