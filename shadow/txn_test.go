package shadow

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/assert"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/sampler"
)

// Transactions spread corruption, because a member with a different value for a
// compared key executes the other branch. Every key in a transaction is
// therefore checked, whether or not it was written.
func TestDetector_ChecksEveryKeyInTransaction(t *testing.T) {
	t.Parallel()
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
			synctest.Test(t, func(t *testing.T) {
				f := newDetectorFixture(t)
				f.setKeys(0, "k")
				f.setKeys(1, "k")
				f.setKeys(2, "k", "stray")
				m := f.cluster.Members[0]
				resp := &pb.TxnResponse{Header: responseHeader(m, 7), Succeeded: true}
				f.observe(newCall(pb.KV_Txn_FullMethodName, txn, resp))

				f.waitForDivergence()
				if f.incident.RescanAfter().IsZero() {
					t.Error("the divergence did not cause a full scan to be requested")
				}
				f.checkOnlyDivergentKey("stray")
			})
		})
	}
}

func putOps(n int) (ops []*pb.RequestOp) {
	for i := range n {
		ops = append(ops, putOp(fmt.Sprint("k", i)))
	}
	return ops
}

func TestDetector_NamesEveryKeyOfRejectedTransaction(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newDetectorFixture(t)
		f.waitForBatchSupport()
		f.dropKeysOnThirdMember()
		f.observe(f.rejectedTxnCall(putOps(100)...))
		f.waitForDivergence()
		f.waitFor("100 findings", func() bool { return len(f.events.ofType(incident.Found)) >= 100 })
	})
}

func TestDetector_ReadsKeysOfTransactionInOneBatch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const numKeys = 100
		f := newDetectorFixture(t)
		f.waitForBatchSupport()
		header := responseHeader(f.cluster.Members[0], 7)
		result := &pb.ResponseOp{Response: &pb.ResponseOp_ResponsePut{ResponsePut: &pb.PutResponse{Header: header}}}
		resp := &pb.TxnResponse{Header: header, Succeeded: true}
		resp.Responses = slices.Repeat([]*pb.ResponseOp{result}, numKeys)
		f.observe(newCall(pb.KV_Txn_FullMethodName, &pb.TxnRequest{Success: putOps(numKeys)}, resp))

		got := f.waitAndCountChecks(numKeys, sampler.TriggerWrite, divergence.Consistent, "")
		f.stopDetector()
		numWrites := sumMetric(t, f.registry, "parallax_shadow_verified_writes_total")
		assert.InDelta(t, numKeys, got, 0, "verified keys")
		assert.InDelta(t, 1, numWrites, 0, "verified writes")
		assert.Equal(t, 1, f.numReads(1), "reads")
	})
}

// Reading a record that the client did not read may crash a member.
func TestDetector_DropsUnreadKeyUnlessVoterCanBeSpared(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newDetectorFixture(t)
		f.cluster.Members[2].Stop()
		f.waitFor("no voter to spare", func() bool { return f.breaker.Status() != compare.OK })
		f.observe(f.rejectedTxnCall(putOp("a")))
		f.waitFor("the key to be dropped", func() bool { return f.numDropped("unsafe") == 1 })
		if got := f.numReads(0) + f.numReads(1); got != 0 {
			t.Errorf("got %d reads, want 0", got)
		}
	})
}
