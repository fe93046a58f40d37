package busy

import (
	"context"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestNoWatch_LosesNoWrite runs the demo's load: one client that updates, lists and caches ten keys. A list usually
// exposes the member before a write can be lost, so the test also runs the writes alone.
func TestNoWatch_LosesNoWrite(t *testing.T) {
	t.Parallel()
	writes := load.ConditionalOptions{Keys: 10, WritesPerSecond: 200, MaxInFlight: 10}
	demo := writes
	demo.ListsPerSecond, demo.Caches, demo.WaitForLastWrite = 20, 1, true

	for _, tt := range []struct {
		name     string
		load     load.ConditionalOptions
		obstacle http.HandlerFunc
		isFull   bool
	}{
		{"demo", demo, failWith(codes.Unavailable), false},
		{"only writes", writes, failWith(codes.Unavailable), false},
		{"watches are denied", writes, failWith(codes.PermissionDenied), true},
		{"watches hang", writes, func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() }, true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			if tt.isFull {
				harness.SkipUnlessFull(t)
			}
			harness.RepeatIfSkipped(t, func(t *testing.T) { testSkippedWriteWithoutWatches(t, tt.obstacle, tt.load) })
		})
	}
}

func testSkippedWriteWithoutWatches(t *testing.T, obstacle http.HandlerFunc, opts load.ConditionalOptions) {
	c, m, p := startWithoutWatches(t, obstacle, new(probeTrap))
	stalls, stopwatch := harness.MonitorStalls(t, c.Members...), newStopwatch()
	opts.Reference, opts.DialOptions = c.OtherMembers(m)[0].Client(), stopwatch.dialOptions()
	l := startLoadOn(t, m, p.ClientURL, opts)
	stopwatch.lap()
	waitForResponses(t, l, 100)
	t.Logf("before the skipped write: %s", stopwatch.lap())
	if !l.IsConnectedTo(t.Context(), m.ID) {
		harness.SkipUnexposed(t, p, "the client has left the member")
	}

	waitForDrain(t, p, m, skipWrite(t, m))
	waitForResponses(t, l, 100)
	harm := finishLoad(t, l)

	t.Log(describeProtection(harness.Metrics(t, p)))
	harness.SkipIfStallCoveredWrites(t, stalls, p, harm.LostWriteTimes...)
	assert.Zero(t, harm.LostWrites, "lost writes")
}

// TestNoWatch_LosesNoDeletion has a client that only deletes, so that no put can expose its member.
func TestNoWatch_LosesNoDeletion(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		keysPerDeletion int
		missesProbes    bool
	}{"single keys": {1, false}, "ranges": {3, false}, "all members miss a probe": {1, true}} {
		t.Run(name, func(t *testing.T) {
			harness.RepeatIfSkipped(t, func(t *testing.T) {
				var probes probeTrap
				c, m, p := startWithoutWatches(t, failWith(codes.Unavailable), &probes)
				d := &deleter{
					keys:            load.KeySet{Prefix: prefix + "garbage/", Count: 2000 * tt.keysPerDeletion},
					keysPerDeletion: tt.keysPerDeletion,
				}
				require.NoError(t, d.keys.Populate(t.Context(), c.Client()))
				stalls := harness.MonitorStalls(t, c.Members...)
				d.client = connectTo(t, p.ClientURL, m)

				traffic := load.Start(t.Context())
				defer traffic.Stop()
				traffic.MaxInFlight = 10
				traffic.GoAtRate(100, load.Forever, d.deleteNext)
				waitForRequests(t, traffic, 50)
				if tt.missesProbes {
					probes.spring(t)
				}
				if !isServedBy(t, d.client, m) {
					harness.SkipUnexposed(t, p, "the client has left the member")
				}

				waitForDrain(t, p, m, skipWrite(t, m))
				waitForRequests(t, traffic, 50)
				traffic.Finish()

				lost := d.findLost(t, c.OtherMembers(m)[0].Client())
				t.Logf("%d of %d deleted keys still exist", len(lost), len(d.deleted))
				t.Log(describeProtection(harness.Metrics(t, p)))
				// The keys of one range share their period, and count as one response.
				harness.SkipIfStallCoveredWrites(t, stalls, p, slices.Compact(lost)...)
				assert.NotEmpty(t, d.deleted, "deleted keys")
				assert.Empty(t, lost, "lost deletions")
			})
		})
	}
}

// A deleter deletes one key or range after another, each on the condition that skippedKey is unchanged, as the holder
// of a lock does. On a member that has skipped a write to that key, the condition still holds.
type deleter struct {
	client          *clientv3.Client
	keys            load.KeySet
	keysPerDeletion int

	next        atomic.Int64 // the number of deletions that have begun
	modRevision atomic.Int64 // what the client last saw of skippedKey

	mu      sync.Mutex
	deleted []deletedKey // by acknowledged deletions
}

type deletedKey struct {
	key  string
	took cluster.Period
}

