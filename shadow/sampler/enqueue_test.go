package sampler

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/codes"
)

// mutexTxnCall returns the transaction that concurrency.Mutex uses to lock. It
// creates lockKey unless it exists, and reads ownerKey.
func mutexTxnCall(lockKey, ownerKey string, succeeded bool) Call {
	put := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(lockKey)}}}
	get := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte(ownerKey)}}}
	req := &pb.TxnRequest{
		Compare: []*pb.Compare{{Key: []byte(lockKey), Target: pb.Compare_CREATE}},
		Success: []*pb.RequestOp{put, get},
	}
	resp := &pb.TxnResponse{Header: &pb.ResponseHeader{Revision: 10, MemberId: 1}, Succeeded: succeeded}
	if succeeded {
		resp.Responses = []*pb.ResponseOp{
			{Response: &pb.ResponseOp_ResponsePut{ResponsePut: &pb.PutResponse{}}},
			{Response: &pb.ResponseOp_ResponseRange{ResponseRange: &pb.RangeResponse{}}},
		}
	}
	call := newCall(methodTxn, req, resp)
	call.observedAt = time.Now()
	return call
}

// drainQueue removes all tasks from q and returns how many there were.
func drainQueue(q *taskQueue) int {
	n := 0
	for q.pop(1) != nil {
		n++
	}
	return n
}

// Keys that a transaction reads produce read tasks. Those must not use up the
// tokens for capturing Range calls, however many transactions there are.
func TestSampler_TransactionsDoNotConsumeReadTokens(t *testing.T) {
	const txnsPerSecond, checksPerSecond, seconds = 400, 50, 60
	synctest.Test(t, func(t *testing.T) {
		s := newTestSampler(Rates{ReadsPerSecond: checksPerSecond, BytesPerSecond: 1e9})
		for i := range txnsPerSecond * seconds {
			if s.RequestCaptureLimit(methodTxn) > 0 {
				s.processCall(mutexTxnCall(fmt.Sprint("lock/", i, "/mine"), fmt.Sprint("lock/", i, "/0"), true))
			}
			if i%(txnsPerSecond/checksPerSecond) == 0 {
				s.individualQueue.pop(checksPerSecond)
			}
			time.Sleep(time.Second / txnsPerSecond)
		}
		if tokens := s.limiters.Load().byTrigger[TriggerRead].Tokens(); tokens < 0 {
			t.Errorf("the read limiter is overdrawn by %.0f tokens", -tokens)
		}
	})
}

// A rejected write must be checked (etcd issue 18667), even if its key was
// recently checked for the untaken branch of another transaction.
func TestSampler_ChecksFailedWriteOfRecentlyCheckedKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newTestSampler(unlimitedRates)
		s.processCall(mutexTxnCall("k", "k", false))
		time.Sleep(2 * time.Second)
		drainQueue(s.individualQueue)

		rejected := mutexTxnCall("k", "k", false)
		rejected.Code = int(codes.OutOfRange)
		rejected.Responses = nil
		s.processCall(rejected)
		time.Sleep(10 * time.Second)
		if got := drainQueue(s.individualQueue); got != len(failedWriteDelays) {
			t.Errorf("got %d tasks, want %d", got, len(failedWriteDelays))
		}
	})
}

// An evicted task was never checked, so it must not suppress the next task for
// the same key.
func TestSampler_EvictedTaskIsNotVerified(t *testing.T) {
	s := newTestSampler(unlimitedRates, func(cfg *Config) { cfg.queueSize = 1 })
	observeRead := func(key string) {
		call := newCall(methodRange, &pb.RangeRequest{Key: []byte(key)}, &pb.RangeResponse{
			Header: &pb.ResponseHeader{Revision: 9, MemberId: 1},
			Count:  1,
			Kvs:    []*mvccpb.KeyValue{{Key: []byte(key), CreateRevision: 3, ModRevision: 3, Version: 1}},
		})
		call.observedAt = time.Now()
		s.processCall(call)
	}
	observeRead("a")
	observeRead("b") // This evicts the task for key a.
	s.individualQueue.pop(1)

	observeRead("a")
	if s.individualQueue.pop(1) == nil {
		t.Error("no task was queued for a key whose previous task was evicted")
	}
}
