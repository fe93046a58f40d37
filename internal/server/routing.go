package server

import (
	"log/slog"
	"slices"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/status"
)

// A routingLogger logs the changes between routing decisions. It is not safe for
// concurrent use.
type routingLogger struct {
	log *slog.Logger
	// isProxy is false in observer mode. No clients are routed then, so only the
	// decisions about which cluster to follow are logged.
	isProxy bool

	lastSuggestedEndpointsFlag []endpoint.Endpoint
	// hadNoUsableEndpoint is true if no configured endpoint could receive clients
	// when lastSuggestedEndpointsFlag was logged.
	hadNoUsableEndpoint bool
}

// logDecision logs the changes that a routing decision makes: a switch to
// another cluster, endpoints that leave or rejoin the rotation, and new
// suggestions for --endpoints.
func (l *routingLogger) logDecision(decision routing.Decision) {
	if change := decision.ClusterSwitch; change != nil {
		l.log.Warn("switched to another cluster", "reason", change.Reason, "endpoints", change.NewClusterEndpoints,
			"cluster_id", cluster.FormatID(change.To.ID), "revision", change.To.Revision,
			"previous_cluster_id", cluster.FormatID(change.From.ID), "previous_revision", change.From.Revision,
			"detail", status.DescribeClusterSwitch(*change))
	}

	for _, exclusion := range decision.NewDrains {
		fields := []any{
			"endpoint", exclusion.Endpoint, "reason", exclusion.Reason.String(),
			"detail", status.ExcludedEndpointNotice(exclusion, decision.ServedCluster).Message,
		}
		switch {
		case exclusion.ClusterSwitchRefusal.Reason == routing.RefusalPrevious:
			l.log.Warn("the previous cluster has reappeared", fields...)
		case !l.isProxy && exclusion.Reason != routing.ReasonForeignCluster:
		case slices.Contains(decision.Excluded, exclusion.Endpoint):
			l.log.Warn("refusing to use endpoint", fields...)
		default:
			l.log.Warn("draining endpoint", fields...)
		}
	}
	if !l.isProxy {
		return
	}

	for _, ep := range decision.BackInRotation {
		l.log.Info("endpoint is back in rotation", "endpoint", ep)
	}

	suggestion, hasNoEndpoint := decision.SuggestedEndpointsFlag, status.IsEndpointsFlagOutdated(decision)
	if suggestion == nil ||
		slices.Equal(suggestion, l.lastSuggestedEndpointsFlag) && hasNoEndpoint == l.hadNoUsableEndpoint {
		return
	}
	l.lastSuggestedEndpointsFlag, l.hadNoUsableEndpoint = suggestion, hasNoEndpoint
	if hasNoEndpoint {
		l.log.Warn("no configured endpoint can receive clients", "hint", status.SuggestEndpointsFlag(decision))
	} else {
		l.log.Warn("some voting members are not in --endpoints", "hint", status.SuggestEndpointsFlag(decision))
	}
}

// routingNotices returns the warnings that explain the current routing decision.
func (s *server) routingNotices() []report.Notice {
	return status.RoutingNotices(s.members.RoutingDecision(), s.proxy != nil)
}
