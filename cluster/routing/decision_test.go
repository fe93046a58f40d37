package routing

import (
	"testing"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

func TestRouter_ChoosesActionForFirstMember(t *testing.T) {
	for name, tt := range map[string]struct {
		observed string
		seconds  int
		want     endpoint.Action
	}{
		"learner":                    {"m1 learner", 0, endpoint.CloseWhenIdle},
		"learner of a wiped member":  {"m1 A1/2 learner", 0, endpoint.Close},
		"load balancer at a learner": {"m1 balancer learner", 5, endpoint.Keep},
		"removed for two seconds":    {"m1 A4/123", 2, endpoint.Keep},
		"removed for three seconds":  {"m1 A4/123", 3, endpoint.CloseWhenIdle},
		"silent for two probes":      {"m1 unreachable", 1, endpoint.Keep},
		"silent for three probes":    {"m1 unreachable", 2, endpoint.Close},
		"no leader for three probes": {"m1 leaderless", 2, endpoint.CloseWhenIdle},
		"stalled for nine seconds":   {"m1 slow", 9, endpoint.Redirect},
		"stalled for ten seconds":    {"m1 slow", 10, endpoint.CloseWhenIdle},
		"peer rejects only probes":   {"m1 slow; m2 rejects-status; m3 slow", 5, endpoint.Redirect},
		"peer rejects clients too":   {"m1 slow; m2 rejects-handshake; m3 slow", 5, endpoint.Keep},
		"peer is unidentified":       {"m1 slow; m2 unidentified; m3 slow", 5, endpoint.Keep},
		"local peer":                 {"m2 local", 60, endpoint.Return},
		"local peer is unchecked":    {"m2 local unchecked", 60, endpoint.Keep},
		"local peer is a learner":    {"m2 local learner", 60, endpoint.Keep},
		"load balancer, local peer":  {"m1 balancer; m2 local", 60, endpoint.Keep},
	} {
		s := newHealthyScenario(t)
		s.now = s.now.Add(3 * time.Second) // all members become steady
		decision := s.observe(t, tt.observed)
		for range tt.seconds {
			decision = s.tick()
		}
		assert.Equal(t, tt.want, decision.Actions[httpEndpoint("m1")], name)
	}
}

func TestDecision_IsDrainedOnlyIfNoConnectionCanReachMember(t *testing.T) {
	for observed, want := range map[string]bool{
		"m1 slow":                  true,
		"m1 stalled; m2 stalled":   true,
		"m1 balancer":              true,
		"m1 balancer; m2 balancer": false,
		"m1 slow; m2 slow":         true,
	} {
		s := newHealthyScenario(t)
		s.avoidedIDs = []quorum.MemberID{3}
		decision := s.observe(t, observed)
		assert.Equal(t, want, decision.IsDrained(3), observed)
		assert.False(t, decision.IsDrained(2), observed)
	}
}

func TestDecision_WarnsAboutConfiguration(t *testing.T) {
	type warnings struct{ isBlind, lacksFailover, reliesOnLoadBalancer bool }
	for observed, want := range map[string]warnings{
		"m1 rejects-status":                     {},
		"m1 slow; m2 slow; m3 slow":             {},
		"m1 rejects-status; m2 slow; m3 B3/3":   {isBlind: true},
		"m2 A1/123; m3 A3/3":                    {lacksFailover: true},
		"m2 A1/123; m3 A4/123 learner":          {lacksFailover: true},
		"m2 A1/123; m3 unidentified":            {},
		"m2 A1/123; m3 A1/123 balancer":         {},
		"m1 balancer; m2 balancer; m3 balancer": {reliesOnLoadBalancer: true},
	} {
		s := newHealthyScenario(t)
		s.FailoverToDiscovered = true
		d := s.observe(t, observed)
		assert.False(t, d.LacksFailover || d.ReliesOnLoadBalancer, "%s: discovery needs a few probes", observed)

		s.tick()
		d = s.tick()
		assert.Equal(t, want, warnings{d.IsBlind, d.LacksFailover, d.ReliesOnLoadBalancer}, observed)
	}
}
