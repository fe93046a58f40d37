package reset

import (
	"context"
	"errors"
	"maps"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// A lister returns the records below prefix, and the revision that they are from.
type lister func(context.Context, clientv3.KV) ([]*mvccpb.KeyValue, int64, error)

func listAtOnce(ctx context.Context, kv clientv3.KV) ([]*mvccpb.KeyValue, int64, error) {
	resp, err := kv.Get(ctx, prefix, clientv3.WithPrefix())
	if err != nil {
		return nil, 0, err
	}
	return resp.Kvs, resp.Header.Revision, nil
}

// listInPages reads the later pages at the revision of the first, as kube-apiserver does.
func listInPages(ctx context.Context, kv clientv3.KV) ([]*mvccpb.KeyValue, int64, error) {
	return readPages(ctx, kv, 0)
}

// listAtFixedRevision takes a revision from another read, and reads all pages at it, as clientv3/mirror does.
func listAtFixedRevision(ctx context.Context, kv clientv3.KV) ([]*mvccpb.KeyValue, int64, error) {
	resp, err := kv.Get(ctx, "/any")
	if err != nil {
		return nil, 0, err
	}
	return readPages(ctx, kv, resp.Header.Revision)
}

func readPages(ctx context.Context, kv clientv3.KV, revision int64) ([]*mvccpb.KeyValue, int64, error) {
	var records []*mvccpb.KeyValue
	toEnd := clientv3.WithRange(clientv3.GetPrefixRangeEnd(prefix))
	for key := prefix; ; key = string(records[len(records)-1].Key) + "\x00" {
		page, err := kv.Get(ctx, key, toEnd, clientv3.WithLimit(2), clientv3.WithRev(revision))
		if err != nil {
			return nil, 0, err
		}
		if revision == 0 {
			revision = page.Header.Revision
		}
		if records = append(records, page.Kvs...); !page.More {
			return records, revision, nil
		}
	}
}

func listAtFutureRevision(ctx context.Context, kv clientv3.KV) ([]*mvccpb.KeyValue, int64, error) {
	return readPages(ctx, kv, 1<<40)
}

// habits says how a cache uses its client.
type habits struct {
	list         lister
	watchOptions []clientv3.OpOption
	// otherList, if set, stands for another goroutine that shares the client, and always wins the race for a new
	// connection. It runs before the client resumes its watch, and the cache does not get its records.
	otherList lister
}

// A cache lists and then watches prefix. It lists again if the watch ends. If only the connection ends, clientv3
// resumes the watch by itself.
type cache struct {
	habits
	client    *clientv3.Client
	isOffline atomic.Bool // makes new connections fail

	mu    sync.Mutex
	state cacheState
}

type cacheState struct {
	values map[string]string

	lists, streams int
	otherResults   []error // of each otherList
	// resets has an element for each Watch stream that has ended with the compaction error: the number of lists by
	// then. The application cannot count these errors, because clientv3 both drops and repeats them.
	resets []int
}

// startCache returns a cache that has listed m's records through url, and watches them until the test ends.
func startCache(t *testing.T, url string, m *cluster.Member, h habits) *cache {
	t.Helper()
	c := &cache{habits: h}
	c.client = connect(t, url, m, grpc.WithContextDialer(c.dial), grpc.WithChainStreamInterceptor(c.openStream))
	watch, err := c.reload(t.Context())
	require.NoError(t, err)

	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	running.Go(func() {
		for ctx := t.Context(); ctx.Err() == nil; {
			for resp := range watch {
				c.apply(resp.Events)
			}
			_ = wait.Until(ctx, "a list", func() error { // fails only when the test ends
				renewed, err := c.reload(ctx)
				if err == nil {
					watch = renewed
				}
				return err
			})
		}
	})
	return c
}

func (c *cache) reload(ctx context.Context) (clientv3.WatchChan, error) {
	records, revision, err := c.list(ctx, c.client)
	if err != nil {
		return nil, err
	}
	c.update(func(s *cacheState) {
		s.lists++
		s.values = map[string]string{}
		for _, kv := range records {
			s.values[string(kv.Key)] = string(kv.Value)
		}
	})
	options := append([]clientv3.OpOption{clientv3.WithPrefix(), clientv3.WithRev(revision + 1)}, c.watchOptions...)
	return c.client.Watch(ctx, prefix, options...), nil
}

func (c *cache) apply(events []*clientv3.Event) {
	c.update(func(s *cacheState) {
		for _, e := range events { // no test deletes a key
			s.values[string(e.Kv.Key)] = string(e.Kv.Value)
		}
	})
}

func (c *cache) dial(ctx context.Context, address string) (net.Conn, error) {
	if c.isOffline.Load() {
		return nil, errors.New("the client is offline")
	}
	return new(net.Dialer).DialContext(ctx, "tcp", address)
}

// openStream intercepts the client's streams, which are all Watch streams.
func (c *cache) openStream(
	ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string,
	open grpc.Streamer, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	if s := c.current(); c.otherList != nil && s.streams > 0 && s.lists == 1 {
		_, _, err := c.otherList(ctx, c.client) // waits for the new connection
		c.update(func(s *cacheState) { s.otherResults = append(s.otherResults, err) })
	}
	stream, err := open(ctx, desc, conn, method, opts...)
	if err != nil {
		return nil, err
	}
	c.update(func(s *cacheState) { s.streams++ })
	return watchStream{stream, c}, nil
}

type watchStream struct {
	grpc.ClientStream
	cache *cache
}

func (w watchStream) RecvMsg(message any) error {
	err := w.ClientStream.RecvMsg(message)
	if status.Code(err) == codes.OutOfRange {
		w.cache.update(func(s *cacheState) { s.resets = append(s.resets, s.lists) })
	}
	return err
}

func (c *cache) update(change func(*cacheState)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	change(&c.state)
}

func (c *cache) current() cacheState {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := c.state
	s.values, s.otherResults, s.resets = maps.Clone(s.values), slices.Clone(s.otherResults), slices.Clone(s.resets)
	return s
}

// waitFor returns the first state that meets cond.
func (c *cache) waitFor(t *testing.T, description string, cond func(cacheState) bool) (s cacheState) {
	t.Helper()
	harness.Eventually(t, "the cache to "+description, func() bool {
		s = c.current()
		return cond(s)
	})
	return s
}

func (c *cache) waitForValue(t *testing.T, key, value string) cacheState {
	t.Helper()
	return c.waitFor(t, "have "+key+"="+value, func(s cacheState) bool { return s.values[key] == value })
}
