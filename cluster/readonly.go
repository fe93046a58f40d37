package cluster

import (
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
)

// checkReadOnly returns an error unless method is one of the reads that Parallax uses. Txn and
// Alarm can either read or write, depending on the request: Txn is allowed only for a batch of
// reads or a [Preflight], and Alarm never is. Authenticate appends an entry to the raft log, but changes no data.
// req is nil for a stream.
func checkReadOnly(method string, req any) error {
	switch method {
	case pb.KV_Txn_FullMethodName:
		if txn, ok := req.(*pb.TxnRequest); ok && (isReadBatch(txn) || isPreflight(txn)) {
			return nil
		}
	case grpc_health_v1.Health_Check_FullMethodName,
		pb.Auth_Authenticate_FullMethodName,
		pb.KV_Range_FullMethodName,
		pb.Lease_LeaseLeases_FullMethodName,
		pb.Cluster_MemberList_FullMethodName,
		pb.Maintenance_Status_FullMethodName,
		pb.Maintenance_Snapshot_FullMethodName,
		pb.Watch_Watch_FullMethodName:
		return nil
	}
	return status.Errorf(codes.FailedPrecondition, "refusing to call %s on a read-only connection", method)
}

// isReadBatch reports whether txn has no compares and no failure branch, and consists of one or
// more serializable reads of a single key at an explicit revision. etcd serves such a transaction
// from the member's own store. One that also contained a write would go through the raft log, where
// a read at a compacted revision can make the members diverge (etcd #18667).
func isReadBatch(txn *pb.TxnRequest) bool {
	if len(txn.GetCompare()) > 0 || len(txn.GetFailure()) > 0 || len(txn.GetSuccess()) == 0 {
		return false
	}
	for _, op := range txn.GetSuccess() {
		read := op.GetRequestRange() // nil for any other operation
		isSingleKey := len(read.GetKey()) > 0 && len(read.GetRangeEnd()) == 0
		if !isSingleKey || !read.GetSerializable() || read.GetRevision() <= 0 {
			return false
		}
	}
	return true
}

// isPreflight reports whether txn has one or more operations, all of which only count keys. etcd serves
// such a transaction without the raft log. It would not if there were a nested transaction.
func isPreflight(txn *pb.TxnRequest) bool {
	ops := slices.Concat(txn.GetSuccess(), txn.GetFailure())
	return len(ops) > 0 && !slices.ContainsFunc(ops, func(op *pb.RequestOp) bool {
		return !op.GetRequestRange().GetCountOnly()
	})
}
