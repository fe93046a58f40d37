package shadow

import (
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
)

// Both checkers must forget a removed member, but not the remaining ones. An
// exhausted rate limit shows whether a checker still has state for a member.
func TestDetector_DiscardsRateLimitersOfRemovedMember(t *testing.T) {
	f := newDetectorFixture(t)
	f.setRecordOnAll(defaultRecord())
	members := f.members.View().Members
	remaining, removed := members[0], members[2]
	isRateLimited := func(c *kvcheck.Checker, m *cluster.Member) bool {
		r := kvcheck.Range{Key: []byte("a"), Revision: 7}
		return c.ReadPage(t.Context(), m, r, kvcheck.Options{}).Status == kvcheck.RateLimited
	}
	checkers := []*kvcheck.Checker{f.sampled.checker, f.scrubConfig.Checker}
	for _, c := range checkers {
		c.SetRateLimit(kvcheck.RateLimit{ReadsPerSecond: 1e-6, BytesPerSecond: 1e9})
		f.waitFor("the rate limits to be exhausted", func() bool {
			return isRateLimited(c, remaining) && isRateLimited(c, removed)
		})
	}

	f.cluster.Members[2].Update(func(m *membertest.Member) { m.Removed = true })
	for _, c := range checkers {
		f.waitFor("the removed member's limiter to be discarded", func() bool { return !isRateLimited(c, removed) })
		if !isRateLimited(c, remaining) {
			t.Error("the rate limiter of a remaining member was discarded")
		}
	}
}

// A hookedRedactor calls onKey whenever its Key method is called.
type hookedRedactor struct {
	Redactor
	onKey func()
}

func (r hookedRedactor) Key(key string, createRevision int64) string {
	r.onKey()
	return r.Redactor.Key(key, createRevision)
}

// Routing decisions must stay available and up to date while the incident
// tracker is blocked, so that a fault in the checks cannot delay clients (the
// fault isolation guarantee in docs/design/guarantees.md).
func TestDetector_BlockedIncidentTrackerDoesNotBlockRouting(t *testing.T) {
	blocked := make(chan struct{})
	unblock := make(chan struct{})
	blockOnce := sync.OnceFunc(func() {
		close(blocked)
		<-unblock
	})
	var shouldBlock atomic.Bool
	redactor := hookedRedactor{Redactor: redact.New(nil, false), onKey: func() {
		if shouldBlock.Load() {
			blockOnce()
		}
	}}
	f := startDetectorWithRedactor(t, membertest.Start(t, 3, 10), redactor)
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
		event, _ := f.incident.NextEvent(time.Now())
		return event != nil
	})
	f.waitFor("the member to be excluded from routing", isExcludedAsDivergent)

	shouldBlock.Store(true)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer close(unblock)
	wg.Go(func() { f.incident.Status(time.Now()) })
	<-blocked // The goroutine now holds the incident tracker's lock.

	if !isExcludedAsDivergent() {
		t.Error("the divergent member is no longer excluded from routing")
	}
	divergent.Stop()
	f.waitFor("routing to notice that the member is down", func() bool { return !isExcludedAsDivergent() })
}
