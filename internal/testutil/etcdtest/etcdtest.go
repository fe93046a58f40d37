package etcdtest

import (
	"cmp"
	"context"
	"crypto/sha256"
	"crypto/tls"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// defaultVersion is a current etcd release, so that tests exercise the code paths that most users
// run.
const defaultVersion = "3.6.16"

// A Cluster is a group of fake etcd members that list each other as members. The servers read
// Members without a lock, so don't modify the slice while requests are in flight.
type Cluster struct {
	ID        uint64
	Members   []*Member
	tlsConfig *tls.Config // nil for plaintext
}

// A Member is a fake etcd member whose responses are determined by its fields.
// The embedded mutex guards them, so use [Member.Update] to read or modify them
// while the member is serving.
type Member struct {
	sync.Mutex
	ID        quorum.MemberID
	ClusterID uint64
	// Revision is returned in every response header. A read at a higher revision
	// fails with [ErrFutureRev].
	Revision int64

	// These fields are returned by Status.
	RaftIndex    uint64
	AppliedIndex uint64
	IsLearner    bool
	LeaderID     quorum.MemberID // zero if the member has no leader
	Version      string
	ExtraDBSize  int64    // bytes of free pages; DbSize is len(SnapshotData) plus this
	StatusErrors []string // the Errors field, which etcd uses for alarms

	// StatusErr, if non-nil, is the error for all Status requests.
	StatusErr error
	// ReadErr, if non-nil, is the error for all Range and Txn requests.
	ReadErr error
	// MaxTxnOps is etcd's --max-txn-ops. If zero, the limit is 128.
	MaxTxnOps int
	// MethodErrors maps full gRPC method names to errors. They take precedence
	// over any other behavior, including authentication.
	MethodErrors map[string]error
	// HangStatus makes Status block until the request is canceled. The member
	// still responds to health checks.
	HangStatus bool
	// NotServing makes the health check return NOT_SERVING.
	NotServing bool

	// Alarms holds the alarms that Alarm lists and deactivates.
	Alarms []*pb.AlarmMember
	// Leases holds the IDs that LeaseLeases returns.
	Leases []int64
	// Database describes the database that Snapshot streams. The revision and the leases come from
	// the Revision and Leases fields above. If Database.Records is nil, the snapshot contains the
	// keys that RangeFunc serves.
	Database Database
	// SnapshotData, if non-nil, is streamed instead of Database. It must not end in a checksum,
	// because Snapshot appends the checksum itself.
	SnapshotData []byte

	// MemberListOverride, if non-nil, is returned by MemberList. By default, the
	// list has all members of the cluster that are not Removed.
	MemberListOverride []*pb.Member
	// PeerURLs is part of this member's entry in the default member list.
	PeerURLs []string
	// ExtraClientURLs precede URL in that entry.
	ExtraClientURLs []string
	// Removed omits this member from the default member list.
	Removed bool
	// FailLinearizableList makes a linearizable MemberList request fail, as it
	// does in a cluster without a quorum.
	FailLinearizableList bool
	// ReconfigureFunc receives the requests to add, promote or remove a member, and runs without the
	// lock held. If it is nil, these methods are unimplemented.
	ReconfigureFunc func(req any)

	// User and Password are the credentials that the member requires.
	// Authentication is disabled if User is empty.
	User, Password string
	// JWT makes auth tokens stay valid when the member restarts.
	JWT bool
	// LoginGate, if non-nil, blocks Authenticate until it is closed.
	LoginGate chan struct{}
	// HangOnUnknownToken makes a request with an unknown token block until it is
	// canceled, as etcd does with a simple token from before a restore.
	HangOnUnknownToken bool
	// AuthRevision invalidates all existing tokens when it is changed.
	AuthRevision int

	// RangeFunc serves reads at a revision, including each read in a transaction. If it is nil, the
	// store is empty. The member fills in the response's header and count, unless RangeFunc sets a
	// header itself. RangeFunc, WatchFunc and MutateResponse run without the lock held, and may be
	// called concurrently.
	RangeFunc func(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error)
	// TxnFunc, if non-nil, serves all transactions instead. It too runs without the lock held.
	TxnFunc func(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error)
	// WatchFunc serves watch streams. If nil, Watch is unimplemented.
	WatchFunc func(pb.Watch_WatchServer) error
	// MutateResponse, if non-nil, can modify each successful response before it
	// is sent.
	MutateResponse func(resp any)

	// These fields record the requests that the member has received.
	NumReads          int             // the number of Range and Txn requests
	CallCounts        map[string]int  // by full gRPC method name
	LastStatusAt      time.Time       // when the member last responded to Status
	ClientCommonNames map[string]bool // from the TLS client certificates

	// SnapshotsFrom lists the IDs of the members that have sent this member a
	// snapshot, as reported in its /metrics.
	SnapshotsFrom []quorum.MemberID
	// NoMetrics makes the port serve only gRPC. A TLS member never serves
	// /metrics.
	NoMetrics bool
	// MetricsResponse, if not empty, is the raw HTTP response to /metrics.
	MetricsResponse string

	// URL is the client URL. It is set by [Member.Listen].
	URL string

	cluster             *Cluster
	server              *grpc.Server
	authRevisionByToken map[string]int

	pb.UnimplementedMaintenanceServer
	pb.UnimplementedClusterServer
	pb.UnimplementedAuthServer
	pb.UnimplementedLeaseServer
}

// Start starts a plaintext cluster with ID 100 whose members have the IDs 1 to
// n and the given revision. Member 1 is the leader. The members are stopped
// when the test ends.
func Start(t testing.TB, n int, revision int64) *Cluster {
	return startCluster(t, n, revision, randomLoopbackHost(), nil)
}

// StartTLS is like [Start], but the members use TLS and require a client
// certificate that is signed by ca.
func StartTLS(t testing.TB, n int, revision int64, ca *testutil.CA) *Cluster {
	host := randomLoopbackHost()
	return startCluster(t, n, revision, host, ca.ServerTLS(ca.Issue("member", testutil.WithHosts(host, "127.0.0.1"))))
}

// StartWithTLSConfig is like [Start], but the members listen on 127.0.0.1 with
// the given TLS configuration.
func StartWithTLSConfig(t testing.TB, n int, revision int64, tlsConfig *tls.Config) *Cluster {
	return startCluster(t, n, revision, "127.0.0.1", tlsConfig)
}

// randomLoopbackHost returns a random address in 127.0.0.0/8. Giving each
// cluster its own address keeps another test from reusing a stopped member's
// address and port.
func randomLoopbackHost() string {
	return fmt.Sprintf("127.%d.%d.%d", 1+rand.IntN(254), rand.IntN(256), 1+rand.IntN(254))
}

func startCluster(t testing.TB, n int, revision int64, host string, tlsConfig *tls.Config) *Cluster {
	c := &Cluster{ID: 100, tlsConfig: tlsConfig}
	for i := range n {
		m := &Member{
			ID: quorum.MemberID(i + 1), ClusterID: c.ID, Revision: revision, LeaderID: 1, Version: defaultVersion,
			cluster: c,
		}
		c.Members = append(c.Members, m)
	}
	// Start the servers only once c.Members is complete, because they read it.
	for _, m := range c.Members {
		m.Listen(t, host+":0")
	}
	t.Cleanup(func() {
		for _, m := range c.Members {
			m.Stop()
		}
	})
	return c
}

// Endpoints returns the endpoints of all members.
func (c *Cluster) Endpoints() []endpoint.Endpoint {
	var endpoints []endpoint.Endpoint
	for _, m := range c.Members {
		endpoints = append(endpoints, m.Endpoint())
	}
	return endpoints
}

// URLs returns the client URLs of all members.
func (c *Cluster) URLs() []string {
	var urls []string
	for _, m := range c.Members {
		urls = append(urls, m.URL)
	}
	return urls
}

// Listen starts the member's server at addr, which is host:port or the absolute
// path of a Unix socket.
func (m *Member) Listen(t testing.TB, addr string) {
	network, scheme := "tcp", "http://"
	if strings.HasPrefix(addr, "/") {
		network, scheme = "unix", "unix://"
	}
	listener := Listen(t, network, addr)

	m.Lock()
	defer m.Unlock()
	m.URL = scheme + listener.Addr().String()
	options := []grpc.ServerOption{
		grpc.UnaryInterceptor(m.intercept),
		grpc.UnknownServiceHandler(m.handleUnknownMethod),
	}
	if m.cluster.tlsConfig != nil {
		m.URL = "https://" + listener.Addr().String()
		options = append(options, grpc.Creds(credentials.NewTLS(m.cluster.tlsConfig)))
	} else {
		options = append(options, grpc.Creds(metricsCredentials{insecure.NewCredentials(), m}))
	}
	if !m.JWT {
		m.authRevisionByToken = nil // simple tokens do not survive a restart
	}

	m.server = grpc.NewServer(options...)
	pb.RegisterAuthServer(m.server, m)
	pb.RegisterKVServer(m.server, kvServer{Member: m})
	pb.RegisterMaintenanceServer(m.server, m)
	pb.RegisterClusterServer(m.server, m)
	pb.RegisterLeaseServer(m.server, m)
	grpc_health_v1.RegisterHealthServer(m.server, healthServer{Member: m})
	go func(s *grpc.Server) { _ = s.Serve(listener) }(m.server)
}

// handleUnknownMethod counts a call of a service that is not registered. It
// passes a watch to WatchFunc if that is set, and rejects any other call.
func (m *Member) handleUnknownMethod(_ any, stream grpc.ServerStream) error {
	method, _ := grpc.MethodFromServerStream(stream)
	_, err := m.intercept(stream.Context(), nil, &grpc.UnaryServerInfo{FullMethod: method},
		func(context.Context, any) (any, error) {
			m.Lock()
			serveWatch := m.WatchFunc
			m.Unlock()
			if method == pb.Watch_Watch_FullMethodName && serveWatch != nil {
				watch := &grpc.GenericServerStream[pb.WatchRequest, pb.WatchResponse]{ServerStream: stream}
				return nil, serveWatch(watch)
			}
			return nil, status.Error(codes.Unimplemented, method)
		})
	return err
}

// intercept wraps every RPC. It records the call, checks the auth token, and
// applies MethodErrors and MutateResponse.
func (m *Member) intercept(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (any, error) {
	m.Lock()
	if m.CallCounts == nil {
		m.CallCounts, m.ClientCommonNames = map[string]int{}, map[string]bool{}
	}
	m.CallCounts[info.FullMethod]++
	if p, ok := peer.FromContext(ctx); ok {
		if tlsInfo, ok := p.AuthInfo.(credentials.TLSInfo); ok {
			m.ClientCommonNames[tlsInfo.State.PeerCertificates[0].Subject.CommonName] = true
		}
	}

	err := m.checkAuthTokenLocked(ctx, info.FullMethod)
	if m.IsLearner && !isServedByLearner(info.FullMethod, req) {
		err = rpctypes.ErrGRPCNotSupportedForLearner
	}
	if injected := m.MethodErrors[info.FullMethod]; injected != nil {
		err = injected
	}
	hang := m.HangOnUnknownToken && errors.Is(err, rpctypes.ErrGRPCInvalidAuthToken)
	m.Unlock()

	if hang {
		<-ctx.Done()
		return nil, status.FromContextError(ctx.Err()).Err()
	}
	if err != nil {
		return nil, err
	}

	resp, err := handler(ctx, req)
	m.Lock()
	mutate := m.MutateResponse
	m.Unlock()
	if mutate != nil && err == nil {
		mutate(resp)
	}
	return resp, err
}

// isServedByLearner reports whether a real learner accepts a request. It rejects
// almost everything, including logins, health checks and the member list.
func isServedByLearner(method string, req any) bool {
	if read, ok := req.(*pb.RangeRequest); ok {
		return read.GetSerializable()
	}
	return method == pb.Maintenance_Status_FullMethodName || method == pb.Maintenance_Snapshot_FullMethodName
}

// Stop closes the listener and all connections immediately, as if the process
// had been killed.
func (m *Member) Stop() {
	m.Lock()
	server := m.server
	m.Unlock()
	server.Stop()
}

// StopGracefully closes the listener, sends GOAWAY on all connections, and waits
// until the requests in progress have ended.
func (m *Member) StopGracefully() {
	m.Lock()
	server := m.server
	m.Unlock()
	server.GracefulStop()
}

// Update calls f with the member locked, so that f can read and modify its
// fields while it is serving.
func (m *Member) Update(f func(*Member)) {
	m.Lock()
	defer m.Unlock()
	f(m)
}

// Restart stops the member and starts it at the same address.
func (m *Member) Restart(t testing.TB) {
	m.Stop()
	m.Listen(t, m.Addr())
}

// Endpoint returns the URL in parsed form.
func (m *Member) Endpoint() endpoint.Endpoint {
	scheme, _, _ := strings.Cut(m.URL, "://")
	return endpoint.Endpoint{Scheme: scheme, Address: m.Addr()}
}

// Addr returns the URL without its scheme.
func (m *Member) Addr() string {
	_, addr, _ := strings.Cut(m.URL, "://")
	return addr
}

func (m *Member) responseHeaderLocked() *pb.ResponseHeader {
	return &pb.ResponseHeader{ClusterId: m.ClusterID, MemberId: uint64(m.ID), Revision: m.Revision, RaftTerm: 2}
}

// Status implements the Maintenance service. It reports the member's fields.
func (m *Member) Status(ctx context.Context, _ *pb.StatusRequest) (*pb.StatusResponse, error) {
	m.Lock()
	hang := m.HangStatus
	m.Unlock()
	if hang {
		<-ctx.Done()
		return nil, ctx.Err()
	}

	m.Lock()
	defer m.Unlock()
	m.LastStatusAt = time.Now()
	if m.StatusErr != nil {
		return nil, m.StatusErr
	}
	return &pb.StatusResponse{
		Header:           m.responseHeaderLocked(),
		Leader:           uint64(m.LeaderID),
		IsLearner:        m.IsLearner,
		Version:          m.Version,
		Errors:           m.StatusErrors,
		RaftIndex:        m.RaftIndex,
		RaftAppliedIndex: m.AppliedIndex,
		RaftTerm:         2,
		DbSize:           int64(len(m.SnapshotData)) + m.ExtraDBSize,
	}, nil
}

// Alarm implements the Maintenance service. It cannot activate an alarm.
func (m *Member) Alarm(_ context.Context, req *pb.AlarmRequest) (*pb.AlarmResponse, error) {
	m.Lock()
	defer m.Unlock()
	if req.GetAction() == pb.AlarmRequest_DEACTIVATE {
		m.Alarms = slices.DeleteFunc(m.Alarms, func(a *pb.AlarmMember) bool {
			return a.GetMemberID() == req.GetMemberID() && a.GetAlarm() == req.GetAlarm()
		})
	}
	return &pb.AlarmResponse{Header: m.responseHeaderLocked(), Alarms: slices.Clone(m.Alarms)}, nil
}

// MoveLeader implements the Maintenance service. It sets LeaderID on all members.
func (m *Member) MoveLeader(_ context.Context, req *pb.MoveLeaderRequest) (*pb.MoveLeaderResponse, error) {
	for _, other := range m.cluster.Members {
		other.Update(func(other *Member) { other.LeaderID = quorum.MemberID(req.GetTargetID()) })
	}
	return &pb.MoveLeaderResponse{}, nil
}

// Snapshot implements the Maintenance service. It streams the database in two
// chunks, followed by its SHA-256 checksum.
func (m *Member) Snapshot(_ *pb.SnapshotRequest, stream pb.Maintenance_SnapshotServer) error {
	info := &grpc.UnaryServerInfo{FullMethod: pb.Maintenance_Snapshot_FullMethodName}
	_, err := m.intercept(stream.Context(), nil, info,
		func(context.Context, any) (any, error) {
			db, err := m.encodeDatabase(stream.Context())
			if err != nil {
				return nil, err
			}

			sum := sha256.Sum256(db)
			for _, part := range [][]byte{db[:len(db)/2], db[len(db)/2:], sum[:]} {
				resp := &pb.SnapshotResponse{Blob: part}
				m.Lock()
				mutate := m.MutateResponse
				m.Unlock()
				if mutate != nil {
					mutate(resp)
				}
				if err := stream.Send(resp); err != nil {
					return nil, err
				}
			}
			return nil, nil
		})
	return err
}

// encodeDatabase returns the bbolt file that Snapshot streams, without a checksum.
func (m *Member) encodeDatabase(ctx context.Context) ([]byte, error) {
	m.Lock()
	data, contents, revision, rangeFunc := m.SnapshotData, m.Database, m.Revision, m.RangeFunc
	contents.Leases, contents.OmitChecksum = m.Leases, true
	m.Unlock()
	if data != nil {
		return data, nil
	}

	if contents.Records == nil && rangeFunc != nil {
		resp, err := rangeFunc(ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, Revision: revision})
		if err != nil {
			return nil, err
		}
		contents.Records = resp.GetKvs()
	}
	// etcd derives its revision from the newest record, so add an empty record at the member's
	// revision and drop any later records.
	records := slices.Concat(contents.Records, []*mvccpb.KeyValue{{ModRevision: revision}})
	slices.SortStableFunc(records, func(a, b *mvccpb.KeyValue) int { return cmp.Compare(a.ModRevision, b.ModRevision) })
	contents.Records = slices.DeleteFunc(records, func(kv *mvccpb.KeyValue) bool { return kv.ModRevision > revision })

	if contents.MemberIDs == nil {
		for i := range m.cluster.Members {
			contents.MemberIDs = append(contents.MemberIDs, quorum.MemberID(i+1).String())
		}
	}
	return EncodeSnapshot(contents)
}

// LeaseLeases implements the Lease service. It returns m.Leases.
func (m *Member) LeaseLeases(context.Context, *pb.LeaseLeasesRequest) (*pb.LeaseLeasesResponse, error) {
	m.Lock()
	defer m.Unlock()
	resp := &pb.LeaseLeasesResponse{Header: m.responseHeaderLocked()}
	for _, id := range m.Leases {
		resp.Leases = append(resp.Leases, &pb.LeaseStatus{ID: id})
	}
	return resp, nil
}

// MemberAdd implements [pb.ClusterServer].
func (m *Member) MemberAdd(_ context.Context, req *pb.MemberAddRequest) (*pb.MemberAddResponse, error) {
	return &pb.MemberAddResponse{}, m.reconfigure(req)
}

// MemberPromote implements [pb.ClusterServer].
func (m *Member) MemberPromote(_ context.Context, req *pb.MemberPromoteRequest) (*pb.MemberPromoteResponse, error) {
	return &pb.MemberPromoteResponse{}, m.reconfigure(req)
}

// MemberRemove implements [pb.ClusterServer].
func (m *Member) MemberRemove(_ context.Context, req *pb.MemberRemoveRequest) (*pb.MemberRemoveResponse, error) {
	return &pb.MemberRemoveResponse{}, m.reconfigure(req)
}

func (m *Member) reconfigure(req any) error {
	m.Lock()
	apply := m.ReconfigureFunc
	m.Unlock()
	if apply == nil {
		return status.Error(codes.Unimplemented, "membership changes are not implemented")
	}
	apply(req)
	return nil
}

// MemberList implements the Cluster service. By default, member 1 is named "A", member 2 "B", and
// so on. Linearizable and serializable requests return the same list, because etcd also serves both
// from the member's local state.
func (m *Member) MemberList(_ context.Context, req *pb.MemberListRequest) (*pb.MemberListResponse, error) {
	m.Lock()
	if m.FailLinearizableList && req.GetLinearizable() {
		m.Unlock()
		return nil, status.Error(codes.Unavailable, "etcdserver: no leader")
	}
	resp := &pb.MemberListResponse{Header: m.responseHeaderLocked()}
	if m.MemberListOverride != nil {
		resp.Members = m.MemberListOverride
		m.Unlock()
		return resp, nil
	}
	m.Unlock()

	for _, other := range m.cluster.Members {
		other.Lock()
		if !other.Removed {
			resp.Members = append(resp.Members,
				&pb.Member{ID: uint64(other.ID), Name: string(rune('A' + other.ID - 1)),
					ClientURLs: append(slices.Clone(other.ExtraClientURLs), other.URL),
					PeerURLs:   other.PeerURLs,
					IsLearner:  other.IsLearner})
		}
		other.Unlock()
	}
	return resp, nil
}

// kvServer implements the KV service for a Member. It accepts only the kinds of
// requests that Parallax is expected to send.
type kvServer struct {
	*Member
	pb.UnimplementedKVServer
}

// Range serves serializable reads at a fixed revision, and the linearizable count that Parallax
// uses to learn the current revision. Any other read fails with codes.Internal.
func (s kvServer) Range(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	s.Lock()
	s.NumReads++
	header, rangeFunc, readErr, leaderID := s.responseHeaderLocked(), s.RangeFunc, s.ReadErr, s.LeaderID
	s.Unlock()
	if readErr != nil {
		return nil, readErr
	}

	// This is the request that cluster.Member.LinearizableRevision sends.
	if req.GetCountOnly() && !req.GetSerializable() && req.GetRevision() == 0 && req.GetRangeEnd() == nil {
		if leaderID == 0 {
			return nil, status.Error(codes.Unavailable, "etcdserver: no leader")
		}
		return &pb.RangeResponse{Header: header}, nil
	}
	return servePinnedRead(ctx, req, header, rangeFunc)
}

// Put acknowledges a write at the current revision, and stores nothing.
func (s kvServer) Put(context.Context, *pb.PutRequest) (*pb.PutResponse, error) {
	s.Lock()
	defer s.Unlock()
	return &pb.PutResponse{Header: s.responseHeaderLocked()}, nil
}

// Txn serves a batch of reads. As in etcd, all revisions are checked before any
// key is read, and the whole transaction fails if one of its reads does.
func (s kvServer) Txn(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error) {
	s.Lock()
	s.NumReads++
	header, rangeFunc, readErr := s.responseHeaderLocked(), s.RangeFunc, s.ReadErr
	maxOps, txnFunc := cmp.Or(s.MaxTxnOps, 128), s.TxnFunc
	s.Unlock()
	switch {
	case txnFunc != nil:
		return txnFunc(ctx, req)
	case len(req.GetSuccess()) > maxOps:
		return nil, rpctypes.ErrGRPCTooManyOps
	case readErr != nil:
		return nil, readErr
	}

	for _, op := range req.GetSuccess() {
		if op.GetRequestRange().GetRevision() > header.GetRevision() {
			return nil, ErrFutureRev
		}
	}

	resp := &pb.TxnResponse{Header: header, Succeeded: true}
	for _, op := range req.GetSuccess() {
		// etcd sets only the revision in the headers of the nested responses.
		nestedHeader := &pb.ResponseHeader{Revision: header.Revision}
		result, err := servePinnedRead(ctx, op.GetRequestRange(), nestedHeader, rangeFunc)
		if err != nil {
			return nil, err
		}
		resp.Responses = append(resp.Responses,
			&pb.ResponseOp{Response: &pb.ResponseOp_ResponseRange{ResponseRange: result}})
	}
	return resp, nil
}

// servePinnedRead serves a serializable read at a revision with rangeFunc, which
// may be nil. header holds the member's current revision.
func servePinnedRead(
	ctx context.Context, req *pb.RangeRequest, header *pb.ResponseHeader,
	rangeFunc func(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error),
) (*pb.RangeResponse, error) {
	if !req.GetSerializable() || req.GetRevision() == 0 || (req.GetLimit() != 0 && len(req.GetRangeEnd()) == 0) {
		return nil, status.Error(codes.Internal, "a shadow read must be serializable and have a revision")
	}
	if req.GetRevision() > header.GetRevision() {
		return nil, ErrFutureRev
	}

	resp := &pb.RangeResponse{}
	if rangeFunc != nil {
		var err error
		if resp, err = rangeFunc(ctx, req); err != nil {
			return nil, err
		}
	}
	if resp.Header == nil { // a response with a header is sent unchanged
		resp.Header = header
		resp.Count = max(resp.Count, int64(len(resp.Kvs)))
		if req.GetCountOnly() {
			resp.Kvs = nil
		}
	}
	return resp, nil
}

// ErrFutureRev and ErrCompacted are the errors that etcd returns for a read at
// a revision that it does not have. They share a status code, and differ only
// in their messages.
var (
	ErrFutureRev = status.Error(codes.OutOfRange, "etcdserver: mvcc: required revision is a future revision")
	ErrCompacted = status.Error(codes.OutOfRange, "etcdserver: mvcc: required revision has been compacted")
)
