package shadow

import (
	"reflect"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/etcdtest"
	"github.com/etcd-parallax/parallax/shadow/compare"
)

// Both checkers must forget a removed member, but not the remaining ones. An
// exhausted rate limit shows whether a checker still has state for a member.
func TestDetector_DiscardsRateLimitersOfRemovedMember(t *testing.T) {
	f := newDetectorFixture(t)
	f.setRecordOnAll(defaultRecord())
	members := f.members.View().Members
	remaining, removed := members[0], members[2]
	isRateLimited := func(c *compare.Checker, m *cluster.Member) bool {
		r := compare.Range{Key: []byte("a"), Revision: 7}
		return c.ReadPage(t.Context(), m, r, compare.Options{SampledAt: time.Now()}).Status == compare.RateLimited
	}
	checkers := []*compare.Checker{f.sampleChecker, f.scanChecker}
	for _, c := range checkers {
		c.SetRateLimit(compare.RateLimit{ReadsPerSecond: 1e-6, BytesPerSecond: 1e9})
		f.waitFor("the rate limits to be exhausted", func() bool {
			return isRateLimited(c, remaining) && isRateLimited(c, removed)
		})
	}

	f.cluster.Members[2].Update(func(m *etcdtest.Member) { m.Removed = true })
	for _, c := range checkers {
		f.waitFor("the removed member's limiter to be discarded", func() bool { return !isRateLimited(c, removed) })
		if !isRateLimited(c, remaining) {
			t.Error("the rate limiter of a remaining member was discarded")
		}
	}
}

// Routing decisions must stay available and up to date while the incident
// tracker is blocked, so that a fault in the checks cannot delay clients (the
// fault isolation guarantee in docs/design/guarantees.md).
func TestDetector_BlockedIncidentTrackerDoesNotBlockRouting(t *testing.T) {
	f := startDetector(t, etcdtest.Start(t, 3, 10))
	f.waitForMemberCount(3)
	f.dropKeysOnThirdMember()
	divergent := f.cluster.Members[2]
	isExcludedAsDivergent := func() bool {
		return slices.ContainsFunc(f.members.RoutingDecision().Exclusions, func(e routing.Exclusion) bool {
			return e.Endpoint == divergent.Endpoint() && e.Reason == routing.ReasonDivergent
		})
	}
	f.waitFor("an incident", func() bool {
		// Repeat the call, because a check can time out on a busy machine.
		f.Sampler().Observe(f.putCall())
		return f.hasDivergence()
	})
	f.waitFor("the member to be excluded from routing", isExcludedAsDivergent)

	mu := reflect.ValueOf(f.incident).Elem().FieldByName("mu").Addr()
	lock := reflect.NewAt(mu.Type().Elem(), mu.UnsafePointer()).Interface().(sync.Locker)
	lock.Lock()
	defer lock.Unlock()

	if !isExcludedAsDivergent() {
		t.Error("the divergent member is no longer excluded from routing")
	}
	divergent.Stop()
	f.waitFor("routing to notice that the member is down", func() bool {
		return slices.ContainsFunc(f.members.RoutingDecision().Exclusions, func(e routing.Exclusion) bool {
			return e.Endpoint == divergent.Endpoint() && e.Status.SilentProbes > 0
		})
	})
}
