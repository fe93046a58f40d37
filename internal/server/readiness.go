package server

import (
	"errors"
	"slices"

	"github.com/etcd-parallax/parallax/internal/server/admin"
	"github.com/etcd-parallax/parallax/internal/server/status"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// readinessChecks returns the checks behind /readyz. A divergence does not affect
// readiness, because taking Parallax out of service would not repair it.
func (s *server) readinessChecks() []admin.ReadinessCheck {
	return []admin.ReadinessCheck{
		{Name: "listening", Ready: s.checkNotShuttingDown},
		{Name: "member-reachable", Ready: s.checkMemberReachable},
	}
}

// checkNotShuttingDown is a readiness check that fails once shutdown has begun.
func (s *server) checkNotShuttingDown() error {
	if s.inShutdown.Load() {
		return errors.New("this Parallax instance is shutting down")
	}
	return nil
}

// checkMemberReachable is a readiness check that passes if at least one member responded to its
// latest probe. Rejecting the TLS handshake does not count as a response. In proxy mode, the member
// must also be at an endpoint that can receive clients.
func (s *server) checkMemberReachable() error {
	accepting := s.members.AcceptingEndpoints()
	if len(accepting) == 0 {
		return errors.New("no etcd endpoint is usable")
	}

	isAccepting := func(ep endpoint.Endpoint) bool { return slices.Contains(accepting, ep) }
	decision := s.members.RoutingDecision()
	if s.proxy != nil && !slices.ContainsFunc(slices.Concat(decision.Priority...), isAccepting) {
		return errors.New(status.DescribeNoUsableEndpoint(decision))
	}
	return nil
}
