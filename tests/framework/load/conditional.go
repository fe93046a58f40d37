package load

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
)

// writesPerCreation sets how often a write creates a new key instead of updating an existing key:
// on average, once in this many writes.
const writesPerCreation = 10

// ConditionalOptions configures a [Conditional] load. Endpoints, Reference and Prefix are required.
// Writes, lists, caches, leases and compactions are each disabled if their rate, count or interval
// is zero.
type ConditionalOptions struct {
	// Endpoints lists the URLs that every client uses.
	Endpoints []string

	// TLS is the clients' TLS configuration, or nil for plaintext endpoints.
	TLS *tls.Config

	// DialOptions apply to every client.
	DialOptions []grpc.DialOption

	// Reference is the source of truth: a client connected directly to one or more members that
	// stay correct. The members may restart, but the measurement fails if another client compacts
	// revisions that the load has not yet received from them. See [Conditional.ReferenceRevision].
	Reference *clientv3.Client

	// Prefix is the key prefix that the clients write, list and watch. It may contain other keys,
	// such as a key that the test is going to corrupt.
	Prefix string

	// Clients is the number of clients, each with its own connections. Keys, lists,
	// caches and leases are assigned to them in turn. The default is 1.
	Clients int

	// Timeout limits each request. The default is two seconds.
	Timeout time.Duration

	// MaxInFlight limits the writes in progress, and separately the lists. Zero means no limit.
	MaxInFlight int64

	// WritesPerSecond is the total write rate. Keys are updated round-robin, so with 20 keys and
	// 100 writes per second, each key's turn comes every 200 ms. About one write in ten creates a
	// new key instead. A key is skipped if its previous write is still in flight.
	WritesPerSecond int

	// Keys is the number of keys that are updated. The default is one for each client.
	Keys int

	// ValueSize is the number of bytes to which values are padded, up to a million.
	ValueSize int

	// ListsPerSecond is the total rate of linearizable reads of the whole prefix.
	ListsPerSecond int

	// ListOnNewConnection makes each list use a new client, and therefore a new connection.
	ListOnNewConnection bool

	// Caches is the number of caches. Each lists and then watches the prefix, and
	// lists it again whenever its watch ends.
	Caches int

	// WaitForLastWrite makes [Conditional.Finish] count stale entries as soon as every cache has
	// received the final write, instead of allowing five seconds for the caches to converge. Finish
	// then returns an error if a cache never receives the write.
	WaitForLastWrite bool

	// Leases is the number of leases that are kept alive.
	Leases int

	// LeaseTTL is rounded down to whole seconds. The default is ten seconds.
	LeaseTTL time.Duration

	// CompactInterval is the mean time between compactions. Each compaction goes up to the revision
	// that was current one interval earlier.
	CompactInterval time.Duration
}

// A Conditional load uses etcd as kube-apiserver does, with writes that are guarded
// by mod_revision, and measures the [Harm] that its clients suffer.
//
//	l, err := load.StartConditional(ctx, load.ConditionalOptions{...})
//	defer l.Stop()
//	... // inject a fault
//	harm, err := l.Finish(ctx)
type Conditional struct {
	opts    ConditionalOptions
	clients Clients
	traffic *Traffic // the writes and lists
	history *history
	writers []writer
	caches  []*cache
	leases  []*lease

	cancel     context.CancelFunc
	background sync.WaitGroup // the watches, keepalives and compactions

	// mu guards the fields below while the traffic is running, and leases during setUp.
	mu           sync.Mutex
	acknowledged []acknowledgedWrite
	lists        []listResult
	numResponses int
	lastServed   map[uint64]Exchange // by member ID
}

// A writer tracks the mod_revision that a client expects one key to have. Zero means that the key
// doesn't exist.
type writer struct {
	mu          sync.Mutex // held during a write
	modRevision int64
}

// A listResult summarizes the contents of the prefix at one revision.
type listResult struct {
	revision int64  // the revision whose keys the list should have returned
	digest   uint64 // see keyspace.digest
}

type lease struct {
	id        clientv3.LeaseID
	abandoned atomic.Bool // the client has stopped renewing it
}

