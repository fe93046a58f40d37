package checksums

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const (
	prefix    = "/app/"
	prefixEnd = "/app0"
	// damagedKey sorts after the other keys, so it is on the last page of a list or a scan.
	damagedKey = prefix + "victim"

	// The two values differ in one bit. Only one record may have goodValue.
	goodValue    = "good value"
	corruptValue = "food value"
)

// otherKeys and damagedKey are the 240 keys below prefix.
var otherKeys = load.KeySet{Prefix: prefix, Count: 239, ValueSize: 100}

// A site is a cluster of three members. Clients use m1, and m2 leads, so that m3 can stop without an election.
type site struct {
	*cluster.Cluster
	m1, m2, m3 *cluster.Member
}

// startSite starts a cluster that has otherKeys.
func startSite(t *testing.T, opts cluster.Options) *site {
	t.Helper()
	// An election on a busy host would fail requests whether or not they pass through Parallax.
	opts.ElectionTimeout = 3 * time.Second
	c := cluster.StartT(t, opts)
	s := &site{Cluster: c, m1: c.Members[0], m2: c.Members[1], m3: c.Members[2]}
	require.NoError(t, c.MoveLeader(t.Context(), s.m2))
	require.NoError(t, c.WaitReady(t.Context()))
	require.NoError(t, otherKeys.Populate(t.Context(), s.m2.Client()))
	return s
}

// put writes a key directly, exactly once, and waits until every running member has it.
func (s *site) put(t *testing.T, key, value string) (revision int64) {
	t.Helper()
	resp, err := s.m2.Client().Put(testContext(t), key, value)
	require.NoError(t, err)
	require.NoError(t, s.WaitApplied(t.Context()))
	return resp.Header.Revision
}

// delayScan writes keys that sort before prefix, and that take the scan several seconds. It returns their size.
func (s *site) delayScan(t *testing.T) (bytes int) {
	t.Helper()
	const numKeys, keysPerTxn, valueSize = 200, 10, 100 << 10
	for first := 0; first < numKeys; first += keysPerTxn {
		var puts []clientv3.Op
		for i := first; i < first+keysPerTxn; i++ {
			puts = append(puts, clientv3.OpPut(fmt.Sprint("/a/", i), strings.Repeat("v", valueSize)))
		}
		_, err := s.m2.Client().Txn(testContext(t)).Then(puts...).Commit()
		require.NoError(t, err)
	}
	require.NoError(t, s.WaitApplied(t.Context()))
	return numKeys * valueSize
}

// startProxy starts Parallax with the given endpoints and no other flags, and waits for its first scan.
func startProxy(t *testing.T, endpoints ...string) *parallax.Process {
	t.Helper()
	p := parallax.StartT(t, parallax.Options{Endpoints: endpoints})
	harness.WaitForCompleteScan(t, p)
	require.NoError(t, p.WaitProtected(t.Context()))
	return p
}

// stopMember stops one of three members, and waits until p has noticed. p may be nil.
func stopMember(t *testing.T, m *cluster.Member, p *parallax.Process) {
	t.Helper()
	require.NoError(t, m.Stop())
	if p != nil {
		harness.Eventually(t, "Parallax to miss "+m.Name, func() bool {
			return harness.SumMetric(t, p, "parallax_member_up") == 2
		})
	}
}

// A route is a way for clients to reach m1.
type route string

const (
	defaultProxy route = "default flags"
	// The other routes are controls, which show that the damage would reach the client.
	proxyWithoutWait route = "no wait for a majority"
	direct           route = "direct"
)

// forEachRoute runs test in parallel for the default route, and with FULL=1 for the controls.
func forEachRoute(t *testing.T, test func(*testing.T, route)) {
	for _, r := range []route{defaultProxy, proxyWithoutWait, direct} {
		t.Run(string(r), func(t *testing.T) {
			if r != defaultProxy {
				harness.SkipUnlessFull(t)
			}
			t.Parallel()
			test(t, r)
		})
	}
}

// open returns the URL for the route's clients, and a proxy that has finished its first scan, unless
// the route is direct. m1 is the only endpoint, so clients leave it only if it is drained.
func (r route) open(t *testing.T, s *site) (url string, p *parallax.Process) {
	t.Helper()
	switch r {
	case direct:
		return s.m1.ClientURL, nil
	case proxyWithoutWait:
		p = parallax.StartT(t, parallax.Options{
			Endpoints: []string{s.m1.ClientURL}, Flags: []string{"--wait-for-majority=false"},
		})
		harness.WaitForCompleteScan(t, p)
	default:
		p = startProxy(t, s.m1.ClientURL)
	}
	return p.ClientURL, p
}

