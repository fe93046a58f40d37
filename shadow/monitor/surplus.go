package monitor

import (
	"slices"
	"sync"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// surplusKeys remembers which voters had more keys than another voter when they were last counted. A voter
// that misses a count keeps its entry. The zero value is empty. It is safe for concurrent use.
type surplusKeys struct {
	hasSurplus sync.Map // from quorum.MemberID to bool
}

// record notes the result of a count.
func (s *surplusKeys) record(groups []divergence.Group) {
	if len(groups) == 1 && len(groups[0].Members) == 1 {
		return // a single response has been compared with nothing
	}
	for _, g := range groups {
		hasFewer := func(other divergence.Group) bool { return other.KeyCount < g.KeyCount }
		for _, id := range g.Members {
			s.hasSurplus.Store(id, slices.ContainsFunc(groups, hasFewer))
		}
	}
}

func (s *surplusKeys) has(id quorum.MemberID) bool {
	hasSurplus, _ := s.hasSurplus.Load(id)
	return hasSurplus == true
}

// HasFewerKeys reports whether another member of the cluster was found to have more keys than the member id.
// Unlike a restart check, it ignores which of them is in the majority.
func (m *Monitor) HasFewerKeys(id quorum.MemberID) bool {
	surplus := &m.counter.surplus
	return !surplus.has(id) && slices.ContainsFunc(m.cfg.Members.View().MemberIDs, surplus.has)
}
