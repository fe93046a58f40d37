package cluster

import (
	"context"
	"crypto/tls"
	"errors"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
)

// A healthResult is the outcome of a gRPC health check.
type healthResult uint8

const (
	// healthNoResponse means that the endpoint is down, hung or cut off.
	healthNoResponse healthResult = iota
	// healthServing means that the endpoint is a voter that has a leader.
	healthServing
	// healthNotServing means that the endpoint asks clients to stay away. etcd
	// does so during a defragmentation if StopGRPCServiceOnDefrag is enabled.
	healthNotServing
	// healthNoLeader means that the endpoint is a voter without a leader.
	healthNoLeader
	// healthLearner means that the endpoint is a learner.
	healthLearner
	// healthUnsupported means that the endpoint returned some other error, for
	// example because it has no health service. That shows only that it is alive.
	healthUnsupported
	// healthTLSRejected means that a server is listening, but one side did not
	// accept the other's certificate.
	healthTLSRejected
)

// checkHealth determines whether the endpoint is alive and can serve clients.
// The result does not depend on Parallax's own credentials, because etcd serves
// the health check without authentication.
//
// The check normally uses the same connection as all other requests. If that
// connection cannot be established, the cause may be Parallax's own client
// certificate. The check then opens a temporary connection with the certificate
// that relayed connections use.
func (t *Tracker) checkHealth(ctx context.Context, c *endpointConn) healthResult {
	if c.tlsConfig == nil || c.connectErr.Load() == nil {
		return c.sendHealthCheck(ctx)
	}

	temp, err := t.conns.newEndpointConn(c.endpoint, t.cfg.DialTimeout, c.auth)
	if err != nil {
		return healthNoResponse
	}
	defer temp.close()
	temp.loopToken = c.loopToken
	if configFor := t.cfg.RelayTLSConfigFor; configFor != nil {
		temp.tlsConfig = func() *tls.Config { return configFor(c.endpoint.Host(), "h2", string(c.loopToken)) }
	}
	result := temp.sendHealthCheck(ctx)
	if result == healthNoResponse && temp.hasCertificateError() {
		return healthTLSRejected
	}
	return result
}

// sendHealthCheck calls grpc.health.v1.Health/Check. The request passes through
// etcd's own interceptor, which rejects it on a learner and, because of the
// metadata, on a member without a leader.
func (c *endpointConn) sendHealthCheck(ctx context.Context) healthResult {
	ctx = metadata.AppendToOutgoingContext(ctx, rpctypes.MetadataRequireLeaderKey, rpctypes.MetadataHasLeader)
	resp, err := grpc_health_v1.NewHealthClient(c.client).Check(ctx, &grpc_health_v1.HealthCheckRequest{})
	switch {
	case resp.GetStatus() == grpc_health_v1.HealthCheckResponse_SERVING:
		return healthServing
	case resp.GetStatus() == grpc_health_v1.HealthCheckResponse_NOT_SERVING:
		return healthNotServing
	case isEtcdError(err, rpctypes.ErrGRPCNoLeader):
		return healthNoLeader
	case isEtcdError(err, rpctypes.ErrGRPCNotSupportedForLearner):
		return healthLearner
	case isNoResponse(err):
		return healthNoResponse
	}
	return healthUnsupported
}

// hasCertificateError reports whether the latest connection attempt failed
// because a certificate was rejected or is not loaded.
func (c *endpointConn) hasCertificateError() bool {
	problem := c.classifyConnectError(nil)
	var verificationErr *tls.CertificateVerificationError
	return problem.Kind == ProblemCertificate || errors.As(problem.Err, &verificationErr)
}

// isSlow reports whether the endpoint responded to the last health check, while
// its Status request timed out.
func (s *probeState) isSlow() bool {
	return s.consecutiveStatusTimeouts > 0 && s.health != healthNoResponse
}

// isStalledOnStatusRPC reports whether the member is blocked while the rest of
// its cluster works normally. That is the only sign of a defragmentation
// without StopGRPCServiceOnDefrag. connsToCompare holds the connections to all
// endpoints.
//
// A stalled member is drained, and its clients reconnect to the others. That
// would only add load if the whole cluster were slow. A member therefore counts
// as stalled only if no other member is slow, and at least one has had no
// timeout for steadyProbes probes.
func (s *probeState) isStalledOnStatusRPC(connsToCompare []*endpointConn) bool {
	if !s.isSlow() || s.consecutiveStatusTimeouts < 2 {
		return false
	}
	hasSteadyPeer := false
	for _, c := range connsToCompare {
		peer := c.state.Load()
		if peer.memberID == s.memberID || peer.clusterID != s.clusterID {
			continue
		}
		if peer.isSlow() {
			return false
		}
		hasSteadyPeer = hasSteadyPeer || peer.err == nil && peer.probesUntilRecovered == 0
	}
	return hasSteadyPeer
}
