package simtest

import (
	"bytes"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/cluster"
)

// leaderRetryInterval is how often an RPC that needs a leader checks for one.
const leaderRetryInterval = 50 * time.Millisecond

// responseHeader returns a header with the given revision, or with the member's
// current revision if revision is zero.
func (m *Member) responseHeader(revision int64) *pb.ResponseHeader {
	if revision == 0 {
		revision = m.currentState().revision
	}
	return &pb.ResponseHeader{
		ClusterId: m.cluster.clusterID, MemberId: uint64(m.ID), Revision: revision, RaftTerm: m.appliedTerm(),
	}
}

// appliedTerm returns the term of the entry at the reported applied index.
func (m *Member) appliedTerm() uint64 {
	return m.log.entryAt(max(m.log.firstIndex, m.reportedAppliedIndex)).term
}

// serve handles the request args and fills in reply.
func (r *rpc) serve(method string, args, reply any) error {
	if txn, ok := args.(*pb.TxnRequest); ok && !r.conn.isClient {
		if err := r.member.checkTxnIsSafe(txn); err != nil {
			r.member.cluster.OnUnsafeTxn(err)
			return status.Error(codes.Internal, err.Error())
		}
	}
	if err := validateRequest(args, r.member.cluster.MaxTxnOps); err != nil {
		return err
	}

	// A learner serves only Status and serializable Range requests.
	switch req := args.(type) {
	case *pb.StatusRequest:
		r.serveStatus(reply.(*pb.StatusResponse))
		return nil
	case *pb.RangeRequest:
		return r.serveRange(req, reply.(*pb.RangeResponse))
	}
	var isLearner bool
	r.member.withCurrentState(func(time.Time) { isLearner = r.member.isLearner() })
	if isLearner {
		return rpctypes.ErrGRPCNotSupportedForLearner
	}

	switch req := args.(type) {
	case *grpc_health_v1.HealthCheckRequest:
		return r.serveHealthCheck(reply.(*grpc_health_v1.HealthCheckResponse))
	case *pb.LeaseLeasesRequest:
		r.serveLeaseLeases(reply.(*pb.LeaseLeasesResponse))
		return nil
	case *pb.MemberListRequest:
		return r.serveMemberList(req, reply.(*pb.MemberListResponse))
	case *pb.TxnRequest:
		if !r.conn.isClient {
			return r.serveBatch(req, reply.(*pb.TxnResponse))
		}
		if isReadOnlyTxn(req) {
			return r.serveReadOnlyTxn(req, reply.(*pb.TxnResponse))
		}
		return r.serveWrite(req, reply)
	case *pb.PutRequest, *pb.DeleteRangeRequest, *pb.CompactionRequest, *pb.LeaseGrantRequest, *pb.LeaseRevokeRequest:
		return r.serveWrite(req, reply)
	}
	return status.Error(codes.Unimplemented, "unknown method "+method)
}

// serveStatus handles a Status request. etcd reads the revision, the commit
// index and the applied index in that order and not atomically, so some
// responses combine values from different moments.
func (r *rpc) serveStatus(resp *pb.StatusResponse) {
	m := r.member
	var pause time.Duration
	m.withCurrentState(func(time.Time) {
		resp.Header = m.responseHeader(0)
		resp.Version = m.cluster.Version
		resp.Leader = uint64(m.knownLeaderID())
		resp.Errors = m.alarms
		if resp.Leader == 0 {
			resp.Errors = append(slices.Clone(resp.Errors), "etcdserver: no leader")
		}
		resp.RaftTerm = resp.Header.RaftTerm
		resp.IsLearner = m.isLearner()
		resp.RaftIndex = m.commitIndex()
		resp.RaftAppliedIndex = m.reportedAppliedIndex
		if m.cluster.rng.Uint32()%4 == 0 {
			pause = 1 + m.cluster.randomDelay(time.Millisecond)
		}
	})

	if pause == 0 {
		return
	}
	time.Sleep(pause)
	m.withCurrentState(func(time.Time) { resp.RaftIndex = m.commitIndex() })
	time.Sleep(pause)
	m.withCurrentState(func(time.Time) { resp.RaftAppliedIndex = m.reportedAppliedIndex })
}

// serveHealthCheck handles a gRPC health check, which fails if the request
// requires a leader and the member knows none.
func (r *rpc) serveHealthCheck(resp *grpc_health_v1.HealthCheckResponse) error {
	var hasLeader bool
	r.member.withCurrentState(func(time.Time) { hasLeader = r.member.knownLeaderID() != 0 })
	md, _ := metadata.FromOutgoingContext(r.ctx)
	if !hasLeader && slices.Contains(md.Get(rpctypes.MetadataRequireLeaderKey), rpctypes.MetadataHasLeader) {
		return rpctypes.ErrGRPCNoLeader
	}
	resp.Status = grpc_health_v1.HealthCheckResponse_SERVING
	return nil
}

