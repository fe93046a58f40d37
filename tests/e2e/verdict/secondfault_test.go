package verdict

import (
	"fmt"
	"testing"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestSecondFault_SoundMembersServe makes m2 skip a write after m1 was drained for a corrupt value. With three
// voters, m1 cannot convict m2, but still makes the same changes as m3.
func TestSecondFault_SoundMembersServe(t *testing.T) {
	t.Parallel()
	for _, size := range []int{3, 5} {
		t.Run(fmt.Sprint(size, " voters"), func(t *testing.T) {
			t.Parallel()
			s := startSite(t, cluster.Options{Size: size})
			m1, m2 := s.Members[0], s.Members[1]
			p := s.startProxy(parallax.Options{})
			p.convict(corruptValue, m1)
			p.assertServed()

			stopTraffic := p.startTraffic()
			key := s.inflict(skippedWrite, m2)
			p.awaitSuspect(m2)
			stopTraffic()
			s.expect(key)
			p.assertServed()

			p.restart()
			p.awaitSuspect(m2)
			p.assertServed()
			if size == 5 {
				p.awaitDrained(m1, m2)
			}
			s.assertRightData(s.Members[2:]...)
		})
	}
}

// awaitSuspect waits until m is divergent or part of a tie.
func (p *proxy) awaitSuspect(m *cluster.Member) {
	p.s.Helper()
	p.await("that "+m.Name+" differs", func(r *report.Report) bool {
		member := r.Member(m.HexID())
		return member != nil && (member.Status == report.MemberDivergent || member.Status == report.MemberConflicting)
	})
}
