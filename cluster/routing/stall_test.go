package routing

import "testing"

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
