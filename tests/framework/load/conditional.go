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
)

// writesPerCreation is the mean number of writes of which one creates a key.
const writesPerCreation = 10

// ConditionalOptions configures a [Conditional] load. Endpoints, Reference and
// Prefix are required. An activity whose rate, count or interval is zero is omitted.
type ConditionalOptions struct {
	// Endpoints lists the URLs that every client uses.
	Endpoints []string

	// TLS is required if those URLs use TLS.
	TLS *tls.Config

	// DialOptions apply to every client.
	DialOptions []grpc.DialOption

	// Reference is connected directly to one or more members that stay correct. Their
	// history is the truth. They may restart, but the measurement fails if another
	// client compacts revisions that the reference has yet to send.
	Reference *clientv3.Client

	// Prefix is where the clients write, list and watch. It may contain other keys,
	// such as one that a fault is going to damage.
	Prefix string

	// Clients is the number of clients, each with its own connections. Keys, lists,
	// caches and leases are assigned to them in turn. The default is 1.
	Clients int

	// Timeout limits each request. The default is two seconds.
	Timeout time.Duration

	// WritesPerSecond is the total rate of writes. The keys take turns, so each is
	// updated every Keys/WritesPerSecond seconds, except that one write in ten creates
	// a new key instead. A key misses its turn while its last write is in progress.
	WritesPerSecond int

	// Keys is the number of keys that are updated. The default is one for each client.
	Keys int

	// ValueSize is the number of bytes to which values are padded, up to a million.
	ValueSize int

	// ListsPerSecond is the total rate of linearizable reads of the whole prefix.
	ListsPerSecond int

	// ListOnNewConnection makes each of those reads use a new client.
	ListOnNewConnection bool

	// Caches is the number of caches. Each lists and then watches the prefix, and
	// lists it again whenever its watch ends.
	Caches int

	// WaitForLastWrite makes [Conditional.Finish] count the stale entries as soon as every
	// cache has received the last write, and fail if one does not receive it.
	WaitForLastWrite bool

	// Leases is the number of leases that are kept alive.
	Leases int

	// LeaseTTL is rounded down to whole seconds. The default is ten seconds.
	LeaseTTL time.Duration

	// CompactInterval is the mean time between compactions. Each discards the history
	// from before the time of the previous one.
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

	mu           sync.Mutex
	acknowledged []string // the values written, which are unique
	lists        []listResult
	numResponses int
	lastServed   map[uint64]Exchange
}

// A writer holds what a client knows about one key.
type writer struct {
	mu          sync.Mutex // held during a write
	modRevision int64
}

type listResult struct {
	revision int64 // the revision whose keys the list should have returned
	digest   uint64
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

	// A first renewal takes up to half a second.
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
	// Until the first renewal, the client gives up after five seconds, whatever the TTL.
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

// startCompactions uses a separate group, because a failed compaction harms no client.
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

func (c *Conditional) write(ctx context.Context, n int) error {
	i := n % len(c.writers)
	w, key := &c.writers[i], fmt.Sprint(c.opts.Prefix, "updated/", i)
	if rand.N(writesPerCreation) == 0 {
		w, key = new(writer), fmt.Sprint(c.opts.Prefix, "created/", n)
	}
	if !w.mu.TryLock() {
		return nil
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
		c.acknowledged = append(c.acknowledged, value)
		return nil
	}
	w.modRevision = 0
	if kvs := resp.Responses[0].GetResponseRange().Kvs; len(kvs) > 0 {
		w.modRevision = kvs[0].ModRevision
	}
	return nil
}

func (c *Conditional) list(ctx context.Context, n int) (err error) {
	client := c.client(n)
	if c.opts.ListOnNewConnection {
		client, err = newClient(c.opts.Endpoints, c.opts.TLS, c.opts.DialOptions...)
		if err != nil {
			return err
		}
		defer func() { _ = client.Close() }()
	}

	// A member that has lost its latest writes is right about the revision that it
	// reports, so the list must also include what was committed before it began.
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

// IsConnectedTo reads through each client in turn, and reports whether the given member
// answers one of them. It is safe for concurrent use.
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

// ReferenceRevision returns the last revision that the reference has sent. Another
// client may compact up to it without failing the measurement.
func (c *Conditional) ReferenceRevision() int64 { return c.history.revision() }

// Stop ends the load without a result. It may be called more than once, and after
// [Conditional.Finish].
func (c *Conditional) Stop() {
	c.cancel()
	c.traffic.Stop()
	_ = c.clients.Close() // fails only if they are already closed
	c.background.Wait()
}
