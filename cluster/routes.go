package cluster

import (
	"slices"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// RoutingDecision returns the latest decision on which endpoints receive clients, including the
// reasons for excluding the others. It never blocks. The caller must not modify the decision's maps
// and slices.
func (t *Tracker) RoutingDecision() routing.Decision { return *t.routes.latest() }

// ServedClusterID returns the ID of the pinned cluster, to which clients are routed. It returns
// zero if no cluster has been pinned yet.
func (t *Tracker) ServedClusterID() uint64 { return t.routes.latest().Pin.ClusterID }

// AvoidedMembers returns the members that clients avoid, as set by [Tracker.SetAvoidedMembers] or
// [Tracker.RestorePin].
func (t *Tracker) AvoidedMembers() (ids []quorum.MemberID) {
	t.routes.withRouter(func(r *routing.Router) { ids = slices.Clone(r.Pin.AvoidedIDs) })
	return ids
}

// RestorePin sets the pinned cluster from the state that an earlier run has saved. It must be
// called before [Tracker.Run].
func (t *Tracker) RestorePin(pin routing.ClusterPin) {
	pin = pin.ResetIfEndpointsReplaced(t.cfg.Endpoints)

	// Restore the avoided members through SetAvoidedMembers, which honors RouteToDivergentMembers
	// and publishes routes immediately. The proxy holds clients for only a second at startup, so
	// they could otherwise reach a divergent member while the first probe is still running.
	avoidedIDs := pin.AvoidedIDs
	pin.AvoidedIDs = nil
	t.routes.restorePin(pin)
	t.SetAvoidedMembers(avoidedIDs)
}

// SetAcceptClusterFlagValue sets the value of --accept-cluster, which takes effect after the next
// probe. See [routing.Router.AcceptClusterFlagValue].
func (t *Tracker) SetAcceptClusterFlagValue(configuredValue string) {
	t.routes.withRouter(func(r *routing.Router) { r.AcceptClusterFlagValue = configuredValue })
}

// SetIncidentOpen tells the router whether the members' data is known to differ. It takes effect by
// the next probe. See [routing.Router.IsIncidentOpen].
func (t *Tracker) SetIncidentOpen(isOpen bool) {
	t.routes.withRouter(func(r *routing.Router) { r.IsIncidentOpen = isOpen })
}

// SetAvoidedMembers replaces the list of members that have diverged from the majority, so that
// clients are drained from them. If the list has changed, the routes are updated immediately. The
// caller must not modify ids afterward.
//
// The call has no effect if [Config.RouteToDivergentMembers] is set.
func (t *Tracker) SetAvoidedMembers(ids []quorum.MemberID) {
	if t.cfg.RouteToDivergentMembers || slices.Equal(ids, t.AvoidedMembers()) {
		return
	}
	t.routes.withRouter(func(r *routing.Router) { r.Pin.AvoidedIDs = ids })
	t.routes.update()
}

// EndpointLiveness returns what the last probe of ep has shown, which is at most [Responding]. See
// also [Member.Liveness].
func (t *Tracker) EndpointLiveness(ep endpoint.Endpoint) Liveness {
	if p := t.probers.at(ep); p != nil {
		return p.state.Load().last.liveness()
	}
	return Silent
}

// AcceptingEndpoints returns the configured and discovered endpoints that responded to their last
// health check. An endpoint that is found to reject the TLS settings of relayed connections is
// omitted. Parallax's own credentials do not affect the result.
func (t *Tracker) AcceptingEndpoints() (endpoints []endpoint.Endpoint) {
	for _, p := range t.probers.all() {
		if p.state.Load().last.acceptsClients() {
			endpoints = append(endpoints, p.endpoint)
		}
	}
	return endpoints
}
