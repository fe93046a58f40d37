package cluster

import (
	"context"
	"errors"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// A Member is an etcd member in a [View]. Its fields do not change, but its methods report the
// current state of the connection and send requests over it. They are safe for concurrent use.
type Member struct {
	ID   quorum.MemberID
	Name string
	// URL is the endpoint that requests are sent to. It is empty if the member has no usable
	// endpoint; [Tracker.MemberProblem] then returns the reason.
	URL       string
	IsLearner bool

	clusterID uint64
	tracker   *Tracker
	prober    *prober // never nil
	problem   Problem // set if the member has no usable endpoint
}

// Conn returns the connection on which the member has identified itself. It returns nil if there is
// no such connection, if the connection has ended, or if the endpoint has become foreign. The next
// probe replaces a connection that has ended.
func (m *Member) Conn() *Conn { return m.connIn(m.prober.state.Load()) }

func (m *Member) connIn(state *probeState) *Conn {
	// The prober follows the endpoint, where a different member may have appeared since the View
	// was built.
	if state.identity != (identity{m.clusterID, m.ID}) || !state.statusConn.Alive() || m.prober.isForeign.Load() {
		return nil
	}
	return state.statusConn
}

// A ProbeResult is the cached state of a member, which is available without sending a request.
type ProbeResult struct {
	// Status is the latest Status response that a probe received, or nil if there has been none. It
	// is kept when later requests fail.
	Status *pb.StatusResponse
	// RequestedAt is when the request for Status was sent.
	RequestedAt time.Time
	// Liveness is the result of [Member.Liveness], from the same probe as the other fields.
	Liveness Liveness
	// VerifiedAt is when the member's data last matched that of other members, or zero if it has
	// not been compared successfully yet.
	VerifiedAt time.Time
	// IsLeaderless and IsStalled are set only after at least two consecutive failed probes.
	// IsLeaderless means that the member last reported having no leader. IsStalled means that its
	// linearizable read timed out, or that its health check returned NOT_SERVING.
	// [Member.WouldStall], in contrast, covers only the timeout, and needs only one probe.
	IsLeaderless, IsStalled bool
	// ReadDuration is the median time that the recent linearizable reads took, up to the probe's
	// timeout. It is zero if none were sent, or the member is not responding.
	ReadDuration time.Duration
	// CertificateExpiry is when the server certificate from the latest TLS handshake expires. It is
	// zero if there has been no handshake.
	CertificateExpiry time.Time
}

// LastProbe returns the cached state of the member. It does no I/O.
func (m *Member) LastProbe() ProbeResult {
	state := m.prober.state.Load()
	result := ProbeResult{Liveness: m.liveness(state)}
	// Do not return the status of a different member that has taken over the endpoint.
	if state.clusterID == m.clusterID && state.memberID == m.ID {
		result.Status = state.status
		result.RequestedAt = state.statusRequestedAt
	}

	if last := state.last; !last.passed && state.streak > 1 {
		result.IsLeaderless = last.isLeaderless
		result.IsStalled = last.health == healthStalled || last.health == healthNotServing
	}
	if result.Liveness >= Responding {
		result.ReadDuration = state.reads.median()
	}

	if expiry := m.prober.certificateExpiry.Load(); expiry != nil {
		result.CertificateExpiry = *expiry
	}
	if v := m.prober.verified.Load(); v != nil && v.memberID == m.ID {
		result.VerifiedAt = v.verifiedAt
	}
	return result
}

// Liveness returns how far Parallax currently gets with the member. It does no I/O.
func (m *Member) Liveness() Liveness { return m.liveness(m.prober.state.Load()) }

func (m *Member) liveness(state *probeState) Liveness {
	switch probed := state.last.liveness(); {
	case probed < Responding || m.connIn(state) == nil:
		return probed
	case state.status.GetLeader() == 0:
		return Connected
	}
	return Up
}

// RoundTripTime estimates the network distance to the member as the shortest of the recent Status
// requests, or returns zero if there were none. Unlike [ProbeResult.ReadDuration], it does not
// include the member's own distance to the leader.
func (m *Member) RoundTripTime() time.Duration {
	if recent := m.prober.state.Load().roundTrips; len(recent) > 0 {
		return slices.Min(recent)
	}
	return 0
}

// WouldStall reports whether the last probe's linearizable read timed out although the member
// otherwise appeared healthy, so another linearizable request would probably block. It is always
// false if [Config.OnRoutes] is nil, because the probes then send no reads.
func (m *Member) WouldStall() bool { return m.prober.state.Load().last.health == healthStalled }

// MarkVerified records that the member's data matched that of other members at the given time.
func (m *Member) MarkVerified(at time.Time) {
	m.prober.verified.Store(&verification{memberID: m.ID, verifiedAt: at})
}

// A verification records when a member's data last matched that of other members. It includes the
// ID because a different member may later respond at the same URL.
type verification struct {
	memberID   quorum.MemberID
	verifiedAt time.Time
}

// A Response is the result of one request to a member.
type Response[T any] struct {
	// Body is nil if Err is set.
	Body T
	// Err is the error that the member or gRPC returned.
	Err error
	// Conn identifies the process that responded. It may be nil if Err is set.
	Conn *Conn
	// ConnLost reports whether the connection broke while the request was in flight. The request
	// may have crashed the member: etcd exits when it reads a record that is in its index but
	// missing from its backend.
	ConnLost bool
	// Bytes is the encoded size of Body.
	Bytes int
}

// AcquireRequestSlot waits for the member's request slot, a semaphore that limits its users to one
// request in flight (the bounded load guarantee in docs/design/guarantees.md). It returns ctx.Err()
// if ctx ends first. Otherwise, the caller must call release exactly once, after its request has
// returned. The methods that send requests do not acquire the slot themselves.
func (m *Member) AcquireRequestSlot(ctx context.Context) (release func(), err error) {
	select {
	case m.prober.requestSlot <- struct{}{}:
		return func() { <-m.prober.requestSlot }, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// PinnedRange reads the range [key, end), or only key if end is empty, from the member's own store.
// The read is pinned to the given revision; the name is unrelated to the pinned cluster.
//
// It returns at most limit keys; zero means no limit. The limit does not bound how much of its
// index etcd walks; only end does.
func (m *Member) PinnedRange(ctx context.Context, key, end []byte, revision, limit int64) Response[*pb.RangeResponse] {
	// Always use the default order, ascending by key, and no filters. With an explicit sort, the
	// order of ties depends on the Go version that the member was built with.
	return m.sendRange(ctx,
		&pb.RangeRequest{Key: key, RangeEnd: end, Revision: revision, Limit: limit, Serializable: true})
}

// PinnedRangeKeysOnly is like [Member.PinnedRange] but omits the values, for ranges that are too
// large to read in full. etcd 3.7 and later also omit the lease IDs (etcd #22209).
func (m *Member) PinnedRangeKeysOnly(
	ctx context.Context, key, end []byte, revision, limit int64,
) Response[*pb.RangeResponse] {
	return m.sendRange(ctx,
		&pb.RangeRequest{Key: key, RangeEnd: end, Revision: revision, Limit: limit, Serializable: true, KeysOnly: true})
}

// CountKeys counts the keys in [key, end) at the given revision. etcd serves the request from its
// index, so a damaged record cannot crash it.
func (m *Member) CountKeys(ctx context.Context, key, end []byte, revision int64) Response[*pb.RangeResponse] {
	return m.sendRange(ctx, countRequest(key, end, revision))
}

func countRequest(key, end []byte, revision int64) *pb.RangeRequest {
	return &pb.RangeRequest{Key: key, RangeEnd: end, Revision: revision, Serializable: true, CountOnly: true}
}

// Status requests the member's status. Learners serve this request too. The response is not atomic:
// etcd reads the revision first, then the commit index and then the applied index.
func (m *Member) Status(ctx context.Context) Response[*pb.StatusResponse] {
	requestedAt := time.Now()
	resp := invokeOn(ctx, m, m.Conn(), pb.Maintenance_Status_FullMethodName,
		&pb.StatusRequest{}, &pb.StatusResponse{})
	if resp.Err == nil {
		m.tracker.notifyStatus(resp.Conn, resp.Body, requestedAt)
	}
	return resp
}

// nonexistentKey is a key that no client is expected to write. It is covered by a READ permission
// on the whole key space, which starts at "\x00".
const nonexistentKey = "\x00parallax\x00absent"

// LinearizableRevision sends a linearizable count-only read of a key that does not exist. The
// response header holds the member's revision after it has applied everything that the cluster had
// committed when the request arrived.
//
// The request adds no raft log entry. A learner rejects it, and a member without a leader waits
// until there is one.
func (m *Member) LinearizableRevision(ctx context.Context) Response[*pb.RangeResponse] {
	return m.sendRange(ctx, newLinearizableRequest())
}

func newLinearizableRequest() *pb.RangeRequest {
	return &pb.RangeRequest{Key: []byte(nonexistentKey), CountOnly: true}
}

// MaxLeaseListBytes limits the size of a LeaseLeases response to about 1.4 million leases. It is
// higher than [MaxResponseBytes] because etcd cannot paginate this call, so a response that is too
// large cannot be requested in parts.
const MaxLeaseListBytes = 16 << 20

// LeaseLeases lists the leases in the member's own state. A learner rejects the request.
func (m *Member) LeaseLeases(ctx context.Context) Response[*pb.LeaseLeasesResponse] {
	return invokeOn(ctx, m, m.Conn(), pb.Lease_LeaseLeases_FullMethodName,
		&pb.LeaseLeasesRequest{}, &pb.LeaseLeasesResponse{},
		grpc.MaxCallRecvMsgSize(MaxLeaseListBytes))
}

// MemberList returns the member's local copy of the member list. A learner rejects the request. A
// list that is implausibly large results in an error.
func (m *Member) MemberList(ctx context.Context) Response[*pb.MemberListResponse] {
	resp := invokeOn(ctx, m, m.Conn(), pb.Cluster_MemberList_FullMethodName,
		&pb.MemberListRequest{}, &pb.MemberListResponse{})
	if reason := oversizedListReason(resp.Body); reason != "" {
		resp.Body = nil
		resp.Err = errors.New(reason)
	}
	return resp
}

// Snapshot opens a stream of the member's current database, followed by its SHA-256 checksum. It
// requires the root role. Until the stream ends, the member cannot reuse database pages that are
// freed, so its database grows by that amount.
func (m *Member) Snapshot(ctx context.Context, opts ...grpc.CallOption) (pb.Maintenance_SnapshotClient, error) {
	conn := m.Conn()
	if conn == nil {
		return nil, errNotConnected
	}
	return pb.NewMaintenanceClient(conn).Snapshot(ctx, &pb.SnapshotRequest{}, opts...)
}

func (m *Member) sendRange(ctx context.Context, req *pb.RangeRequest) Response[*pb.RangeResponse] {
	return invokeOn(ctx, m, m.Conn(), pb.KV_Range_FullMethodName, req, &pb.RangeResponse{})
}

var (
	// ErrConnEnded means that a response was discarded because it may have come from a different
	// etcd process than the earlier responses on its [Conn].
	ErrConnEnded    = status.Error(codes.Unavailable, "the connection to the member has ended")
	errNotConnected = status.Error(codes.Unavailable, "there is no connection to the member")
)

// invokeOn sends a request to m over conn, decodes the response into body, and updates the request
// metrics. If conn is nil, it fails without sending anything.
func invokeOn[T etcdResponse](
	ctx context.Context, m *Member, conn *Conn, method string, req any, body T, opts ...grpc.CallOption,
) Response[T] {
	if conn == nil {
		return Response[T]{Err: errNotConnected}
	}

	resp := Response[T]{Conn: conn, Err: conn.Invoke(ctx, method, req, body, opts...)}
	switch {
	case resp.Err != nil:
		// The code is Canceled if a probe has already closed the broken connection.
		code := status.Code(resp.Err)
		resp.ConnLost = (code == codes.Unavailable || code == codes.Canceled) && conn.isBroken.Load()
	case !conn.Alive():
		// This very response may have ended conn, with a different ID or a lower revision.
		resp.Err = ErrConnEnded
	default:
		resp.Body = body
		resp.Bytes = proto.Size(body)
	}

	m.tracker.cfg.Metrics.observeRequest(ctx, m.ID, resp.Err, resp.Bytes)
	return resp
}
