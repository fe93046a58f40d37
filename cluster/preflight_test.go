package cluster_test

import (
	"context"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/metadata"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

func preflightWithToken(token string) cluster.Preflight {
	return cluster.Preflight{
		Compare: []*pb.Compare{{Key: []byte("secret")}}, Token: token,
		Success: []*pb.RangeRequest{{Key: []byte("a"), Revision: 1000}},
	}
}

func TestSendPreflight_UsesOnlyClientsToken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fake, tracker, _ := startLoggedInTracker(t, func(m *etcdtest.Member) {
			m.TxnFunc = func(ctx context.Context, _ *pb.TxnRequest) (*pb.TxnResponse, error) {
				assert.Equal(t, []string{"valid"}, metadata.ValueFromIncomingContext(ctx, rpctypes.TokenFieldNameGRPC))
				return nil, rpctypes.ErrGRPCFutureRev
			}
		})
		fake.AcceptToken("valid")
		m := tracker.View().Members[0]
		waitFor(t, "the member's version", m.CanBatch)

		for token, want := range map[string]error{
			"valid": rpctypes.ErrGRPCFutureRev, "expired": rpctypes.ErrGRPCInvalidAuthToken,
			"": rpctypes.ErrGRPCUserEmpty,
		} {
			err := tracker.SendPreflight(t.Context(), fake.Endpoint(), preflightWithToken(token))
			require.ErrorIs(t, err, want, "token %q", token)
		}
		assert.Equal(t, 3, numCalls(fake, pb.KV_Txn_FullMethodName), "a preflight must not be repeated")
		assert.Equal(t, 1, numLogins(fake), "a client's token must not cause a login")
	})
}

func TestSendPreflight_IsSentOnlyIfSafe(t *testing.T) {
	withoutCompare := preflightWithToken("")
	withoutCompare.Compare = nil
	for name, tt := range map[string]struct {
		preflight           cluster.Preflight
		version             string
		hasRelayCertificate bool
		wantSent            int
	}{
		"shared certificate":            {preflight: preflightWithToken(""), wantSent: 1},
		"own certificate":               {preflight: preflightWithToken(""), hasRelayCertificate: true},
		"own certificate, and a token":  {preflight: preflightWithToken("t"), hasRelayCertificate: true, wantSent: 1},
		"own certificate, no compare":   {preflight: withoutCompare, hasRelayCertificate: true, wantSent: 1},
		"failed read would crash 3.5.6": {preflight: preflightWithToken(""), version: "3.5.6"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := etcdtest.Start(t, 1, 7)
				fake := c.Members[0]
				if tt.version != "" {
					fake.Update(func(m *etcdtest.Member) { m.Version = tt.version })
				}
				cfg := cluster.Config{Endpoints: c.Endpoints(), HasRelayCertificate: tt.hasRelayCertificate}
				tracker, _ := startTracker(t, cfg)
				waitForMembers(t, tracker, 1)
				m := tracker.View().Members[0]
				waitFor(t, "the member to be up", func() bool { return m.Liveness() == cluster.Up })

				err := tracker.SendPreflight(t.Context(), fake.Endpoint(), tt.preflight)
				require.Error(t, err)
				assert.Equal(t, tt.wantSent, numCalls(fake, pb.KV_Txn_FullMethodName), "error: %v", err)
			})
		})
	}
}
