package cluster

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// If a new connection discards the token while a request is in flight, and no
// login is possible, the retry is anonymous. Its rejection must not be reported
// as a missing user or as a missing permission of the configured user.
func TestAuth_DoesNotBlameUserForAnonymousRetry(t *testing.T) {
	for _, rejection := range []error{rpctypes.ErrGRPCUserEmpty, rpctypes.ErrGRPCPermissionDenied} {
		s := &authSession{
			credentials:        &Credentials{User: "parallax"},
			ctx:                t.Context(),
			runWithRecover:     func(func()) {}, // no login takes place
			onPermissionDenied: func() { t.Error("reported a missing permission") },
		}
		s.token.Store(new(string))
		invoker := func(context.Context, string, any, any, *grpc.ClientConn, ...grpc.CallOption) error {
			if s.token.Load() == nil {
				return rejection
			}
			s.reset()
			return rpctypes.ErrGRPCInvalidAuthToken
		}

		err := s.interceptUnary(t.Context(), pb.KV_Range_FullMethodName, &pb.RangeRequest{}, nil, nil, invoker)
		if status.Code(err) != codes.Aborted {
			t.Errorf("interceptUnary() = %v, want code Aborted", err)
		}
	}
}

func TestAuthSession_LearnerWithoutVoterIsNotRejected(t *testing.T) {
	rejectAsLearner := func(
		context.Context, string, any, any, *grpc.ClientConn, grpc.UnaryInvoker, ...grpc.CallOption,
	) error {
		return rpctypes.ErrGRPCNotSupportedForLearner
	}
	conn, err := grpc.NewClient("127.0.0.1:1",
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithUnaryInterceptor(rejectAsLearner))
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	ctx, cancel := context.WithCancel(t.Context())
	cancel() // ends the wait for a voter
	s := &authSession{credentials: &Credentials{User: "parallax"}, tracker: NewTracker(Config{}), ctx: ctx}
	s.logIn(conn)
	if p := s.loginProblem.Load(); p == nil || p.IsPermanent() {
		t.Errorf("problem = %+v, want one that is not permanent", p)
	}
}

// Without credentials, Aborted comes from the server rather than from a login.
func TestAuthSession_AbortedWithoutCredentialsIsRejection(t *testing.T) {
	var s authSession
	problem := s.classifyStatusError(status.Error(codes.Aborted, "from the server"))
	require.Equal(t, CauseRequestRejected, problem.Cause)
	require.Contains(t, problem.Message, "from the server")
}

func TestAuthSession_DeniedStatusSuggestsRootRole(t *testing.T) {
	s := authSession{credentials: &Credentials{User: "parallax"}}
	for version, denial := range map[string]error{
		"3.5": status.Error(codes.Unknown, "auth: permission denied"),
		"3.6": rpctypes.ErrGRPCPermissionDenied,
	} {
		require.Contains(t, s.classifyStatusError(denial).Remedy, "root role", version)
	}
}

func TestCheckAdvertised_WithholdsPasswordOnlyFromUnverifiedLocalListeners(t *testing.T) {
	cfg := Config{Credentials: &Credentials{}, Endpoints: []endpoint.Endpoint{{Scheme: "http", Address: "127.0.0.1:1"}}}
	for url, want := range map[string]error{
		"http://127.0.0.1:1":  nil,
		"https://127.0.0.1:2": nil,
		"http://m2.test:2":    nil,
		"http://127.0.0.1:2":  errUnlistedLoopback,
		"http://0.0.0.0:2":    errUnlistedLoopback,
	} {
		ep, err := parseAdvertisedURL(url)
		require.NoError(t, err)
		require.ErrorIs(t, cfg.checkAdvertised(nil, ep), want, url)
	}
}
