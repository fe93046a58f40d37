package gateway

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/prototext"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const (
	readKey        = prefix + "read"
	futureRevision = 1 << 40
	refusalWarning = "refused a transaction that would make etcd diverge"

	// largeSize is more than HTTP/2 lets a client send before the member has read some of it.
	largeSize = 1200 << 10
)

// A txnSite is a site in which readKey has a compacted revision, and an old revision that can still be read.
type txnSite struct {
	*site
	compacted, oldest int64
}

func startTxnSite(t *testing.T, opts cluster.Options) *txnSite {
	t.Helper()
	s := &txnSite{site: startSite(t, opts)}
	s.compacted = s.put(t, readKey, "compacted")
	s.oldest = s.put(t, readKey, "oldest")
	_, err := s.leader.Client().Compact(testContext(t), s.oldest)
	require.NoError(t, err)
	s.put(t, readKey, "latest")
	return s
}

// unreadableRevisions returns a compacted and a future revision, each with etcd's error.
func (s *txnSite) unreadableRevisions() map[int64]error {
	return map[int64]error{s.compacted: rpctypes.ErrGRPCCompacted, futureRevision: rpctypes.ErrGRPCFutureRev}
}

// forEachAffectedCluster runs test on each version that has etcd issue 18667. With TLS, a member serves gRPC
// with another HTTP/2 server, and the gateway over HTTP/2 as well.
func forEachAffectedCluster(t *testing.T, test func(*testing.T, *txnSite, *parallax.Process)) {
	for _, opts := range []cluster.Options{{Version: binary.Etcd35}, {Version: binary.Etcd36, TLS: true}} {
		t.Run(fmt.Sprintf("%s,tls=%t", opts.Version, opts.TLS), func(t *testing.T) {
			t.Parallel()
			s := startTxnSite(t, opts)
			p := s.startProxy(t, parallax.Options{Endpoints: s.Endpoints()})
			test(t, s, p)
			s.assertSameRevision(t)
			harness.AssertNoDivergence(t, p)
		})
	}
}

// A sender sends transactions, and opens a new connection only if it has lost its connection.
type sender interface {
	txn(context.Context, *pb.TxnRequest) (*pb.TxnResponse, error)
	// address returns the IP address from which the connections come.
	address() string
}

// A transport is gRPC, or one of the gateway's protocols.
type transport struct {
	name    string
	connect func(t *testing.T, url, token string) sender
	// mayDisconnect is set if a refusal may close the connection instead of returning etcd's error.
	mayDisconnect bool
}

func (s *txnSite) transports() []transport {
	list := []transport{{name: "gRPC", connect: func(t *testing.T, url, token string) sender {
		return s.newGRPCClient(t, url, token)
	}}}
	for _, p := range protocols {
		if p == http2 && s.CA == nil {
			continue
		}
		list = append(list, transport{
			name: string(p), mayDisconnect: p == http2,
			connect: func(t *testing.T, url, token string) sender {
				c := s.newClient(t, url, p)
				c.token = token
				return c
			},
		})
	}
	return list
}

// A grpcClient makes calls without clientv3's retries, from an IP address of its own.
type grpcClient struct {
	conn      *grpc.ClientConn
	ip, token string
	numDials  atomic.Int64
}

func (s *site) newGRPCClient(t *testing.T, url, token string) *grpcClient {
	t.Helper()
	creds := insecure.NewCredentials()
	if s.CA != nil {
		creds = credentials.NewTLS(s.ClientTLS())
	}
	dialer, ip := newDialer(t)
	c := &grpcClient{ip: ip, token: token}
	_, address, _ := strings.Cut(url, "://")
	var err error
	c.conn, err = grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(creds),
		grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			c.numDials.Add(1)
			return dialer.DialContext(ctx, "tcp", address)
		}))
	require.NoError(t, err)
	t.Cleanup(func() { _ = c.conn.Close() })
	return c
}

func (c *grpcClient) address() string { return c.ip }

func (c *grpcClient) txn(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error) {
	if c.token != "" {
		ctx = cluster.WithToken(ctx, c.token)
	}
	return pb.NewKVClient(c.conn).Txn(ctx, req)
}

