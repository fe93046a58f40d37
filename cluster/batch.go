package cluster

import (
	"context"
	"errors"
	"regexp"
	"strconv"
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

// ErrBatchUnsupported is returned by [Member.PinnedBatch] if the
// member is not known to handle read-only transactions safely. The member has
// read none of the keys, and the caller should use [Member.PinnedRange]
// instead.
var ErrBatchUnsupported = errors.New("the member is not known to handle read-only transactions safely")

// A KeyAtRevision identifies one read in a batch. Key must not be empty, and
// Revision must be positive.
type KeyAtRevision struct {
	Key      []byte
	Revision int64
}

// CanBatch reports whether [Member.PinnedBatch] would currently send a
// request. That requires a Status response from the current connection epoch in
// which the member reported that it is a voter and runs a version of etcd that
// a read-only transaction cannot crash. CanBatch does no I/O.
func (m *Member) CanBatch() (canSendReadTxn bool) { return m.isReadTxnSafeOnConn(m.Epoch()) }

// isReadTxnSafeOnConn reports whether connEpoch identifies the current
// connection to the member, and the member has reported on that connection that
// it is a voter and runs a version of etcd that a read-only transaction cannot
// crash.
func (m *Member) isReadTxnSafeOnConn(connEpoch uint64) bool {
	return connEpoch != 0 && !m.IsLearner && m.conn.readTxnSafeConnEpoch.Load() == connEpoch && m.Epoch() == connEpoch
}

// PinnedBatch reads one or more keys from the member's own store in a
// single read-only transaction, which adds no raft log entry and needs no
// quorum. etcd returns one Range response for each read, in the same order.
//
// The transaction fails as a whole if one revision is compacted or in the
// future, one key is forbidden, there are more reads than the member's
// --max-txn-ops allows, or the response exceeds [MaxResponseBytes]. The error
// is [ErrBatchUnsupported] if [Member.CanBatch] is false, or if the epoch
// changes before the request is sent.
func (m *Member) PinnedBatch(ctx context.Context, reads []KeyAtRevision) Response[*pb.TxnResponse] {
	guard := &readTxnVersionGuard{member: m, versionCheckConnEpoch: m.Epoch()}
	if !m.isReadTxnSafeOnConn(guard.versionCheckConnEpoch) {
		return Response[*pb.TxnResponse]{Err: ErrBatchUnsupported, Epoch: m.conn.epoch.Load()}
	}

	req := &pb.TxnRequest{Success: make([]*pb.RequestOp, len(reads))}
	for i, read := range reads {
		req.Success[i] = &pb.RequestOp{Request: &pb.RequestOp_RequestRange{
			RequestRange: &pb.RangeRequest{Key: read.Key, Revision: read.Revision, Serializable: true},
		}}
	}
	resp := invoke(ctx, m, pb.NewKVClient(m.conn.client).Txn, req, grpc.PerRPCCredentials(guard))
	if guard.didPreventSend.Load() {
		// The guard aborted the call with ErrBatchUnsupported before it was sent,
		// and gRPC converted that to a status error. Restore the original, so that
		// the caller can recognize it.
		resp.Err = ErrBatchUnsupported
	}
	return resp
}

// A readTxnVersionGuard keeps a transaction from being sent in any epoch other
// than the one in which the member's version was checked.
//
// A check before the call is not enough. gRPC holds a call while it reconnects,
// and repeats one that the server did not process, so the request could reach a
// process that has been downgraded in the meantime. The guard therefore poses
// as per-call credentials, which gRPC consults for every attempt, after it has
// chosen the connection and before it sends anything. An epoch starts when its
// connection is dialed, so the guard sees the change if that connection is new.
type readTxnVersionGuard struct {
	member                *Member
	versionCheckConnEpoch uint64
	didPreventSend        atomic.Bool
}

// GetRequestMetadata adds no metadata. It returns [ErrBatchUnsupported], which
// makes gRPC abort the call, if the version check no longer applies.
func (g *readTxnVersionGuard) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	if !g.member.isReadTxnSafeOnConn(g.versionCheckConnEpoch) {
		g.didPreventSend.Store(true)
		return nil, ErrBatchUnsupported
	}
	return nil, nil
}

func (*readTxnVersionGuard) RequireTransportSecurity() bool { return false }

// recordReadTxnSafety records in c.readTxnSafeConnEpoch whether reads may be
// batched in transactions, which requires that resp shows a voter with a
// version of etcd that they cannot crash. connEpoch identifies the connection
// that must have carried both the Status request and its response.
func (c *endpointConn) recordReadTxnSafety(resp *pb.StatusResponse, connEpoch uint64) {
	if resp.GetIsLearner() || !survivesFailedReadTxn(resp.GetVersion()) {
		connEpoch = 0
	}
	c.readTxnSafeConnEpoch.Store(connEpoch)
}

// etcd3Release matches the version of a final release of etcd 3, and captures
// its minor and patch numbers.
var etcd3Release = regexp.MustCompile(`^3\.(\d{1,4})\.(\d{1,4})$`)

// survivesFailedReadTxn reports whether the given version of etcd survives a
// read-only transaction that fails or is canceled while it is being executed.
//
// etcd 3.5 panicked on the error itself (etcd #14110), and later when it logged
// the incomplete response of a slow request (etcd #14891). Both are fixed in
// 3.5.7 and 3.6.0. etcd 3.4.23 has only the second fix, but a read cannot fail
// there once its revision has been checked: 3.4 ignores the cancellation, and
// holds a lock that keeps a compaction from starting. Pre-releases and
// unrecognized versions are presumed to be affected.
func survivesFailedReadTxn(version string) bool {
	match := etcd3Release.FindStringSubmatch(version)
	if match == nil {
		return false
	}
	// The pattern admits only numbers that can be parsed.
	minor, _ := strconv.Atoi(match[1])
	patch, _ := strconv.Atoi(match[2])
	return minor >= 6 || minor == 5 && patch >= 7 || minor == 4 && patch >= 23
}