func (r *rpc) serveLeaseLeases(resp *pb.LeaseLeasesResponse) {
	m := r.member
	m.withCurrentState(func(time.Time) {
		resp.Header = m.responseHeader(0)
		for _, id := range m.currentState().leases {
			resp.Leases = append(resp.Leases, &pb.LeaseStatus{ID: id})
		}
	})
}

func (r *rpc) serveMemberList(req *pb.MemberListRequest, resp *pb.MemberListResponse) error {
	if req.GetLinearizable() && r.supportsLinearizableMemberList() {
		if err := r.waitForReadIndex(); err != nil {
			return err
		}
	}
	m := r.member
	m.withCurrentState(func(time.Time) {
		resp.Header = m.responseHeader(0)
		resp.Members = m.currentState().members
	})
	return nil
}

// supportsLinearizableMemberList reports whether the member runs etcd 3.5 or
// later. Earlier versions always return their local member list.
func (r *rpc) supportsLinearizableMemberList() bool {
	c := r.member.cluster
	c.mu.Lock()
	defer c.mu.Unlock()
	return cluster.ParseVersion(c.Version).AtLeast("3.5.0")
}

// serveRange handles a Range request. If the range contains a key given to
// [Member.CrashOnRead], it crashes the member, which makes the call fail while
// the response is in transit.
func (r *rpc) serveRange(req *pb.RangeRequest, resp *pb.RangeResponse) error {
	if !req.GetSerializable() {
		if err := r.waitForReadIndex(); err != nil {
			return err
		}
	}

	m := r.member
	var (
		crashes bool
		err     error
	)
	m.withCurrentState(func(time.Time) {
		if !r.conn.isClient && m.isForbidden(req) {
			err = rpctypes.ErrGRPCPermissionDenied
			return
		}
		crashes = m.crashesOn(req)
		if crashes {
			return
		}
		if m.readErr != nil {
			err = m.readErr
			return
		}
		state := m.currentState()
		err = m.store.readRange(state.revision, state.compactRevision, req, resp)
		if err == nil {
			resp.Header = m.responseHeader(0)
		}
	})
	if crashes {
		m.crash()
	}
	return err
}

// crashesOn reports whether serving req makes the member exit. A count-only request is safe,
// because etcd answers it from the index without reading any record.
func (m *Member) crashesOn(req *pb.RangeRequest) bool {
	return len(m.crashKeys) > 0 && !req.GetCountOnly() &&
		slices.ContainsFunc(m.store.keysInRange(req.GetKey(), req.GetRangeEnd()), m.isCrashKey)
}

// isCrashKey reports whether reading k makes the member exit.
func (m *Member) isCrashKey(k *keyHistory) bool {
	return slices.ContainsFunc(m.crashKeys, func(name []byte) bool { return bytes.Equal(name, k.name) })
}

// waitForReadIndex makes a read linearizable. It waits for a leader, and then
// until the member has applied all entries that were committed at that point.
func (r *rpc) waitForReadIndex() error {
	m := r.member
	for {
		var (
			readIndex uint64
			isLearner bool
		)
		m.withCurrentState(func(time.Time) {
			isLearner = m.isLearner()
			if m.servesStaleReads && !isLearner {
				readIndex = m.stateIndex()
			} else if m.canPropose() {
				readIndex = m.log.lastIndex()
			}
		})
		if isLearner {
			return rpctypes.ErrGRPCNotSupportedForLearner
		}
		if readIndex > 0 {
			return r.waitForApply(readIndex)
		}
		if err := r.sleepAndAwaitMember(leaderRetryInterval); err != nil {
			return err
		}
	}
}

// waitForApply waits until the member has applied the entry at index.
func (r *rpc) waitForApply(index uint64) error {
	for {
		var (
			delay     time.Duration
			isApplied bool
		)
		r.member.withCurrentState(func(now time.Time) {
			var retryAt time.Time
			retryAt, isApplied = r.member.checkApplied(index, now)
			delay = retryAt.Sub(now)
		})
		if isApplied {
			return nil
		}
		if err := r.sleepAndAwaitMember(max(delay, 0)); err != nil {
			return err
		}
	}
}

// serveWrite commits request, waits until the member has applied it, and
// responds with the result that the member's own store produced.
func (r *rpc) serveWrite(request, reply any) error {
	m := r.member
	if grant, ok := request.(*pb.LeaseGrantRequest); ok && grant.GetID() == 0 {
		m.withCurrentState(func(time.Time) {
			request = &pb.LeaseGrantRequest{TTL: grant.GetTTL(), ID: 1 + m.cluster.rng.Int64N(1<<62)}
		})
	}
	index, err := r.propose(request)
	if err != nil {
		return err
	}
	if err := r.waitForApply(index); err != nil {
		return err
	}

	m.withCurrentState(func(time.Time) {
		if index < m.store.firstIndex || index > m.store.lastIndex() {
			err = rpctypes.ErrGRPCTimeout
			return
		}
		state := m.store.stateAt(index)
		err = state.err
		if err == nil {
			err = m.copyResponse(state.response, reply)
		}
	})
	return err
}

