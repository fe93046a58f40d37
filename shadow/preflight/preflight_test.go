package preflight

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/goleak"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/pkg/inspect"
	"github.com/etcd-parallax/parallax/shadow/internal/decode"
	"github.com/etcd-parallax/parallax/shadow/pause"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

type (
	ops     = []*pb.RequestOp
	txnFunc = func(context.Context, *pb.TxnRequest) (*pb.TxnResponse, error)
)

var (
	key = []byte("a")
	put = &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: key}}}
	del = &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: key}}}

	damaging = &pb.TxnRequest{Success: ops{put, readAt(1000)}}
)

func read(request *pb.RangeRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: request}}
}

func readAt(revision int64) *pb.RequestOp {
	return read(&pb.RangeRequest{Key: key, RangeEnd: []byte("z"), Revision: revision, Serializable: true})
}

func nested(branch ...*pb.RequestOp) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{Success: branch}}}
}

// A fixture is a Checker for three members. It needs simulated time.
type fixture struct {
	*Checker
	fakes []*etcdtest.Member
	// endpoint is where the client's connection is relayed to.
	endpoint endpoint.Endpoint
	token    string
}

func newFixture(t *testing.T, serve txnFunc) *fixture {
	c := etcdtest.Start(t, 3, 7)
	for _, fake := range c.Members {
		fake.Update(func(m *etcdtest.Member) { m.TxnFunc = serve })
	}
	tracker := cluster.NewTracker(cluster.Config{
		Endpoints: c.Endpoints(), DialContext: etcdtest.Dial, ProbeInterval: time.Second,
	})
	var wg sync.WaitGroup
	wg.Go(func() { tracker.Run(t.Context()) })
	t.Cleanup(wg.Wait)
	awaitProbes()
	return &fixture{New(tracker, nil, new(pause.Switch), slog.New(slog.DiscardHandler), nil), c.Members,
		c.Members[1].Endpoint(), "client"}
}

func awaitProbes() { time.Sleep(10 * time.Second) }

// A holder is the proxy's side of a call.
type holder struct {
	inspect.Control
	verdict <-chan inspect.Status
}

func (h *holder) Hold(_ uint32, verdict <-chan inspect.Status) { h.verdict = verdict }

// check returns the verdict on txn, which is nil for a request that could not be decoded.
func (f *fixture) check(txn proto.Message) (refusal inspect.Status, wasHeld bool) {
	return f.checkAndEnd(txn, codes.OK)
}

// checkAndEnd is like check. If txn is forwarded, its member answers with code.
func (f *fixture) checkAndEnd(txn proto.Message, code codes.Code) (refusal inspect.Status, wasHeld bool) {
	var h holder
	conn := &inspect.Conn{Endpoint: f.endpoint, Control: &h}
	call := f.StartCall(inspect.Call{Method: pb.KV_Txn_FullMethodName}, conn)
	call.OnRequest(decode.Request{Message: txn, Token: f.token})
	if wasHeld = h.verdict != nil; wasHeld {
		refusal = <-h.verdict
	}
	if refusal.Code != codes.OK {
		code = codes.Canceled
	}
	call.End(int(code), false)
	return refusal, wasHeld
}

func (f *fixture) numPreflights() (counts []int) {
	for _, fake := range f.fakes {
		fake.Update(func(m *etcdtest.Member) { counts = append(counts, m.CallCounts[pb.KV_Txn_FullMethodName]) })
	}
	return counts
}

