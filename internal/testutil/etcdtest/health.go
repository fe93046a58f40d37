package etcdtest

import (
	"context"
	"slices"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
)

// healthServer implements the gRPC health service for a Member.
type healthServer struct {
	*Member
	grpc_health_v1.UnimplementedHealthServer
}

// Check responds as etcd does: it needs no credentials, and fails if the request
// requires a leader and the member has none.
func (s healthServer) Check(
	ctx context.Context, _ *grpc_health_v1.HealthCheckRequest,
) (*grpc_health_v1.HealthCheckResponse, error) {
	s.Lock()
	defer s.Unlock()
	values := metadata.ValueFromIncomingContext(ctx, rpctypes.MetadataRequireLeaderKey)
	switch {
	case s.LeaderID == 0 && slices.Contains(values, rpctypes.MetadataHasLeader):
		return nil, rpctypes.ErrGRPCNoLeader
	case s.NotServing:
		return &grpc_health_v1.HealthCheckResponse{Status: grpc_health_v1.HealthCheckResponse_NOT_SERVING}, nil
	}
	return &grpc_health_v1.HealthCheckResponse{Status: grpc_health_v1.HealthCheckResponse_SERVING}, nil
}
