package shadow

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/shadow/sampler"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// Transactions spread corruption, because a member with a different value for a
// compared key executes the other branch. Every key in a transaction is
// therefore checked, whether or not it was written.
func TestDetector_ChecksEveryKeyInTransaction(t *testing.T) {
	compare := func(key string) []*pb.Compare { return []*pb.Compare{{Key: []byte(key)}} }
	ops := func(ops ...*pb.RequestOp) []*pb.RequestOp { return ops }
	for name, txn := range map[string]*pb.TxnRequest{
		"compared": {
			Compare: compare("stray"),
			Success: ops(putOp("k")),
		},
		"written in the untaken branch": {
			Compare: compare("k"),
			Success: ops(putOp("k")),
			Failure: ops(putOp("stray")),
		},
		"read in the untaken branch": {
			Compare: compare("k"),
			Success: ops(putOp("k")),
			Failure: ops(rangeOp("stray")),
		},
		"read together with a write": {
			Success: ops(putOp("k"), rangeOp("stray")),
		},
		"compared in a nested transaction": {
			Success: ops(putOp("k"), nestedTxnOp(&pb.TxnRequest{Compare: compare("stray")})),
		},
		"written in a nested transaction": {
			Success: ops(nestedTxnOp(&pb.TxnRequest{Failure: ops(putOp("stray"))})),
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := newDetectorFixture(t)
			f.setKeys(0, "k")
			f.setKeys(1, "k")
			f.setKeys(2, "k", "stray")
			m := f.cluster.Members[0]
			resp := &pb.TxnResponse{Header: responseHeader(m, 7), Succeeded: true}
			f.Sampler().Observe(callServedBy(m, pb.KV_Txn_FullMethodName, txn, resp))

			f.waitForDivergence()
			if f.incident.RescanAfter().IsZero() {
				t.Error("the divergence did not cause a full scan to be requested")
			}
			f.checkOnlyDivergentKey("stray", "C")
		})
	}
}

func TestDetector_ChecksRejectedWriteFourTimes(t *testing.T) {
	// The member that rejected the transaction has not applied it, so it lags.
	f := newFixtureWithLaggingMember(t, 0)
	f.Sampler().Observe(f.rejectedTxnCall(
		&pb.RequestOp{Request: &pb.RequestOp_RequestPut{
			RequestPut: &pb.PutRequest{Key: []byte("k2"), Value: []byte("x")},
		}},
		&pb.RequestOp{Request: &pb.RequestOp_RequestRange{
			RequestRange: &pb.RangeRequest{Key: []byte("k1"), Revision: 1e6},
		}},
	))
	if got := f.waitAndCountChecks(4, sampler.TriggerFailedWrite, verify.Consistent, ""); got != 4 {
		t.Errorf("got %v consistent checks, want 4 at the highest common revision", got)
	}
}