func (d *deleter) deleteNext(ctx context.Context, _ int) error {
	end := int(d.next.Add(1)) * d.keysPerDeletion
	first := end - d.keysPerDeletion
	deletion := clientv3.OpDelete(d.keys.Key(first))
	if d.keysPerDeletion > 1 {
		deletion = clientv3.OpDelete(d.keys.Key(first), clientv3.WithRange(d.keys.Key(end)))
	}
	startedAt := time.Now()
	resp, err := d.client.Txn(ctx).
		If(clientv3.Compare(clientv3.ModRevision(skippedKey), "=", d.modRevision.Load())).
		Then(deletion).
		Else(clientv3.OpGet(skippedKey)).
		Commit()
	if err != nil {
		return err
	}
	if !resp.Succeeded {
		d.modRevision.Store(resp.Responses[0].GetResponseRange().Kvs[0].ModRevision)
		return nil
	}

	took := cluster.Since(startedAt)
	d.mu.Lock()
	defer d.mu.Unlock()
	for i := range int(resp.Responses[0].GetResponseDeleteRange().Deleted) {
		d.deleted = append(d.deleted, deletedKey{d.keys.Key(first + i), took})
	}
	return nil
}

// findLost returns, for each key that the reference still has, the time of its acknowledged deletion. The deletions
// must have ended.
func (d *deleter) findLost(t *testing.T, reference *clientv3.Client) (lost []cluster.Period) {
	t.Helper()
	resp, err := reference.Get(t.Context(), d.keys.Prefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())
	require.NoError(t, err)
	exists := map[string]bool{}
	for _, kv := range resp.Kvs {
		exists[string(kv.Key)] = true
	}
	for _, deleted := range d.deleted {
		if exists[deleted.key] {
			lost = append(lost, deleted.took)
		}
	}
	return lost
}

// connectTo returns a client whose connection to the proxy at endpoint leads to m.
func connectTo(t *testing.T, endpoint string, m *cluster.Member) (client *clientv3.Client) {
	t.Helper()
	harness.Eventually(t, "a new connection to reach "+m.Name, func() bool {
		if client != nil {
			_ = client.Close()
		}
		client = harness.Connect(t, endpoint)
		return isServedBy(t, client, m)
	})
	return client
}

func isServedBy(t *testing.T, client *clientv3.Client, m *cluster.Member) bool {
	ctx, cancel := context.WithTimeout(t.Context(), harness.RequestTimeout)
	defer cancel()
	resp, err := client.Get(ctx, "/", clientv3.WithSerializable())
	return err == nil && resp.Header.MemberId == m.ID
}

// startWithoutWatches starts a cluster and a proxy whose own watches never reach a member. obstacle handles them
// instead. The clients' watches work as usual.
func startWithoutWatches(
	t *testing.T, obstacle http.HandlerFunc, probes *probeTrap,
) (c *cluster.Cluster, follower *cluster.Member, p *parallax.Process) {
	t.Helper()
	var endpoints []string
	numAttempts := make([]atomic.Int64, 3)
	c, follower = startCluster(t, func(m *cluster.Member) error {
		attempts := &numAttempts[len(endpoints)]
		numTrapped := &probes.numTrapped[len(endpoints)]
		endpoint := startForwarder(t, m, func(w http.ResponseWriter, r *http.Request) bool {
			switch {
			case r.URL.Path == pb.Watch_Watch_FullMethodName:
				attempts.Add(1)
				obstacle(w, r)
			case r.URL.Path == pb.Maintenance_Status_FullMethodName && probes.isSet.Load():
				<-r.Context().Done()
				numTrapped.Add(1)
			default:
				return false
			}
			return true
		})
		m.Flags = []string{"--advertise-client-urls=" + endpoint}
		endpoints = append(endpoints, endpoint)
		return nil
	})

	p = startProxy(t, endpoints)
	for i, m := range c.Members {
		harness.Eventually(t, "Parallax to try to watch "+m.Name, func() bool { return numAttempts[i].Load() > 0 })
	}
	return c, follower, p
}

// A probeTrap lets Parallax's Status requests time out, as they do during a stall of the members or of Parallax.
type probeTrap struct {
	isSet      atomic.Bool
	numTrapped [3]atomic.Int64
}

// spring returns once every member has missed a probe.
func (p *probeTrap) spring(t *testing.T) {
	t.Helper()
	p.isSet.Store(true)
	defer p.isSet.Store(false)
	for i := range p.numTrapped {
		harness.Eventually(t, "a probe to time out", func() bool { return p.numTrapped[i].Load() >= 2 })
	}
}

// startForwarder starts a server that passes all calls to m, except for those of Parallax's own that intercept
// handles. It returns the server's URL.
func startForwarder(t *testing.T, m *cluster.Member, intercept func(http.ResponseWriter, *http.Request) bool) string {
	t.Helper()
	target, err := url.Parse(m.ClientURL)
	require.NoError(t, err)
	var http2 http.Protocols
	http2.SetUnencryptedHTTP2(true)
	transport := &http.Transport{Protocols: &http2}
	relay := &httputil.ReverseProxy{
		Rewrite:   func(r *httputil.ProxyRequest) { r.SetURL(target) },
		Transport: transport,
		ErrorLog:  log.New(io.Discard, "", 0), // every canceled call would be logged
	}

	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !strings.HasPrefix(r.UserAgent(), "parallax") || !intercept(w, r) {
			relay.ServeHTTP(w, r)
		}
	}))
	server.Config.Protocols = &http2
	server.Start()
	t.Cleanup(func() {
		server.Close()
		transport.CloseIdleConnections()
	})
	return server.URL
}

// failWith returns a handler that ends a gRPC call with the given code.
func failWith(code codes.Code) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/grpc")
		w.Header().Set("Grpc-Status", strconv.Itoa(int(code)))
		w.Header().Set("Grpc-Message", fmt.Sprint("the forwarder answers watches with ", code))
	}
}
