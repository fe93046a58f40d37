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

func trialWithToken(token string) cluster.Trial {
	return cluster.Trial{
		Compare: []*pb.Compare{{Key: []byte("secret")}}, Token: token,
		Success: []*pb.RangeRequest{{Key: []byte("a"), Revision: 1000}},
	}
}

func TestTry_UsesOnlyClientsToken(t *testing.T) {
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
			err := tracker.Try(t.Context(), fake.Endpoint(), trialWithToken(token))
			require.ErrorIs(t, err, want, "token %q", token)
		}
		assert.Equal(t, 3, numCalls(fake, pb.KV_Txn_FullMethodName), "a trial must not be repeated")
		assert.Equal(t, 1, numLogins(fake), "a client's token must not cause a login")
	})
}

func TestTry_IsSentOnlyIfSafe(t *testing.T) {
	withoutCompare := trialWithToken("")
	withoutCompare.Compare = nil
	for name, tt := range map[string]struct {
		trial               cluster.Trial
		version             string
		hasRelayCertificate bool
		wantSent            int
	}{
		"shared certificate":            {trial: trialWithToken(""), wantSent: 1},
		"own certificate":               {trial: trialWithToken(""), hasRelayCertificate: true},
		"own certificate, and a token":  {trial: trialWithToken("t"), hasRelayCertificate: true, wantSent: 1},
		"own certificate, no compare":   {trial: withoutCompare, hasRelayCertificate: true, wantSent: 1},
		"failed read would crash 3.5.6": {trial: trialWithToken(""), version: "3.5.6"},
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

				err := tracker.Try(t.Context(), fake.Endpoint(), tt.trial)
				require.Error(t, err)
				assert.Equal(t, tt.wantSent, numCalls(fake, pb.KV_Txn_FullMethodName), "error: %v", err)
			})
		})
	}
}
