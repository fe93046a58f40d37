package etcdtest

import (
	"context"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
)

// checkAuthTokenLocked validates the auth token of a request as etcd does. It
// does not check permissions, so any valid token is accepted for every method.
// m must be locked.
func (m *Member) checkAuthTokenLocked(ctx context.Context, method string) error {
	if m.User == "" || method == pb.Auth_Authenticate_FullMethodName ||
		method == grpc_health_v1.Health_Check_FullMethodName {
		return nil
	}

	md, _ := metadata.FromIncomingContext(ctx)
	tokens := md.Get(rpctypes.TokenFieldNameGRPC)
	if len(tokens) == 0 {
		return rpctypes.ErrGRPCUserEmpty
	}
	authRevision, known := m.authRevisionByToken[tokens[0]]
	switch {
	case !known:
		return rpctypes.ErrGRPCInvalidAuthToken
	case authRevision != m.AuthRevision:
		return rpctypes.ErrGRPCAuthOldRevision
	}
	return nil
}

// Authenticate implements the Auth service. It returns a new token if the user
// and password match.
func (m *Member) Authenticate(ctx context.Context, req *pb.AuthenticateRequest) (*pb.AuthenticateResponse, error) {
	m.Lock()
	gate := m.LoginGate
	m.Unlock()
	if gate != nil {
		select {
		case <-gate:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}

	m.Lock()
	defer m.Unlock()
	switch {
	case m.User == "":
		return nil, rpctypes.ErrGRPCAuthNotEnabled
	case req.GetName() != m.User || req.GetPassword() != m.Password:
		return nil, rpctypes.ErrGRPCAuthFailed
	}

	if m.authRevisionByToken == nil {
		m.authRevisionByToken = map[string]int{}
	}
	token := fmt.Sprintf("token-%d-%d", m.ID, m.CallCounts[pb.Auth_Authenticate_FullMethodName])
	m.authRevisionByToken[token] = m.AuthRevision
	return &pb.AuthenticateResponse{Header: m.responseHeaderLocked(), Token: token}, nil
}

// AcceptToken makes the member accept a token that another member issued. Real members share tokens
// by replicating the login through raft, but the fakes share nothing by themselves.
func (m *Member) AcceptToken(token string) {
	m.Lock()
	defer m.Unlock()
	if m.authRevisionByToken == nil {
		m.authRevisionByToken = map[string]int{}
	}
	m.authRevisionByToken[token] = m.AuthRevision
}

// ExpireTokens invalidates all auth tokens, as etcd does with a simple token
// that has not been used for five minutes.
func (m *Member) ExpireTokens() { m.Update(func(m *Member) { m.authRevisionByToken = nil }) }