// requireRefused sends req, and requires the error that etcd would give.
func requireRefused(ctx context.Context, t *testing.T, c sender, req *pb.TxnRequest, want error, mayDisconnect bool) {
	t.Helper()
	_, err := c.txn(ctx, req)
	require.Error(t, err)
	require.NoError(t, ctx.Err(), "the call hung")

	got, hasStatus := status.FromError(err)
	if isDisconnect := !hasStatus || got.Code() == codes.Unavailable; isDisconnect && mayDisconnect {
		return
	}
	require.Equal(t, codes.OutOfRange, got.Code(), "got %v", err)
	require.Equal(t, status.Convert(want).Message(), got.Message())
	if failure, ok := errors.AsType[*gatewayError](err); ok {
		require.Equal(t, http.StatusBadRequest, failure.httpStatus)
	}
}

// membersWith returns the names of the members that have key.
func (s *site) membersWith(t *testing.T, key string) (names []string) {
	t.Helper()
	for _, m := range s.Members {
		resp, err := m.Client().Get(testContext(t), key, clientv3.WithCountOnly())
		require.NoError(t, err)
		if resp.Count > 0 {
			names = append(names, m.Name)
		}
	}
	return names
}

// revisionOf returns the revision of m, once it has applied all committed writes.
func revisionOf(t *testing.T, m *cluster.Member) int64 {
	t.Helper()
	resp, err := m.Client().Get(testContext(t), readKey)
	require.NoError(t, err)
	return resp.Header.Revision
}

func (s *site) assertSameRevision(t *testing.T) {
	t.Helper()
	want := revisionOf(t, s.leader)
	for _, m := range s.OtherMembers(s.leader) {
		assert.Equal(t, want, revisionOf(t, m), "the revision of %s", m.Name)
	}
}

// keyOf returns a key that only the test t writes.
func keyOf(t *testing.T) string { return prefix + t.Name() }

// TestTxn_DamagesNoMember sends transactions that only the serving member would reject.
func TestTxn_DamagesNoMember(t *testing.T) {
	t.Parallel()
	forEachAffectedCluster(t, func(t *testing.T, s *txnSite, p *parallax.Process) {
		// This comes first, because the log may omit a warning that is repeated.
		t.Run("log names the client", func(t *testing.T) {
			c, req := s.newGRPCClient(t, p.ClientURL, ""), always(putOp(keyOf(t), "v"), getOp(readKey, s.compacted))
			requireRefused(testContext(t), t, c, req, rpctypes.ErrGRPCCompacted, false)
			waitForRefusalWarning(t, p, c)
		})
		for _, via := range s.transports() {
			t.Run(via.name, func(t *testing.T) {
				t.Run("repeated by a job", func(t *testing.T) { s.testRepeatingJob(t, p, via) })
				s.testRefusedShapes(t, p, via)
			})
		}
		t.Run("many refusals on one connection", func(t *testing.T) { s.testManyRefusals(t, p) })
	})
}

// testRepeatingJob retries at once, first on the same connection, and then on new connections, which gRPC
// clients get to each member in turn.
func (s *txnSite) testRepeatingJob(t *testing.T, p *parallax.Process, via transport) {
	for revision, want := range s.unreadableRevisions() {
		req := always(putOp(keyOf(t), "v"), getOp(readKey, revision))
		for range 2 * len(s.Members) {
			c := via.connect(t, p.ClientURL, "")
			for range 3 {
				requireRefused(testContext(t), t, c, req, want, via.mayDisconnect)
			}
		}
	}
	assert.Empty(t, s.membersWith(t, keyOf(t)), "the members that made the write")
}