func TestChecker_HoldsOnlyBranchThatWritesAndReadsAtRevision(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		f.token = ""
		for name, tt := range map[string]struct {
			txn  proto.Message
			want bool
		}{
			"put":                  {damaging, true},
			"deletion":             {&pb.TxnRequest{Success: ops{readAt(3), del}}, true},
			"failure branch":       {&pb.TxnRequest{Failure: ops{put, readAt(3)}}, true},
			"nested write":         {&pb.TxnRequest{Success: ops{nested(put), readAt(3)}}, true},
			"negative revision":    {&pb.TxnRequest{Success: ops{put, readAt(-1)}}, true},
			"current revision":     {&pb.TxnRequest{Success: ops{put, readAt(0)}}, false},
			"only reads":           {&pb.TxnRequest{Success: ops{readAt(3), readAt(4)}}, false},
			"different branches":   {&pb.TxnRequest{Success: ops{put}, Failure: ops{readAt(3)}}, false},
			"nested read":          {&pb.TxnRequest{Success: ops{put, nested(readAt(3))}}, false},
			"update of Kubernetes": {&pb.TxnRequest{Success: ops{put}, Failure: ops{readAt(0)}}, false},
			"lost request":         {nil, false},
		} {
			_, wasHeld := f.check(tt.txn)
			assert.Equal(t, tt.want, wasHeld, name)
		}
		assert.Nil(t, f.StartCall(inspect.Call{Method: pb.KV_Put_FullMethodName}, &inspect.Conn{Control: &holder{}}))
	})
}

func TestChecker_SendsComparisonsAndCountsWithClientsToken(t *testing.T) {
	compare := []*pb.Compare{{Key: key, Target: pb.Compare_VALUE, TargetUnion: &pb.Compare_Value{Value: key}}}
	preflight := func(isSerializable bool) *pb.TxnRequest {
		count := func(revision int64) *pb.RequestOp {
			return read(&pb.RangeRequest{
				Key: key, RangeEnd: []byte("z"), Revision: revision, CountOnly: true, Serializable: isSerializable,
			})
		}
		return &pb.TxnRequest{Compare: compare, Success: ops{count(3), count(4)}, Failure: ops{count(5)}}
	}
	wanted := make(chan *pb.TxnRequest, 2)
	wanted <- preflight(true)
	wanted <- preflight(false)
	close(wanted)

	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, func(ctx context.Context, got *pb.TxnRequest) (*pb.TxnResponse, error) {
			want := <-wanted
			assert.True(t, proto.Equal(want, got), "got the preflight {%v}, want {%v}", got, want)
			assert.Equal(t, []string{"client"}, metadata.ValueFromIncomingContext(ctx, rpctypes.TokenFieldNameGRPC))
			return nil, rpctypes.ErrGRPCCompacted
		})
		f.check(&pb.TxnRequest{
			Compare: compare, Success: ops{readAt(3), put, readAt(4)}, Failure: ops{del, readAt(5)},
		})
		assert.Equal(t, []int{0, 2, 0}, f.numPreflights(), "only the client's member must be asked")
	})
}

func TestChecker_RefusesOnlyForErrorOfRead(t *testing.T) {
	for err, want := range map[error]inspect.Status{
		rpctypes.ErrGRPCCompacted: {Code: 11, Message: "etcdserver: mvcc: required revision has been compacted"},
		rpctypes.ErrGRPCFutureRev: {Code: 11, Message: "etcdserver: mvcc: required revision is a future revision"},

		rpctypes.ErrGRPCPermissionDenied: {Code: 7, Message: "etcdserver: permission denied"},

		nil: {}, rpctypes.ErrGRPCNoLeader: {},
	} {
		synctest.Test(t, func(t *testing.T) {
			f := newFixture(t, func(context.Context, *pb.TxnRequest) (*pb.TxnResponse, error) {
				return &pb.TxnResponse{}, err
			})
			got, wasHeld := f.check(damaging)
			require.True(t, wasHeld)
			assert.Equal(t, want, got, "after the error %v", err)
		})
	}
}

func TestChecker_AcceptsIfMemberDoesNotAnswer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, func(ctx context.Context, _ *pb.TxnRequest) (*pb.TxnResponse, error) {
			<-ctx.Done()
			return nil, ctx.Err()
		})
		start := time.Now()
		got, _ := f.check(damaging)
		assert.Zero(t, got)
		assert.Equal(t, preflightTimeout, time.Since(start))
		assert.Equal(t, 1, f.count(resultUntried))
	})
}

