package cluster_test

import (
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

var testBatch = []cluster.KeyAtRevision{{Key: []byte("a"), Revision: 7}, {Key: []byte("b"), Revision: 6}}

// startBatchMember starts a fake member that supports batches and has the key
// "b", and a tracker for it. The member requires cfg.Credentials, if any.
func startBatchMember(t *testing.T, cfg cluster.Config) (*etcdtest.Member, *cluster.Member) {
	t.Helper()
	c := etcdtest.Start(t, 1, 7)
	c.Members[0].Update(func(m *etcdtest.Member) {
		m.Version = "3.5.7"
		m.RangeFunc = etcdtest.ServeKVs(&mvccpb.KeyValue{Key: []byte("b")})
		if cfg.Credentials != nil {
			m.User, m.Password = cfg.Credentials.User, cfg.Credentials.Password
		}
	})
	cfg.Endpoints = c.Endpoints()
	tracker, _ := startTracker(t, cfg)
	waitForMembers(t, tracker, 1)
	member := tracker.View().Members[0]
	waitFor(t, "batches to be allowed", member.CanBatch)
	return c.Members[0], member
}

func TestPinnedBatch_IsSentOnlyToUnaffectedVoters(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fake, member := startBatchMember(t, cluster.Config{})
		check := func(version string, isLearner, wantSent bool) {
			t.Helper()
			fake.Update(func(m *etcdtest.Member) { m.Version, m.IsLearner = version, isLearner })
			waitFor(t, "a probe to report version "+version, func() bool {
				reported := member.LastProbe().Status
				return reported.GetVersion() == version && reported.GetIsLearner() == isLearner
			})
			if got := member.CanBatch(); got != wantSent {
				t.Errorf("version %q, learner %t: CanBatch() = %t, want %t", version, isLearner, got, wantSent)
			}

			before := numCalls(fake, pb.KV_Txn_FullMethodName)
			resp := member.PinnedBatch(t.Context(), testBatch)
			wasSent := numCalls(fake, pb.KV_Txn_FullMethodName) > before
			wantErr := cluster.ErrBatchUnsupported
			if wantSent {
				wantErr = nil
			}
			if wasSent != wantSent || !errors.Is(resp.Err, wantErr) {
				t.Errorf("version %q, learner %t: sent = %t with error %v, want %t with error %v",
					version, isLearner, wasSent, resp.Err, wantSent, wantErr)
			}
		}

		for _, version := range []string{"3.4.23", "3.4.45", "3.5.7", "3.5.35", "3.6.0", "3.7.3", "3.10.0"} {
			check(version, false, true)
		}
		for _, version := range []string{
			"2.3.8", "3.3.27", "3.4.3", "3.4.22", "3.5.0", "3.5.6",
			"3.6.0-alpha.0", "3.7.0-rc.1", "4.0.0", "3.6", "", "unknown",
		} {
			check(version, false, false)
		}
		check("3.7.3", true, false)
	})
}

// A member that is shutting down sends GOAWAY but keeps the connection open. gRPC
// would send new calls to the next process, which may run another version.
func TestPinnedBatch_IsNotSentOnNewConnection(t *testing.T) {
	c := etcdtest.Start(t, 1, 7)
	fake := c.Members[0]
	fake.Update(func(m *etcdtest.Member) { m.Version = "3.5.7" })
	tracker := newSteppedTracker(t, c)
	member := tracker.View().Member(1)

	// Keep the old connection open with a read that does not end.
	readCtx, cancelRead := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancelRead()
	readStarted := make(chan struct{})
	fake.Update(func(m *etcdtest.Member) {
		m.RangeFunc = func(ctx context.Context, _ *pb.RangeRequest) (*pb.RangeResponse, error) {
			fake.Update(func(m *etcdtest.Member) { m.RangeFunc = nil })
			close(readStarted)
			<-ctx.Done()
			return nil, ctx.Err()
		}
	})
	wg.Go(func() { readTestKey(readCtx, member) })
	<-readStarted
	wg.Go(fake.StopGracefully)
	waitFor(t, "the connection to end", func() bool {
		return member.Status(t.Context()).Err != nil && member.Conn() == nil
	})
	fake.Update(func(m *etcdtest.Member) { m.Version = "3.5.5" })
	fake.Listen(t, fake.Addr())

	for range 2 {
		if err := member.PinnedBatch(t.Context(), testBatch).Err; !errors.Is(err, cluster.ErrBatchUnsupported) {
			t.Errorf("error = %v, want ErrBatchUnsupported", err)
		}
		tracker.RunProbeRound(t)
	}
	if n := numCalls(fake, pb.KV_Txn_FullMethodName); n != 0 {
		t.Errorf("the downgraded member received %d transactions, want none", n)
	}
}

// A service mesh keeps the connection open while the member restarts, and fails
// the requests with code Unavailable.
func TestCanBatch_RequiresStatusAfterMemberWasUnavailable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fake, member := startBatchMember(t, cluster.Config{})
		fake.Update(func(m *etcdtest.Member) { m.StatusErr = status.Error(codes.Unavailable, "no healthy upstream") })
		waitFor(t, "a probe to fail", func() bool { return member.Liveness() < cluster.Responding })
		if member.CanBatch() {
			t.Error("CanBatch() = true while the member is unavailable")
		}
		fake.Update(func(m *etcdtest.Member) { m.StatusErr = nil })
		waitFor(t, "batches to be allowed again", member.CanBatch)
	})
}

func TestPinnedBatch_AuthenticatesLikeRange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fake, member := startBatchMember(t, cluster.Config{Credentials: &cluster.Credentials{User: "u", Password: "p"}})
		// Keep the probes from renewing the token, so that the batch has to.
		fake.Update(func(m *etcdtest.Member) {
			unimplemented := status.Error(codes.Unimplemented, "disabled by the test")
			m.MethodErrors = map[string]error{
				pb.Maintenance_Status_FullMethodName: unimplemented,
				pb.Cluster_MemberList_FullMethodName: unimplemented,
				pb.KV_Range_FullMethodName:           unimplemented,
			}
		})
		fake.ExpireTokens()

		var resp cluster.Response[*pb.TxnResponse]
		waitFor(t, "a batch to succeed despite the rate limit on logins", func() bool {
			resp = member.PinnedBatch(t.Context(), testBatch)
			return resp.Err == nil
		})
		results := resp.Body.GetResponses()
		require.Len(t, results, 2)
		assert.Zero(t, results[0].GetResponseRange().GetCount(), "the first key in %v", results)
		assert.Equal(t, int64(1), results[1].GetResponseRange().GetCount(), "the second key in %v", results)

		fake.Update(func(m *etcdtest.Member) { m.ReadErr = rpctypes.ErrGRPCPermissionDenied })
		if err := member.PinnedBatch(t.Context(), testBatch).Err; status.Code(err) != codes.PermissionDenied {
			t.Errorf("error for a forbidden key = %v, want code PermissionDenied", err)
		}
	})
}