// StartConditional starts a load. When it returns, the clients are connected, the
// caches are watching, and the leases have been granted. The caller must call
// [Conditional.Finish] or [Conditional.Stop].
func StartConditional(ctx context.Context, opts ConditionalOptions) (*Conditional, error) {
	opts.Clients = cmp.Or(opts.Clients, 1)
	opts.Keys = cmp.Or(opts.Keys, opts.Clients)
	opts.LeaseTTL = cmp.Or(opts.LeaseTTL, 10*time.Second)

	ctx, cancel := context.WithCancel(ctx)
	c := &Conditional{
		opts:       opts,
		traffic:    Start(ctx),
		writers:    make([]writer, opts.Keys),
		cancel:     cancel,
		lastServed: make(map[uint64]Exchange),
	}
	c.traffic.Timeout = cmp.Or(opts.Timeout, c.traffic.Timeout)
	c.traffic.MaxInFlight = opts.MaxInFlight
	if err := c.setUp(ctx); err != nil {
		c.Stop()
		return nil, fmt.Errorf("start the conditional load: %w", err)
	}

	if opts.WritesPerSecond > 0 {
		c.traffic.GoAtRate(opts.WritesPerSecond, Forever, c.write)
	}
	if opts.ListsPerSecond > 0 {
		c.traffic.GoAtRate(opts.ListsPerSecond, Forever, c.list)
	}
	if opts.CompactInterval > 0 {
		c.startCompactions(ctx)
	}
	return c, nil
}

// setUp connects the clients, starts recording the reference's history, and creates the leases and
// caches.
func (c *Conditional) setUp(ctx context.Context) (err error) {
	c.clients, err = connect(ctx, c.opts.Endpoints, c.opts.TLS, c.opts.Clients, c.opts.DialOptions...)
	if err != nil {
		return err
	}

	initial, watch, err := listAndWatch(ctx, c.opts.Reference, c.opts.Prefix, RequestTimeout)
	if err != nil {
		return err
	}
	c.history = newHistory(initial)
	c.background.Go(func() { c.history.follow(watch) })

	// Set up the leases concurrently, because each waits up to half a second for its first renewal.
	var leases errgroup.Group
	for i := range c.opts.Leases {
		leases.Go(func() error { return c.holdLease(ctx, c.client(i)) })
	}
	if err := leases.Wait(); err != nil {
		return err
	}

	for i := range c.opts.Caches {
		cache := &cache{client: c.client(i), prefix: c.opts.Prefix}
		watch, err := cache.reload(ctx, RequestTimeout)
		if err != nil {
			return err
		}
		c.caches = append(c.caches, cache)
		c.background.Go(func() { cache.follow(ctx, watch, c.traffic.Timeout) })
	}
	for _, cache := range c.caches {
		cache.resetSilence() // nothing was written during the setup
	}
	return nil
}

func (c *Conditional) client(i int) *clientv3.Client { return c.clients[i%len(c.clients)] }

// holdLease grants a lease, and keeps it alive in the background until ctx is done.
func (c *Conditional) holdLease(ctx context.Context, client *clientv3.Client) error {
	grantCtx, cancel := context.WithTimeout(ctx, RequestTimeout)
	defer cancel()
	granted, err := client.Grant(grantCtx, int64(c.opts.LeaseTTL/time.Second))
	if err != nil {
		return err
	}
	renewals, err := client.KeepAlive(ctx, granted.ID)
	if err != nil {
		return err
	}
	// Wait for the first renewal. Until then, clientv3 gives up on the lease after five seconds,
	// regardless of its TTL.
	if <-renewals == nil {
		return errors.New("a new lease could not be renewed")
	}

	l := &lease{id: granted.ID}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.leases = append(c.leases, l)
	c.background.Go(func() {
		for range renewals {
		}
		l.abandoned.Store(true)
	})
	return nil
}

// startCompactions compacts periodically until ctx is done. It uses its own Traffic, so that a
// failed compaction isn't counted as harm to a client.
func (c *Conditional) startCompactions(ctx context.Context) {
	var previous int64
	compactions := Start(ctx)
	compactions.Go(c.opts.CompactInterval, func(ctx context.Context, _ int) (err error) {
		if previous > 0 {
			_, err = c.opts.Reference.Compact(ctx, previous)
		}
		previous = c.history.revision()
		return err
	})
	c.background.Go(compactions.Wait)
}