func (f *fixture) count(result string) int {
	return int(testutil.ToFloat64(f.results.WithLabelValues(result)))
}

func TestChecker_AcceptsRevisionThatLaggingMemberIsAboutToReach(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, func(_ context.Context, txn *pb.TxnRequest) (*pb.TxnResponse, error) {
			if txn.GetSuccess()[0].GetRequestRange().GetSerializable() {
				return nil, rpctypes.ErrGRPCFutureRev
			}
			return &pb.TxnResponse{}, nil
		})
		got, _ := f.check(damaging)
		assert.Zero(t, got)
		assert.Equal(t, 1, f.count(resultValid))
	})
}

func TestChecker_ValidTransactionNeedsNoQuorum(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, func(_ context.Context, txn *pb.TxnRequest) (*pb.TxnResponse, error) {
			assert.True(t, txn.GetSuccess()[0].GetRequestRange().GetSerializable())
			return &pb.TxnResponse{}, nil
		})
		f.check(damaging)
		assert.Equal(t, []int{0, 1, 0}, f.numPreflights())
	})
}

func TestChecker_LimitsPreflightsInFlight(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		proceed := make(chan struct{})
		f := newFixture(t, func(context.Context, *pb.TxnRequest) (*pb.TxnResponse, error) {
			<-proceed
			return nil, rpctypes.ErrGRPCCompacted
		})
		var wg sync.WaitGroup
		for range 2 * maxPreflights {
			wg.Go(func() { f.check(damaging) })
		}
		time.Sleep(preflightTimeout / 2)
		assert.Equal(t, []int{0, maxPreflights, 0}, f.numPreflights())
		close(proceed)
		wg.Wait()
		assert.Equal(t, 2*maxPreflights, f.count(resultRefused))
	})
}

func TestChecker_TriesOnlyWhereNeededAndSafe(t *testing.T) {
	setVersions := func(versions ...string) func(*fixture) {
		return func(f *fixture) {
			for i, version := range versions {
				f.fakes[i].Update(func(m *etcdtest.Member) { m.Version = version })
			}
		}
	}
	for name, tt := range map[string]struct {
		change     func(*fixture)
		wantResult string // empty if the transaction must not be held
	}{
		"own member is down":   {func(f *fixture) { f.fakes[1].Stop() }, resultUntried},
		"own member may crash": {setVersions("3.5.7", "3.5.6", "3.5.7"), resultUntried},
		"upgrade to etcd 3.7":  {setVersions("3.7.0", "3.7.0", "3.6.5"), resultRefused},
		"etcd 3.7":             {setVersions("3.7.0", "3.7.0", "3.7.1"), ""},
		"paused":               {func(f *fixture) { f.pause.SetPaused(true) }, ""},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newFixture(t, nil)
				tt.change(f)
				awaitProbes()

				_, wasHeld := f.check(damaging)
				require.Equal(t, tt.wantResult != "", wasHeld)
				if wasHeld {
					assert.Equal(t, 1, f.count(tt.wantResult))
				}
				assert.Equal(t, tt.wantResult == resultRefused, slices.Max(f.numPreflights()) > 0)
			})
		})
	}
}

func TestChecker_HoldsReadThatOnlyItsMemberCouldDeny(t *testing.T) {
	compare, get := []*pb.Compare{{Key: key}}, read(&pb.RangeRequest{Key: key})
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		for name, tt := range map[string]struct {
			txn  *pb.TxnRequest
			want bool
		}{
			"same branch":      {&pb.TxnRequest{Success: ops{put, get}}, true},
			"other branch":     {&pb.TxnRequest{Success: ops{put}, Failure: ops{get}}, true},
			"lock":             {&pb.TxnRequest{Compare: compare, Success: ops{put, readAt(0)}}, true},
			"compare-and-swap": {&pb.TxnRequest{Compare: compare, Success: ops{put}, Failure: ops{get}}, false},
			"no write":         {&pb.TxnRequest{Success: ops{get}}, false},
		} {
			_, wasHeld := f.check(tt.txn)
			assert.Equal(t, tt.want, wasHeld, name)
		}
	})
}