func (s *txnSite) testRefusedShapes(t *testing.T, p *parallax.Process, via transport) {
	badRead := getOp(readKey, futureRevision)
	for _, tc := range []struct {
		name    string
		isLarge bool
		want    error // the default is a future revision
		build   func(write *pb.RequestOp) *pb.TxnRequest
	}{
		{name: "read before the write", build: func(write *pb.RequestOp) *pb.TxnRequest {
			return always(badRead, write)
		}},
		{name: "read at the revision of the write", build: func(write *pb.RequestOp) *pb.TxnRequest {
			return always(write, getOp(readKey, revisionOf(t, s.leader)+1))
		}},
		// A read outside a transaction treats a negative revision as the current revision.
		{name: "negative revision", want: rpctypes.ErrGRPCCompacted, build: func(write *pb.RequestOp) *pb.TxnRequest {
			return always(write, getOp(readKey, -1))
		}},
		{name: "second read", build: func(write *pb.RequestOp) *pb.TxnRequest {
			return always(write, getOp(readKey, s.oldest), badRead)
		}},
		{name: "deletion", build: func(*pb.RequestOp) *pb.TxnRequest { return always(deleteOp(skippedKey), badRead) }},
		{name: "failure branch", build: func(write *pb.RequestOp) *pb.TxnRequest {
			return &pb.TxnRequest{Compare: ifModRevision(readKey, 0), Failure: ops(write, badRead)}
		}},
		// Every member executes a nested read, and so rejects the transaction.
		{name: "nested read", build: func(write *pb.RequestOp) *pb.TxnRequest {
			return always(write, txnOp(always(badRead)))
		}},
		{name: "nested write", build: func(write *pb.RequestOp) *pb.TxnRequest {
			return always(txnOp(always(write)), badRead)
		}},
		{name: "large", isLarge: true, build: func(write *pb.RequestOp) *pb.TxnRequest {
			return always(write, putOp(prefix+"large", strings.Repeat("v", largeSize)), badRead)
		}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			before := revisionOf(t, s.leader)
			c, req := via.connect(t, p.ClientURL, ""), tc.build(putOp(keyOf(t), "v"))
			want := cmp.Or(tc.want, rpctypes.ErrGRPCFutureRev)
			requireRefused(testContext(t), t, c, req, want, via.mayDisconnect || tc.isLarge)
			assert.Empty(t, s.membersWith(t, keyOf(t)), "the members that made the write")
			for _, m := range s.Members {
				assert.Equal(t, before, revisionOf(t, m), "the revision of %s", m.Name)
			}
		})
	}
}

// testManyRefusals has more bytes refused than fit in the connection's flow control window, which starts at
// 64 KiB without TLS, and at 1 MiB with TLS. Meanwhile, the same connection carries a watch and valid writes.
func (s *txnSite) testManyRefusals(t *testing.T, p *parallax.Process) {
	const valueSize = 3 << 10
	ctx, cancel := context.WithTimeout(t.Context(), 4*harness.WaitTimeout)
	defer cancel()
	c, validKey := s.newGRPCClient(t, p.ClientURL, ""), keyOf(t)+"/valid"
	events, err := pb.NewWatchClient(c.conn).Watch(ctx)
	require.NoError(t, err)
	require.NoError(t, events.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
		CreateRequest: &pb.WatchCreateRequest{Key: []byte(validKey)},
	}}))
	_, err = events.Recv()
	require.NoError(t, err)

	bystander := harness.NewStrictClients(t)
	bystander.Go(func(n int) error {
		if _, err := c.txn(ctx, always(putOp(validKey, fmt.Sprint(n)), getOp(readKey, s.oldest))); err != nil {
			return err
		}
		_, err := events.Recv()
		return err
	})
	req := always(putOp(keyOf(t), strings.Repeat("v", valueSize)), getOp(readKey, futureRevision))
	for i := range largeSize / valueSize {
		// Each new header changes the HPACK table, which the client and the member must keep in step.
		callCtx := metadata.AppendToOutgoingContext(ctx, "attempt", fmt.Sprint(i))
		requireRefused(callCtx, t, c, req, rpctypes.ErrGRPCFutureRev, false)
	}
	bystander.WaitForRounds(t, 2)
	bystander.Stop(t)

	_, err = c.txn(ctx, always(putOp(validKey, strings.Repeat("v", largeSize))))
	require.NoError(t, err)
	assert.EqualValues(t, 1, c.numDials.Load(), "connections")
	assert.Empty(t, s.membersWith(t, keyOf(t)), "the members that made the write")
}