// write sends the nth write, as a transaction guarded by the key's expected mod_revision. A failed
// comparison is not an error.
func (c *Conditional) write(ctx context.Context, n int) error {
	i := n % len(c.writers)
	w, key := &c.writers[i], fmt.Sprint(c.opts.Prefix, "updated/", i)
	if rand.N(writesPerCreation) == 0 {
		w, key = new(writer), fmt.Sprint(c.opts.Prefix, "created/", n)
	}
	if !w.mu.TryLock() {
		return nil // the key's previous write is still in flight
	}
	defer w.mu.Unlock()

	value, startedAt := fmt.Sprintf("%-*s", c.opts.ValueSize, fmt.Sprint("write ", n)), time.Now()
	resp, err := c.client(i).Txn(ctx).
		If(clientv3.Compare(clientv3.ModRevision(key), "=", w.modRevision)).
		Then(clientv3.OpPut(key, value)).
		Else(clientv3.OpGet(key)).
		Commit()
	if err != nil {
		return err
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	c.recordResponseLocked(resp.Header, startedAt)
	if resp.Succeeded {
		w.modRevision = resp.Header.Revision
		c.acknowledged = append(c.acknowledged, acknowledgedWrite{value, cluster.Since(startedAt)})
		return nil
	}

	// The comparison failed, so adopt the key's actual mod_revision for the next attempt.
	w.modRevision = 0
	if kvs := resp.Responses[0].GetResponseRange().Kvs; len(kvs) > 0 {
		w.modRevision = kvs[0].ModRevision
	}
	return nil
}

// list reads the whole prefix, and records a digest of the result for Finish to verify.
func (c *Conditional) list(ctx context.Context, n int) (err error) {
	client := c.client(n)
	if c.opts.ListOnNewConnection {
		client, err = newClient(c.opts.Endpoints, c.opts.TLS, c.opts.DialOptions...)
		if err != nil {
			return err
		}
		defer func() { _ = client.Close() }()
	}

	// Don't rely on the response's revision alone. A member that has lost its latest writes returns
	// data that is correct for the old revision in its header. A linearizable list must also
	// include everything that was committed before it began.
	committed, startedAt := c.history.revision(), time.Now()
	resp, err := client.Get(ctx, c.opts.Prefix, clientv3.WithPrefix())
	if err != nil {
		return err
	}
	result := listResult{revision: max(committed, resp.Header.Revision), digest: newKeyspace(resp).digest}

	c.mu.Lock()
	defer c.mu.Unlock()
	c.recordResponseLocked(resp.Header, startedAt)
	c.lists = append(c.lists, result)
	return nil
}

func (c *Conditional) recordResponseLocked(header *etcdserverpb.ResponseHeader, startedAt time.Time) {
	c.numResponses++
	last := c.lastServed[header.MemberId]
	last.ResponseAt = time.Now()
	if startedAt.After(last.RequestAt) {
		last.RequestAt = startedAt
	}
	c.lastServed[header.MemberId] = last
}

// HasReloaded reports whether every cache has had to list again at least n times. It is
// safe for concurrent use.
func (c *Conditional) HasReloaded(n int64) bool {
	return !slices.ContainsFunc(c.caches, func(cache *cache) bool { return cache.canceledWatches.Load() < n })
}

// IsConnectedTo reports whether any client is currently served by the given member. It finds out by
// sending a read through each client. It is safe for concurrent use.
func (c *Conditional) IsConnectedTo(ctx context.Context, memberID uint64) bool {
	return slices.ContainsFunc(c.clients, func(client *clientv3.Client) bool {
		resp, err := client.Get(ctx, "/", clientv3.WithSerializable())
		return err == nil && resp.Header.MemberId == memberID
	})
}

// Responses returns how many writes and lists have been answered so far. It is safe
// for concurrent use.
func (c *Conditional) Responses() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.numResponses
}

// Suspend waits for the writes and lists in progress, and holds back new ones until
// [Conditional.Resume] is called.
func (c *Conditional) Suspend() { c.traffic.Suspend() }

// Resume sends the requests that were held back, and lets the load continue.
func (c *Conditional) Resume() { c.traffic.Resume() }

// ReferenceRevision returns the latest revision that the load has received from the reference.
// Another client may compact up to this revision without breaking the measurement.
// ReferenceRevision is safe for concurrent use.
func (c *Conditional) ReferenceRevision() int64 { return c.history.revision() }

// Stop ends the load without a result. It may be called more than once, and after
// [Conditional.Finish].
func (c *Conditional) Stop() {
	c.cancel()
	c.traffic.Stop()
	_ = c.clients.Close() // fails only if they are already closed
	c.background.Wait()
}
