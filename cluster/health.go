package cluster

import (
	"context"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// A healthResult is the outcome of a gRPC health check.
type healthResult uint8

const (
	// healthNoResponse means that the endpoint is down, hung or cut off.
	healthNoResponse healthResult = iota
	// healthServing means that the endpoint is a voter that has a leader.
	healthServing
	// healthNotServing means that the endpoint asks clients to stay away. etcd does so during a
	// defragmentation if StopGRPCServiceOnDefrag is enabled.
	healthNotServing
	// healthNoLeader means that the endpoint is a voter without a leader.
	healthNoLeader
	// healthLearner means that the endpoint is a learner.
	healthLearner
	// healthUnsupported means that the endpoint returned some other error, for example because it
	// has no health service. That shows only that it is alive.
	healthUnsupported
	// healthTLSRejected means that a server is listening, but one side did not accept the other's
	// certificate.
	healthTLSRejected
	// healthStalled means that the endpoint passed the health check, but did not respond to a
	// linearizable read.
	healthStalled
)

// checkHealth determines whether the endpoint is alive and can serve clients. The result does not
// depend on Parallax's own credentials, because etcd serves the health check without
// authentication.
//
// The check normally uses conn. However, the proxy may relay clients with a different TLS
// certificate than conn uses, and a member can accept one certificate but reject the other.
// checkHealth therefore sometimes repeats the check on a temporary connection with the relay's TLS
// settings.
func (p *prober) checkHealth(ctx context.Context, conn *Conn) healthResult {
	result := sendHealthCheck(ctx, conn)

	// Repeat the check if conn got no response. If the relay certificate is different, also repeat
	// it on probes 1, 31, 61 and so on of each connection, and on every probe until the member
	// accepts the certificate.
	const probesPerRelayCheck = 30
	isPeriodicCheck := conn.healthChecks.Add(1)%probesPerRelayCheck == 1
	isRelayCheckDue := p.cfg.HasRelayCertificate && (isPeriodicCheck || !p.state.Load().last.acceptsClients())
	if (result != healthNoResponse && !isRelayCheckDue) || !p.endpoint.UsesTLS() || ctx.Err() != nil {
		return result
	}

	temp := p.newConnToProbedServer(p.cfg.RelayTLSConfigFor)
	defer temp.close()
	relayed := sendHealthCheck(ctx, temp)
	switch {
	case relayed == healthNoResponse && p.classifyConnectError(temp.connectError(), nil).Cause.isTLSRefusal():
		return healthTLSRejected
	case ctx.Err() == nil:
		return relayed
	case result != healthNoResponse && p.state.Load().last.health == healthTLSRejected:
		// The repeated check timed out, which says nothing new about the certificate. Keep the
		// previous rejection, so that a slow handshake does not make the proxy appear ready.
		return healthTLSRejected
	}
	return result
}

// sendHealthCheck calls grpc.health.v1.Health/Check. The request passes through etcd's own
// interceptor, which rejects it on a learner and, because of the metadata, on a member without a
// leader.
func sendHealthCheck(ctx context.Context, conn *Conn) healthResult {
	ctx = withRequireLeader(ctx)
	resp, err := grpc_health_v1.NewHealthClient(conn).Check(ctx, &grpc_health_v1.HealthCheckRequest{})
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

// timeRead sends a linearizable read and measures how long it takes. isStalled reports that the
// read did not complete by the deadline of ctx, as happens when the member cannot reach its leader
// or apply entries. The duration is zero if the attempt says nothing about the member's speed. ctx
// must have a deadline.
//
// The read needs no credentials. etcd checks permissions only after it has caught up with the
// leader, so a denial is as informative as a success.
func timeRead(ctx context.Context, conn *Conn) (duration time.Duration, isStalled bool) {
	startedAt := time.Now()
	_, err := pb.NewKVClient(conn).Range(withRequireLeader(ctx), newLinearizableRequest())

	// Detect a timeout by the clock rather than by the error code, because the member can notice
	// the deadline first and report it with any code. Aborted means that Parallax is not logged in
	// (see interceptUnary), so the time may have been spent on the login.
	deadline, _ := ctx.Deadline()
	isLoggingIn := status.Code(err) == codes.Aborted
	isStalled = err != nil && !isLoggingIn && !time.Now().Before(deadline)
	if isLoggingIn || (isNoResponse(err) && !isStalled) {
		return 0, false
	}
	return time.Since(startedAt), isStalled
}

// refreshCertificate updates p.certificateExpiry by making a new TLS handshake. etcd loads a
// renewed certificate without closing its connections, so the probe connection would never see it.
func (p *prober) refreshCertificate(ctx context.Context) {
	temp := p.newConnToProbedServer(p.cfg.TLSConfigFor)
	defer temp.close()
	// The result does not matter. A Conn dials only when it has a request to send.
	sendHealthCheck(ctx, temp)
}

// withRequireLeader makes a member without a leader reject a request at once.
func withRequireLeader(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, rpctypes.MetadataRequireLeaderKey, rpctypes.MetadataHasLeader)
}
