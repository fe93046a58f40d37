package preflight

// This file finds the reads of a transaction that only the client's member could reject.

import (
	"bytes"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster"
)

// preflightOf returns the preflight of txn, which has no reads if none is needed. A read in a nested transaction is
// harmless, because every member executes it.
func preflightOf(txn *pb.TxnRequest, token string) cluster.Preflight {
	// etcd checks the permissions of both branches, whichever runs.
	mayBeDenied := token != "" && (mayWrite(txn.GetSuccess()) || mayWrite(txn.GetFailure()))

	riskyReads := func(branch []*pb.RequestOp) (reads []*pb.RangeRequest) {
		writes := mayWrite(branch)
		for _, op := range branch {
			switch read := op.GetRequestRange(); {
			case read == nil:
			case writes && read.GetRevision() != 0:
				reads = append(reads, read)
			case mayBeDenied && !isCompared(read, txn):
				// The revision cannot do harm in this branch.
				reads = append(reads, &pb.RangeRequest{Key: read.GetKey(), RangeEnd: read.GetRangeEnd()})
			}
		}
		return reads
	}
	return cluster.Preflight{
		Compare: txn.GetCompare(), Success: riskyReads(txn.GetSuccess()), Failure: riskyReads(txn.GetFailure()),
		Token: token,
	}
}

func mayWrite(branch []*pb.RequestOp) bool {
	return slices.ContainsFunc(branch, func(op *pb.RequestOp) bool { return op.GetRequestRange() == nil })
}

// isCompared reports whether txn compares the keys of read. Every member checks the permission for a comparison,
// so a compare-and-swap needs no preflight.
func isCompared(read *pb.RangeRequest, txn *pb.TxnRequest) bool {
	return slices.ContainsFunc(txn.GetCompare(), func(c *pb.Compare) bool {
		return bytes.Equal(c.GetKey(), read.GetKey()) && bytes.Equal(c.GetRangeEnd(), read.GetRangeEnd())
	})
}

func readsAtRevision(p cluster.Preflight) bool {
	hasRevision := func(read *pb.RangeRequest) bool { return read.GetRevision() != 0 }
	return slices.ContainsFunc(p.Success, hasRevision) || slices.ContainsFunc(p.Failure, hasRevision)
}

// hasHarmlessReadAtRevision reports whether txn can fail on a revision without damaging its member, because the read
// is nested, or its branch does not write.
func hasHarmlessReadAtRevision(txn *pb.TxnRequest, isNested bool) bool {
	for _, branch := range [...][]*pb.RequestOp{txn.GetSuccess(), txn.GetFailure()} {
		isHarmless := isNested || !mayWrite(branch)
		for _, op := range branch {
			if inner := op.GetRequestTxn(); inner != nil && hasHarmlessReadAtRevision(inner, true) {
				return true
			}
			if isHarmless && op.GetRequestRange().GetRevision() != 0 {
				return true
			}
		}
	}
	return false
}