// wantValue returns the value of damagedKey that the route's clients get if m1's record is corrupt.
func (r route) wantValue() string {
	if r == defaultProxy {
		return goodValue
	}
	return corruptValue
}

// corrupt replaces goodValue with corruptValue on a running member.
func corrupt(t *testing.T, m *cluster.Member) {
	t.Helper()
	harness.DamageRunning(t, m, func(db string) (int, error) { return fault.Overwrite(db, goodValue, corruptValue) })
	require.Equal(t, corruptValue, valueOn(t, m), "the value on %s", m.Name)
}

// valueOn reads damagedKey directly.
func valueOn(t *testing.T, m *cluster.Member) string {
	t.Helper()
	resp, err := m.Client().Get(testContext(t), damagedKey)
	require.NoError(t, err)
	require.Len(t, resp.Kvs, 1)
	return string(resp.Kvs[0].Value)
}

// connect returns a client that has a connection already. It reconnects quickly after a withheld response.
func connect(t *testing.T, url string) *clientv3.Client {
	t.Helper()
	client, err := cluster.Connect([]string{url}, nil)
	require.NoError(t, err)
	t.Cleanup(func() { _ = client.Close() })
	_, err = client.Get(testContext(t), "/connected")
	require.NoError(t, err)
	return client
}

// dial returns a connection without the retries of clientv3, which would hide a withheld response.
func dial(t *testing.T, url string) *grpc.ClientConn {
	t.Helper()
	conn, err := grpc.NewClient("passthrough:///"+strings.TrimPrefix(url, "http://"),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// watchPrefix returns a watch of prefix with prev_kv, which etcd has confirmed.
func watchPrefix(ctx context.Context, t *testing.T, conn *grpc.ClientConn) pb.Watch_WatchClient {
	t.Helper()
	watch, err := pb.NewWatchClient(conn).Watch(ctx)
	require.NoError(t, err)
	require.NoError(t, watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
		CreateRequest: &pb.WatchCreateRequest{Key: []byte(prefix), RangeEnd: []byte(prefixEnd), PrevKv: true},
	}}))
	created, err := watch.Recv()
	require.NoError(t, err)
	require.False(t, created.Canceled, created.CancelReason)
	return watch
}

// get repeats a read until it is answered, because a withheld response closes the connection.
func get(t *testing.T, client *clientv3.Client, key string, opts ...clientv3.OpOption) (resp *clientv3.GetResponse) {
	t.Helper()
	ctx := testContext(t)
	harness.Eventually(t, "a response to the read of "+key, func() bool {
		var err error
		resp, err = client.Get(ctx, key, opts...)
		return err == nil
	})
	return resp
}

// drainedMembers returns the names of the members that p has ever drained.
func drainedMembers(p *parallax.Process) (names []string) {
	for _, r := range p.Records() {
		if event := r.Decode(); event.Type == divergencelog.Drained {
			names = append(names, event.Member)
		}
	}
	return names
}

// assertOnlyDrained waits for a drain, and asserts that it is m's.
func assertOnlyDrained(t *testing.T, p *parallax.Process, m *cluster.Member) {
	t.Helper()
	harness.Eventually(t, "a drain", func() bool { return len(drainedMembers(p)) > 0 })
	assert.Equal(t, []string{m.Name}, drainedMembers(p), "the drained members")
}

const (
	protectedLabel = `result="protected"`
	withheldLabel  = `result="withheld"`
)

// countResponses returns the number of responses that the wait for a majority has counted with these labels.
func countResponses(t *testing.T, p *parallax.Process, labels ...string) int {
	t.Helper()
	return int(harness.SumMetric(t, p, parallax.MajorityResponsesMetric, labels...))
}

// countVerifyingRequests returns the number of requests that the wait for a majority has sent to the members.
func countVerifyingRequests(t *testing.T, p *parallax.Process) int {
	t.Helper()
	return int(harness.SumMetric(t, p, parallax.MemberRequestsMetric, parallax.MajorityLabel))
}

// logResponses logs the results of the wait for a majority. p may be nil.
func logResponses(t *testing.T, p *parallax.Process) {
	t.Helper()
	if p != nil {
		t.Logf("%d responses were protected and %d withheld; unprotected: %v", countResponses(t, p, protectedLabel),
			countResponses(t, p, withheldLabel), parallax.UnprotectedByReason(harness.Metrics(t, p)))
	}
}

// testContext returns a context that ends a call that hangs.
func testContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	t.Cleanup(cancel)
	return ctx
}

// valuesOf returns the values of the records by key.
func valuesOf(records []*mvccpb.KeyValue) map[string]string {
	values := map[string]string{}
	for _, kv := range records {
		values[string(kv.Key)] = string(kv.Value)
	}
	return values
}
