package cluster

import (
	"context"
	"errors"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// ErrBatchUnsupported is returned by [Member.PinnedBatch] if the member is not known to handle
// read-only transactions safely. The member has read none of the keys, and the caller should use
// [Member.PinnedRange] instead.
var ErrBatchUnsupported = errors.New("the member is not known to handle read-only transactions safely")

// A KeyAtRevision identifies one read in a batch. Key must not be empty, and Revision must be
// positive.
type KeyAtRevision struct {
	Key      []byte
	Revision int64
}

// CanBatch reports whether [Member.PinnedBatch] would currently send a request. That requires a
// Status response on the current [Conn] in which the member reported that it is a voter and runs a
// version of etcd that a read-only transaction cannot crash. CanBatch does no I/O.
func (m *Member) CanBatch() bool { return m.canBatchOn(m.Conn()) }

func (m *Member) canBatchOn(c *Conn) bool { return c != nil && !m.IsLearner && c.canBatch.Load() }

// PinnedBatch reads one or more keys from the member's own store in a single read-only transaction,
// which adds no raft log entry and needs no quorum. etcd returns one Range response for each read,
// in the same order.
//
// The transaction fails as a whole if one revision is compacted or in the future, one key is
// forbidden, there are more reads than the member's --max-txn-ops allows, or the response exceeds
// [MaxResponseBytes]. The error is [ErrBatchUnsupported] if [Member.CanBatch] is false.
func (m *Member) PinnedBatch(ctx context.Context, reads []KeyAtRevision) Response[*pb.TxnResponse] {
	requests := make([]*pb.RangeRequest, len(reads))
	for i, read := range reads {
		requests[i] = &pb.RangeRequest{Key: read.Key, Revision: read.Revision, Serializable: true}
	}
	return m.sendBatch(ctx, requests)
}

// A RangeAtRevision identifies one count in a batch. Key must not be empty, and Revision must be positive.
type RangeAtRevision struct {
	Key, End []byte
	Revision int64
}

// CountBatch is like [Member.PinnedBatch], but counts the keys in each range, as [Member.CountKeys] does.
func (m *Member) CountBatch(ctx context.Context, ranges []RangeAtRevision) Response[*pb.TxnResponse] {
	requests := make([]*pb.RangeRequest, len(ranges))
	for i, r := range ranges {
		requests[i] = countRequest(r.Key, r.End, r.Revision)
	}
	return m.sendBatch(ctx, requests)
}

func (m *Member) sendBatch(ctx context.Context, requests []*pb.RangeRequest) Response[*pb.TxnResponse] {
	// Test and use the same Conn, because the member could restart with an older version in
	// between.
	conn := m.Conn()
	if !m.canBatchOn(conn) {
		return Response[*pb.TxnResponse]{Err: ErrBatchUnsupported}
	}

	txn := &pb.TxnRequest{Success: make([]*pb.RequestOp, len(requests))}
	for i, request := range requests {
		txn.Success[i] = &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: request}}
	}
	return invokeOn(ctx, m, conn, pb.KV_Txn_FullMethodName, txn, &pb.TxnResponse{})
}

// survivesFailedReadTxn reports whether the given version of etcd survives a read-only transaction
// that fails or is canceled while it is being executed.
//
// etcd 3.5 had two such bugs. It panicked when the read returned an error (etcd #14110), and it
// panicked when it logged the incomplete response of a slow request (etcd #14891). Both are fixed
// in 3.5.7 and 3.6.0. etcd 3.4.23 has only the second fix, but a read cannot fail there once its
// revision has been checked: 3.4 ignores the cancellation, and holds a lock that keeps a compaction
// from starting. Pre-releases and unrecognized versions are presumed to be affected.
func survivesFailedReadTxn(version string) bool {
	v := ParseVersion(version)
	// Any suffix, even a distribution's build number, makes the version count as unrecognized.
	// Rejecting a safe version only costs individual reads, while accepting an unsafe version could
	// crash the member.
	isPlainRelease := v.String() == version
	if !isPlainRelease || v.AtLeast("4.0.0") {
		return false
	}
	return v.AtLeast("3.5.7") || (v.AtLeast("3.4.23") && v.Before("3.5.0"))
}
