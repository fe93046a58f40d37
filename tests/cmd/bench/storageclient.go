package main

import (
	"context"
	"crypto/tls"
	"errors"
	"math/rand/v2"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc/connectivity"

	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// markerKey is the key that every storageClient reads and watches. Each event writes a new value
// that the clients' old connections cannot deliver. A client that has received the value is therefore
// being served again, and an idle client needs no extra traffic to prove it.
const markerKey = "/registry/configmaps/default/marker"

// A storageClient models the etcd client that kube-apiserver has for one resource type. It has its
// own connection, on which it lists and watches.
type storageClient struct {
	etcd *clientv3.Client
	wg   sync.WaitGroup

	mu     sync.Mutex // guards the fields below
	marker string     // the value that the current event writes
	seen   experience
}

// An experience is what a client has seen since an event began. A zero time means "not yet".
type experience struct {
	disconnectedAt time.Time
	readAt         time.Time   // when a read first returned the new marker
	cachedAt       time.Time   // when the watch or its list first delivered the new marker
	oldReads       []time.Time // the start times of the reads that returned anything else
	wasReset       bool        // the watch ended with a compaction error, and has been replaced
}

// startStorageClient returns once the client's watch has been created.
func startStorageClient(ctx context.Context, url string, tlsConfig *tls.Config) (*storageClient, error) {
	// These are kube-apiserver's settings. Unlike cluster.Connect, they keep gRPC's default backoff.
	etcd, err := clientv3.New(clientv3.Config{
		Context: ctx, Endpoints: []string{url}, TLS: tlsConfig, Logger: zap.NewNop(),
		DialTimeout: 20 * time.Second, DialKeepAliveTime: 30 * time.Second, DialKeepAliveTimeout: 10 * time.Second,
	})
	if err != nil {
		return nil, err
	}
	c := &storageClient{etcd: etcd}
	watch, err := c.listAndWatch()
	if err != nil {
		c.close()
		return nil, err
	}
	c.wg.Go(func() { c.follow(watch) })
	return c, nil
}

func (c *storageClient) close() {
	_ = c.etcd.Close() // reports the cancellation of the client's own context
	c.wg.Wait()
}

func (c *storageClient) listAndWatch() (clientv3.WatchChan, error) {
	list, err := c.etcd.Get(c.etcd.Ctx(), markerKey, clientv3.WithPrefix())
	if err != nil {
		return nil, err
	}
	for _, kv := range list.Kvs {
		c.cache(kv.Value)
	}
	watch := c.etcd.Watch(clientv3.WithRequireLeader(c.etcd.Ctx()), markerKey, clientv3.WithPrefix(),
		clientv3.WithRev(list.Header.Revision+1), clientv3.WithPrevKV(), clientv3.WithCreatedNotify())
	created := <-watch
	return watch, created.Err()
}

// follow consumes the watch, and lists again whenever it ends, until the client is closed.
func (c *storageClient) follow(watch clientv3.WatchChan) {
	for ctx := c.etcd.Ctx(); ctx.Err() == nil; {
		var isCompacted bool
		for resp := range watch {
			isCompacted = errors.Is(resp.Err(), rpctypes.ErrCompacted)
			for _, event := range resp.Events {
				c.cache(event.Kv.Value)
			}
		}
		for ; ctx.Err() == nil; wait.Sleep(ctx, time.Second) {
			var err error
			if watch, err = c.listAndWatch(); err == nil {
				break
			}
		}
		c.mu.Lock()
		c.seen.wasReset = c.seen.wasReset || isCompacted
		c.mu.Unlock()
	}
}

func (c *storageClient) cache(value []byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if string(value) == c.marker && c.seen.cachedAt.IsZero() {
		c.seen.cachedAt = time.Now()
	}
}

// keepReading sends linearizable reads, with a pause after each, until ctx is canceled.
func (c *storageClient) keepReading(ctx context.Context, pause time.Duration) {
	for wait.Sleep(ctx, rand.N(pause)); ctx.Err() == nil; wait.Sleep(ctx, pause) {
		startedAt := time.Now()
		resp, err := c.etcd.Get(ctx, markerKey)
		if err != nil {
			continue // failures show in the time until the client is served
		}
		c.mu.Lock()
		if len(resp.Kvs) == 0 || string(resp.Kvs[0].Value) != c.marker {
			c.seen.oldReads = append(c.seen.oldReads, startedAt)
		} else if c.seen.readAt.IsZero() {
			c.seen.readAt = time.Now()
		}
		c.mu.Unlock()
	}
}

// recordDisconnect blocks until the client loses its connection or ctx is canceled.
func (c *storageClient) recordDisconnect(ctx context.Context) {
	if c.etcd.ActiveConnection().WaitForStateChange(ctx, connectivity.Ready) {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.seen.disconnectedAt = time.Now()
	}
}

// expect prepares for an event that writes the given marker.
func (c *storageClient) expect(marker string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.marker, c.seen = marker, experience{}
}

func (c *storageClient) experience() experience {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.seen
}