func TestChecker_RefusesRetryWhileLeaderOrMemberStalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var isMemberStalled atomic.Bool
		f := newFixture(t, func(ctx context.Context, txn *pb.TxnRequest) (*pb.TxnResponse, error) {
			if isMemberStalled.Load() || !txn.GetSuccess()[0].GetRequestRange().GetSerializable() {
				<-ctx.Done()
				return nil, ctx.Err()
			}
			return nil, rpctypes.ErrGRPCCompacted
		})
		got, _ := f.check(damaging)
		assert.Equal(t, codes.Unavailable, got.Code, "without a quorum")

		isMemberStalled.Store(true)
		got, _ = f.check(damaging)
		assert.Equal(t, codes.Unavailable, got.Code, "without the member")
		got, _ = f.check(&pb.TxnRequest{Success: ops{put, readAt(3)}})
		assert.Zero(t, got, "another transaction")
	})
}

func TestChecker_RefusesReadsAtRevisionOnlyWhileTheirDamageLasts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, func(context.Context, *pb.TxnRequest) (*pb.TxnResponse, error) {
			return &pb.TxnResponse{}, nil
		})
		codeAfter := func(d time.Duration, membersDiffer bool, revision int64) codes.Code {
			time.Sleep(d)
			f.SetMembersDiffer(membersDiffer)
			got, _ := f.check(&pb.TxnRequest{Success: ops{put, readAt(revision)}})
			return got.Code
		}
		assert.Equal(t, codes.OK, codeAfter(0, true, 3), "during an unrelated incident")

		f.checkAndEnd(damaging, codes.OutOfRange)
		assert.Equal(t, codes.Unavailable, codeAfter(time.Second, false, 3), "before the damage is found")
		assert.Equal(t, codes.Unavailable, codeAfter(time.Hour, true, 3))
		assert.Equal(t, codes.OK, codeAfter(0, true, 0), "a lock")
		assert.Equal(t, codes.OK, codeAfter(0, false, 3), "after the repair")
	})
}

func TestChecker_LearnsNothingFromHarmlessFailure(t *testing.T) {
	for name, txn := range map[string]*pb.TxnRequest{
		"a branch without writes": {Success: ops{put, readAt(3)}, Failure: ops{readAt(1)}},
		"a nested read":           {Success: ops{put, readAt(3), nested(readAt(1))}},
	} {
		synctest.Test(t, func(t *testing.T) {
			f := newFixture(t, func(context.Context, *pb.TxnRequest) (*pb.TxnResponse, error) {
				return &pb.TxnResponse{}, nil
			})
			f.checkAndEnd(txn, codes.OutOfRange)
			got, _ := f.check(txn)
			assert.Zero(t, got, name)
		})
	}
}

func TestChecker_RefusesNoLockForAnotherUsersDenial(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		errs := make(chan error, 4)
		for _, err := range []error{
			rpctypes.ErrGRPCPermissionDenied, rpctypes.ErrGRPCPermissionDenied,
			rpctypes.ErrGRPCInvalidAuthToken, rpctypes.ErrGRPCNoLeader,
		} {
			errs <- err
		}
		f := newFixture(t, func(context.Context, *pb.TxnRequest) (*pb.TxnResponse, error) { return nil, <-errs })
		lock := &pb.TxnRequest{Success: ops{put, readAt(0)}}
		got, _ := f.check(lock)
		require.Equal(t, codes.PermissionDenied, got.Code)

		got, _ = f.check(lock)
		assert.Zero(t, got, "the client must learn from etcd that its token has expired")
		f.token = "another"
		got, _ = f.check(lock)
		assert.Zero(t, got)
	})
}