// TestTxn_WorksAsDirectlyIfHarmless sends each transaction directly and through Parallax.
func TestTxn_WorksAsDirectlyIfHarmless(t *testing.T) {
	t.Parallel()
	forEachAffectedCluster(t, func(t *testing.T, s *txnSite, p *parallax.Process) {
		const key = prefix + "written"
		write, goodRead, badRead := putOp(key, "v"), getOp(readKey, s.oldest), getOp(readKey, futureRevision)
		never := ifModRevision(readKey, 0)
		for _, tc := range []struct {
			name  string
			req   *pb.TxnRequest
			fails bool
		}{
			{name: "oldest revision", req: always(write, goodRead)},
			{name: "nested", req: always(txnOp(always(write)), txnOp(always(goodRead)))},
			{name: "large", req: always(putOp(key, strings.Repeat("v", largeSize)), goodRead)},
			{name: "success branch not taken", req: &pb.TxnRequest{
				Compare: never, Success: ops(write, badRead), Failure: ops(write, goodRead),
			}},
			{name: "failure branch not taken", req: &pb.TxnRequest{Success: ops(write), Failure: ops(write, badRead)}},
			{name: "nested branch not taken", req: always(write, txnOp(&pb.TxnRequest{
				Compare: never, Success: ops(badRead),
			}))},
			{name: "no write", req: always(badRead), fails: true},
			{name: "write in the other branch", fails: true, req: &pb.TxnRequest{
				Success: ops(badRead), Failure: ops(write),
			}},
			{name: "duplicate key", req: always(write, write, goodRead), fails: true},
		} {
			for _, via := range s.transports() {
				t.Run(via.name+"/"+tc.name, func(t *testing.T) {
					want, wantErr := via.connect(t, s.leader.ClientURL, "").txn(testContext(t), tc.req)
					require.Equal(t, tc.fails, wantErr != nil, "the direct call returned %v", wantErr)

					before := revisionOf(t, s.leader)
					got, err := via.connect(t, p.ClientURL, "").txn(testContext(t), tc.req)
					require.Equal(t, fmt.Sprint(wantErr), fmt.Sprint(err))
					if !tc.fails {
						assert.Equal(t, withoutHeaders(want), withoutHeaders(got))
						assert.Equal(t, before+1, revisionOf(t, s.leader), "the revision after one write")
					}
				})
			}
		}

		// A member that lags must not mistake a committed revision for a future revision.
		for _, via := range s.transports() {
			t.Run(via.name+"/latest revision", func(t *testing.T) {
				for range 2 * len(s.Members) {
					c := via.connect(t, p.ClientURL, "")
					_, err := c.txn(testContext(t), always(goodRead)) // opens the connection
					require.NoError(t, err)
					resp, err := s.leader.Client().Put(testContext(t), key, "direct")
					require.NoError(t, err)
					_, err = c.txn(testContext(t), always(write, getOp(readKey, resp.Header.Revision)))
					require.NoError(t, err)
				}
			})
		}
		assert.NotContains(t, string(p.Log()), refusalWarning)
	})
}

var responseHeader = regexp.MustCompile(`header:\s*\{[^}]*\}`)

// withoutHeaders describes resp without its revision and its member.
func withoutHeaders(resp *pb.TxnResponse) string {
	return responseHeader.ReplaceAllString(prototext.MarshalOptions{}.Format(resp), "")
}

// TestTxn_IsRefusedWithAuthentication sends each transaction as soon as a new proxy is ready.
func TestTxn_IsRefusedWithAuthentication(t *testing.T) {
	t.Parallel()
	s := startTxnSite(t, cluster.Options{ExtraFlags: []string{"--bcrypt-cost=4"}})
	token := s.enableAuth(t)
	for name, flags := range map[string][]string{
		"Parallax has a user":  {"--user=" + cluster.RootUser + ":" + cluster.RootPassword},
		"Parallax has no user": nil,
	} {
		for _, via := range s.transports() {
			t.Run(name+"/"+via.name, func(t *testing.T) {
				ctx := testContext(t)
				p := s.launchProxy(t, parallax.Options{Endpoints: s.Endpoints(), Flags: flags})
				c, write := via.connect(t, p.ClientURL, token), putOp(keyOf(t), "v")

				for revision, want := range s.unreadableRevisions() {
					requireRefused(ctx, t, c, always(write, getOp(readKey, revision)), want, false)
				}
				assert.Empty(t, s.membersWith(t, keyOf(t)), "the members that made the write")
				waitForRefusalWarning(t, p, c)

				// Only the serving member checks the permission for a read. Parallax's own user would have that
				// permission, and must not stand in for the client.
				for _, revision := range []int64{s.oldest, futureRevision} {
					_, err := c.txn(ctx, always(write, getOp("/forbidden", revision)))
					require.Equal(t, codes.PermissionDenied, status.Code(err), "got %v", err)
					if failure, ok := errors.AsType[*gatewayError](err); ok {
						assert.Equal(t, http.StatusForbidden, failure.httpStatus)
					}
				}
				partlyForbidden := getOp(readKey, s.oldest)
				partlyForbidden.GetRequestRange().RangeEnd = []byte{0}
				_, err := c.txn(ctx, always(write, partlyForbidden))
				require.Equal(t, codes.PermissionDenied, status.Code(err), "got %v", err)

				_, err = via.connect(t, p.ClientURL, "").txn(ctx, always(write, getOp(readKey, futureRevision)))
				require.ErrorContains(t, err, "user name is empty")
				assert.Empty(t, s.membersWith(t, keyOf(t)), "the members that made a write that was denied")

				_, err = c.txn(ctx, always(write, getOp(readKey, s.oldest)))
				require.NoError(t, err)
				assert.Len(t, s.membersWith(t, keyOf(t)), len(s.Members), "the members that made the valid write")
			})
		}
	}
	s.assertSameRevision(t)
}

