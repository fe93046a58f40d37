package routing

import (
	"testing"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// A storm of new clients can delay two probes of a healthy member.
func TestKeepsFailing_NeedsThirdProbeUnlessAllPeersAreSteady(t *testing.T) {
	for passed, want := range map[int]bool{1: false, probesToDrain: true} {
		configured := []EndpointStatus{
			{Endpoint: httpEndpoint("m1"), FailedProbes: 2},
			{Endpoint: httpEndpoint("m2"), PassedProbes: 100},
			{Endpoint: httpEndpoint("m3"), PassedProbes: passed},
		}
		if got := configured[0].keepsFailing(configured); got != want {
			t.Errorf("keepsFailing() = %v while a peer has passed %d probes, want %v", got, passed, want)
		}
	}
}

// The peers miss every third probe, because they have taken over the member's requests.
func TestRouter_MovesWatchesToBusyPeers(t *testing.T) {
	s := newHealthyScenario(t)
	s.serverAt("m3").isStalled = true
	for second := range 14 {
		s.serverAt("m1").isStalled, s.serverAt("m2").isStalled = second%3 == 0, second%3 == 0
		if s.tick().Actions[httpEndpoint("m3")] == endpoint.CloseWhenIdle {
			return
		}
	}
	t.Error("the stalled member still has its watches")
}
