package defaults

import (
	"context"
	"errors"
	"math"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// TestReset_LastsUntilClientHasListed fills caches from a divergent member during a pause. Their clients
// would all miss a single error. The subtests share the incident.
func TestReset_LastsUntilClientHasListed(t *testing.T) {
	t.Parallel()
	c, m := startCluster(t)
	p := startPausedProxy(t, c)

	// Without a later write, a cache would resume before the skipped write, and receive it.
	skipWrite(t, m)
	put(t, c, prefix+"tick", "first")
	keepWriting(t, c.OtherMembers(m)[0], prefix+"tick", 10)

	startWrongCache := func(habits cacheHabits, opts ...grpc.DialOption) *cache {
		cache := startCache(t, connectTo(t, p.ClientURL, m, opts...), habits)
		require.Equal(t, "old", cache.waitForEvents(t, 1).values[skippedKey])
		return cache
	}
	var isOffline atomic.Bool
	late := startWrongCache(cacheHabits{}, dialUnless(&isOffline))
	stubborn := startWrongCache(cacheHabits{ignoredErrors: 4})
	ended := &endedStreams{byConn: map[string]int{}}
	deaf := startWrongCache(cacheHabits{ignoredErrors: math.MaxInt}, grpc.WithChainStreamInterceptor(ended.intercept))
	var busy []*cache
	for range 3 {
		busy = append(busy, startWrongCache(cacheHabits{timePerResponse: 750 * time.Millisecond}))
	}

	isOffline.Store(true)
	require.NoError(t, p.SetShadowPaused(t.Context(), false))
	waitForDrain(t, p)
	early := startCache(t, harness.Connect(t, p.ClientURL), cacheHabits{})
	wait.Sleep(t.Context(), 18*time.Second)
	fresh := startCache(t, harness.Connect(t, p.ClientURL), cacheHabits{})
	isOffline.Store(false)

	assertCured := func(t *testing.T, c *cache) {
		t.Helper()
		assert.Equal(t, "new", c.waitFor(t, "list again", hasListedAgain).values[skippedKey])
	}

	// clientv3 offers a stream's error for only 250 ms, so each of these clients misses two errors in three.
	t.Run("needs 750 ms for a response", func(t *testing.T) {
		for _, c := range busy {
			assertCured(t, c)
		}
	})
	t.Run("lists after five errors in a row", func(t *testing.T) { assertCured(t, stubborn) })
	t.Run("reconnects 18 s late", func(t *testing.T) { assertCured(t, late) })
	t.Run("never lists", func(t *testing.T) {
		const maxErrors = 8
		got := deaf.waitFor(t, "keep a watch after its errors", func(s cacheState) bool {
			return ended.mostOnOneConn() > maxErrors || (s.errors > 0 && s.eventsInARow >= 10)
		})
		t.Logf("the cache saw %d errors, and one connection got %d", got.errors, ended.mostOnOneConn())
		assert.Positive(t, ended.mostOnOneConn())
		assert.LessOrEqual(t, ended.mostOnOneConn(), maxErrors)
	})
	// Its first list does not count yet, so it may have to list again.
	t.Run("starts while drained clients return", func(t *testing.T) {
		got := early.waitFor(t, "keep a watch", func(s cacheState) bool { return s.eventsInARow >= 10 })
		assert.LessOrEqual(t, got.errors, 2, "one error, which clientv3 may report twice")
		assert.Equal(t, "new", got.values[skippedKey])
	})
	t.Run("starts after they have returned", func(t *testing.T) {
		got := fresh.waitForEvents(t, 1)
		assert.Zero(t, got.errors)
		assert.Equal(t, "new", got.values[skippedKey])
	})
}

// endedStreams counts the streams that have ended with the compaction error. A cache cannot count them,
// because clientv3 also gives a stream's error to a watch that is created while that stream is closing.
type endedStreams struct {
	mu     sync.Mutex
	byConn map[string]int // by local address
}

func (e *endedStreams) intercept(
	ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string,
	open grpc.Streamer, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	stream, err := open(ctx, desc, conn, method, opts...)
	return countedStream{stream, e}, err
}

func (e *endedStreams) mostOnOneConn() (most int) {
	e.mu.Lock()
	defer e.mu.Unlock()
	for _, n := range e.byConn {
		most = max(most, n)
	}
	return most
}

type countedStream struct {
	grpc.ClientStream
	ended *endedStreams
}

func (s countedStream) RecvMsg(message any) error {
	err := s.ClientStream.RecvMsg(message)
	if status.Code(err) == codes.OutOfRange {
		conn, _ := peer.FromContext(s.Context())
		s.ended.mu.Lock()
		defer s.ended.mu.Unlock()
		s.ended.byConn[conn.LocalAddr.String()]++
	}
	return err
}

// dialUnless makes a client fail to open new connections while isOffline is set.
func dialUnless(isOffline *atomic.Bool) grpc.DialOption {
	return grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
		if isOffline.Load() {
			return nil, errors.New("the client is offline")
		}
		return new(net.Dialer).DialContext(ctx, "tcp", address)
	})
}
