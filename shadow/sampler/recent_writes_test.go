package sampler

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/codes"
)

// recentDelay is long enough for a write to enter the window.
const recentDelay = (recentDelaySeconds + 1) * time.Second

// successfulTxnCall returns a transaction that puts numKeys keys, and then
// executes the extra operations.
func successfulTxnCall(numKeys int, extra ...*pb.RequestOp) Call {
	req := &pb.TxnRequest{Compare: []*pb.Compare{{Key: []byte("compared")}}}
	for i := range numKeys {
		put := &pb.PutRequest{Key: fmt.Append(nil, "key", i)}
		req.Success = append(req.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
	}
	req.Success = append(req.Success, extra...)
	return newCall(methodTxn, req, &pb.TxnResponse{Header: &pb.ResponseHeader{Revision: 7}, Succeeded: true})
}

// offerAndCollect passes a call through the sampler as the proxy would, and
// returns the tasks that were derived from it.
func offerAndCollect(s *Sampler, call Call) (tasks []*Task) {
	s.cfg.OnTask = func(task *Task) { tasks = append(tasks, task) }
	if s.RequestCaptureLimit(call.Method) > 0 {
		call.observedAt = time.Now()
		s.processCall(call)
	}
	return tasks
}

func checkRecentWrites(t *testing.T, s *Sampler, verified, observed int64) {
	t.Helper()
	if got := s.RecentWrites(); got.Verified != verified || got.Observed != observed {
		t.Errorf("%d of %d writes are verified, want %d of %d", got.Verified, got.Observed, verified, observed)
	}
}

func TestRecentWrites_CountsRequests(t *testing.T) {
	header := &pb.ResponseHeader{Revision: 7}
	key := []byte("key")
	deleteCall := func(end string, numDeleted int64) Call {
		return newCall(methodDelete, &pb.DeleteRangeRequest{Key: key, RangeEnd: []byte(end)},
			&pb.DeleteRangeResponse{Header: header, Deleted: numDeleted})
	}
	put := newCall(methodPut, &pb.PutRequest{Key: key}, &pb.PutResponse{Header: header})
	timedOut := Call{Method: methodPut, Request: put.Request, Code: int(codes.DeadlineExceeded)}
	watch := newCall(methodWatch, &pb.WatchRequest{},
		&pb.WatchResponse{Header: header, Events: []*mvccpb.Event{{Kv: &mvccpb.KeyValue{Key: key, ModRevision: 7}}}})
	truncated := successfulTxnCall(1, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{
		RequestPut: &pb.PutRequest{Key: key, Value: make([]byte, txnCaptureBytes)},
	}})
	truncated.Request = truncated.Request[:txnCaptureBytes]
	deleteOp := &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{
		RequestDeleteRange: &pb.DeleteRangeRequest{Key: key},
	}}
	nestedOp := &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{}}}

	for _, tc := range []struct {
		name               string
		call               Call
		verified, observed int64
	}{
		{"put", put, 1, 1},
		{"put that timed out", timedOut, 0, 1},
		{"watch event", watch, 0, 0},
		{"delete", deleteCall("", 1), 1, 1},
		{"delete of nothing", deleteCall("z", 0), 0, 0},
		{"delete of too many keys", deleteCall("z", MaxKeysPerTask+1), 0, 1},
		{"read-only transaction", successfulTxnCall(0), 0, 0},
		{"transaction with several keys", successfulTxnCall(3), 1, 1},
		{"transaction with too many keys", successfulTxnCall(maxTasksPerCategory + 1), 0, 1},
		{"truncated transaction", truncated, 0, 1},
		{"result of a delete is missing", successfulTxnCall(0, deleteOp), 0, 1},
		{"result of a nested transaction is missing", successfulTxnCall(1, nestedOp), 0, 1},
	} {
		t.Run(tc.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newTestSampler(unlimitedRates)
				for _, task := range offerAndCollect(s, tc.call) {
					s.CountVerifiedWriteTask(task)
				}
				time.Sleep(recentDelay)
				checkRecentWrites(t, s, tc.verified, tc.observed)
				if got := testutil.ToFloat64(s.cfg.Metrics.verifiedWrites); got != float64(tc.verified) {
					t.Errorf("the counter of verified writes is %v, want %d", got, tc.verified)
				}
			})
		})
	}
}

func TestRecentWrites_CountsUncapturedRequestsAsWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newTestSampler(Rates{})
		offerAndCollect(s, successfulTxnCall(0))
		time.Sleep(recentDelay)
		checkRecentWrites(t, s, 0, 1)
	})
}

func TestRecordVerifiedWrite_RequiresEveryWrittenKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newTestSampler(unlimitedRates)
		tasks := offerAndCollect(s, successfulTxnCall(2))
		time.Sleep(recentDelay)
		s.CountVerifiedWriteTask(tasks[0])
		s.CountVerifiedWriteTask(tasks[0])
		checkRecentWrites(t, s, 0, 1)
		s.CountVerifiedWriteTask(tasks[1])
		checkRecentWrites(t, s, 1, 1)
	})
}

func TestRecentWrites_CoversOnlyRecentWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newTestSampler(unlimitedRates)
		old := offerAndCollect(s, successfulTxnCall(1))
		checkRecentWrites(t, s, 0, 0) // The check may still be in progress.
		time.Sleep(recentWindowSeconds * time.Second)
		checkRecentWrites(t, s, 0, 1)
		time.Sleep(recentDelay)
		checkRecentWrites(t, s, 0, 0)

		// The new write reuses the bucket of the old one, whose late verification
		// must not be attributed to it.
		offerAndCollect(s, successfulTxnCall(1))
		s.CountVerifiedWriteTask(old[0])
		time.Sleep(recentDelay)
		checkRecentWrites(t, s, 0, 1)
	})
}

func TestRecentWrites_NeverExceedsObservedWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		// The window contains the responses to two requests, but not their starts.
		s := newTestSampler(unlimitedRates)
		s.cfg.Metrics.recordVerifiedWrite(time.Now())
		s.cfg.Metrics.recordNoopClientWrite(time.Now())
		time.Sleep(recentDelay)
		checkRecentWrites(t, s, 0, 0)
	})
}