// enableAuth returns the token of a user who may read and write only prefix.
func (s *site) enableAuth(t *testing.T) (token string) {
	t.Helper()
	const user, password = "app", "secret"
	ctx, admin := testContext(t), s.leader.Client()
	check := func(_ any, err error) {
		t.Helper()
		require.NoError(t, err)
	}
	check(admin.UserAdd(ctx, user, password))
	check(admin.RoleAdd(ctx, user))
	check(admin.RoleGrantPermission(ctx, user, prefix, prefixEnd, clientv3.PermissionType(clientv3.PermReadWrite)))
	check(admin.UserGrantRole(ctx, user, user))
	require.NoError(t, s.EnableAuth(ctx))
	login, err := admin.Authenticate(ctx, user, password)
	require.NoError(t, err)
	require.NoError(t, s.WaitApplied(ctx))
	return login.Token
}

// waitForRefusalWarning waits for a warning that names the address of c.
func waitForRefusalWarning(t *testing.T, p *parallax.Process, c sender) {
	t.Helper()
	warning := regexp.MustCompile(
		`level=WARN msg="` + refusalWarning + `.* client=` + regexp.QuoteMeta(c.address()) + `\b`)
	harness.Eventually(t, "a warning that names "+c.address(), func() bool { return warning.Match(p.Log()) })
}

func TestTxn_IsForwardedWithoutWaitForMajority(t *testing.T) {
	t.Parallel()
	s := startTxnSite(t, cluster.Options{})
	p := s.launchProxy(t, parallax.Options{Flags: []string{"--wait-for-majority=false"}})
	req := always(putOp(keyOf(t), "v"), getOp(readKey, futureRevision))

	// The drain can close the connection before the response.
	requireRefused(testContext(t), t, s.newGRPCClient(t, p.ClientURL, ""), req, rpctypes.ErrGRPCFutureRev, true)
	assert.Len(t, s.membersWith(t, keyOf(t)), len(s.Members)-1, "the members that made the write")
	assert.NotContains(t, string(p.Log()), refusalWarning)
}

func TestTxn_IsForwardedToFixedEtcd(t *testing.T) {
	t.Parallel()
	s := startTxnSite(t, cluster.Options{Version: binary.Etcd37})
	p := s.startProxy(t, parallax.Options{})
	raftIndex := func() uint64 {
		resp, err := s.follower.Status(t.Context())
		require.NoError(t, err)
		return resp.RaftIndex
	}
	for _, via := range s.transports() {
		before, req := raftIndex(), always(putOp(keyOf(t), "v"), getOp(readKey, futureRevision))
		requireRefused(testContext(t), t, via.connect(t, p.ClientURL, ""), req, rpctypes.ErrGRPCFutureRev, false)
		assert.Greater(t, raftIndex(), before, "the raft index after a transaction over %s", via.name)
	}
	assert.Empty(t, s.membersWith(t, keyOf(t)), "the members that made the write")
	assert.NotContains(t, string(p.Log()), refusalWarning)
}