// propose waits for a leader, commits request, and returns its index.
func (r *rpc) propose(request any) (uint64, error) {
	m := r.member
	for {
		var index uint64
		m.withCurrentState(func(now time.Time) {
			if m.canPropose() {
				index = m.cluster.appendEntry(request, now)
			}
		})
		if index != 0 {
			return index, nil
		}
		if err := r.sleepAndAwaitMember(leaderRetryInterval); err != nil {
			return 0, err
		}
	}
}

// copyResponse copies the result of an entry to reply, with this member's
// header. The result belongs to a store that other members may share, so it is
// not modified.
func (m *Member) copyResponse(result proto.Message, reply any) error {
	switch src := result.(type) {
	case nil:
		// An injected fault made the member skip the entry.
		return rpctypes.ErrGRPCTimeout
	case *pb.PutResponse:
		dst := reply.(*pb.PutResponse)
		dst.Header = m.responseHeader(src.Header.Revision)
		dst.PrevKv = src.PrevKv
	case *pb.DeleteRangeResponse:
		dst := reply.(*pb.DeleteRangeResponse)
		dst.Header = m.responseHeader(src.Header.Revision)
		dst.Deleted = src.Deleted
		dst.PrevKvs = src.PrevKvs
	case *pb.TxnResponse:
		dst := reply.(*pb.TxnResponse)
		dst.Header = m.responseHeader(src.Header.Revision)
		dst.Succeeded = src.Succeeded
		dst.Responses = src.Responses
	case *pb.CompactionResponse:
		reply.(*pb.CompactionResponse).Header = m.responseHeader(src.Header.Revision)
	case *pb.LeaseGrantResponse:
		dst := reply.(*pb.LeaseGrantResponse)
		dst.Header = m.responseHeader(0)
		dst.ID = src.ID
		dst.TTL = src.TTL
	case *pb.LeaseRevokeResponse:
		reply.(*pb.LeaseRevokeResponse).Header = m.responseHeader(0)
	default:
		return fmt.Errorf("unexpected response type %T", src)
	}
	return nil
}

// isReadOnlyTxn reports whether both branches of req contain only Range
// operations.
func isReadOnlyTxn(req *pb.TxnRequest) bool {
	return !slices.ContainsFunc(slices.Concat(req.GetSuccess(), req.GetFailure()), func(op *pb.RequestOp) bool {
		return op.GetRequestRange() == nil
	})
}

// serveReadOnlyTxn handles a read-only transaction, which does not go through
// the log. It is linearizable unless all of its reads are serializable.
func (r *rpc) serveReadOnlyTxn(req *pb.TxnRequest, resp *pb.TxnResponse) error {
	isLinearizable := func(op *pb.RequestOp) bool { return !op.GetRequestRange().GetSerializable() }
	if slices.ContainsFunc(slices.Concat(req.GetSuccess(), req.GetFailure()), isLinearizable) {
		if err := r.waitForReadIndex(); err != nil {
			return err
		}
	}

	m := r.member
	var err error
	m.withCurrentState(func(time.Time) {
		state := m.currentState()
		txn := &writeTxn{store: m.store, baseRevision: state.revision}
		path := txn.compareToPath(req)
		_, err = txn.checkTxn(req, path, state.compactRevision)
		if err != nil {
			return
		}

		resp.Succeeded = path[0]
		for _, op := range txnBranch(req, path[0]) {
			rangeResp := &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: state.revision}}
			// checkTxn has already validated the revision.
			_ = m.store.readRange(state.revision, state.compactRevision, op.GetRequestRange(), rangeResp)
			resp.Responses = append(resp.Responses,
				&pb.ResponseOp{Response: &pb.ResponseOp_ResponseRange{ResponseRange: rangeResp}})
		}
		resp.Header = m.responseHeader(state.revision)
	})
	return err
}

// WatchEventsSince returns the events that a watcher of all keys on this member
// would receive for the entries after afterIndex. Pass the returned lastIndex
// to the next call. There are no events if afterIndex is zero or is no longer
// available. If the member is not serving, lastIndex is zero.
func (m *Member) WatchEventsSince(afterIndex uint64) (resp *pb.WatchResponse, lastIndex uint64) {
	resp = &pb.WatchResponse{}
	m.withCurrentState(func(time.Time) {
		if !m.isServing || !m.isUp || m.isPaused() {
			return
		}
		lastIndex = m.stateIndex()
		resp.Header = m.responseHeader(0)
		if afterIndex == 0 || afterIndex > lastIndex || afterIndex < m.store.firstIndex {
			return
		}
		for index := afterIndex + 1; index <= lastIndex; index++ {
			resp.Events = append(resp.Events, m.store.stateAt(index).events...)
		}
	})
	return resp, lastIndex
}
