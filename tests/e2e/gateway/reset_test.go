package gateway

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestReset_MakesGatewayClientsListAgain fills caches from a divergent member during a pause. The subtests
// share the incident.
func TestReset_MakesGatewayClientsListAgain(t *testing.T) {
	t.Parallel()
	forEachProtocol(t, testReset)
}

func testReset(t *testing.T, proto protocol) {
	const otherKey = "/other"
	s := startSite(t, proto.clusterOptions())
	p := s.startProxy(t, parallax.Options{PauseFile: filepath.Join(t.TempDir(), "paused")})
	harness.Eventually(t, "a clean scan", func() bool {
		return bytes.Contains(p.Log(), []byte("full scan found all members consistent"))
	})
	require.NoError(t, p.SetShadowPaused(t.Context(), true))

	// Without a later write, a cache would resume before the skipped write, and receive it.
	s.skipWrite(t)
	s.put(t, prefix+"tick", "first")
	ticks := load.Start(t.Context())
	defer ticks.Stop()
	ticks.GoAtRate(20, load.Forever, func(ctx context.Context, n int) error {
		_, err := s.leader.Client().Put(ctx, []string{prefix + "tick", otherKey}[n%2], fmt.Sprint(n))
		return err
	})

	startWrongCache := func() *cache {
		c := &cache{client: s.newClient(t, p.ClientURL, proto)}
		require.Equal(t, "old", c.list(t))
		return c
	}
	resuming, listing, late := startWrongCache(), startWrongCache(), startWrongCache()
	open := listing.startWatch(t, listing.resumeRequest())
	require.NoError(t, p.SetShadowPaused(t.Context(), false))
	waitForDrain(t, p)

	// Patroni behaves like this.
	t.Run("client that lists whenever its watch ends", func(t *testing.T) {
		for err := error(nil); err == nil; {
			_, err = open.next()
			require.NotErrorIs(t, err, context.DeadlineExceeded)
		}
		assert.Equal(t, "new", listing.list(t))
		// The drain has closed the connection without an error. Over HTTP/2, that list may not count yet.
		if proto == http2 && listing.isResetSoon(t) {
			assert.Equal(t, "new", listing.list(t))
		}
		assertLeftAlone(t, listing.client, listing.resumeRequest())
	})

	// APISIX resumes its watch, unless it has been told of a compaction. No other client's list may excuse it.
	t.Run("client that resumes its watch", func(t *testing.T) {
		resuming.assertReset(t, proto)
		assert.Equal(t, "new", resuming.list(t))
		assertLeftAlone(t, resuming.client, resuming.resumeRequest())
	})

	if proto == http1 {
		// The list may take another route, such as another instance behind a Service.
		t.Run("client is told only once", func(t *testing.T) {
			late.assertReset(t, proto)
			assertLeftAlone(t, late.client, late.resumeRequest())
		})
	}

	t.Run("watch of keys that the member has not relayed", func(t *testing.T) {
		create := &pb.WatchCreateRequest{Key: []byte(otherKey), StartRevision: s.put(t, otherKey, "v")}
		assertLeftAlone(t, s.newClient(t, p.ClientURL, proto), create)
	})
}

// A cache is a client that lists prefix, and then watches it from the revision of the list.
type cache struct {
	*client
	revision int64
}

// list returns the value of skippedKey. It tries again if the drain has closed its connection.
func (c *cache) list(t *testing.T) (value string) {
	t.Helper()
	req, resp := &pb.RangeRequest{Key: []byte(prefix), RangeEnd: []byte(prefixEnd)}, new(pb.RangeResponse)
	harness.Eventually(t, "a list", func() bool { return c.call(testContext(t), "kv/range", req, resp) == nil })
	c.revision = resp.Header.Revision
	for _, kv := range resp.Kvs {
		if string(kv.Key) == skippedKey {
			value = string(kv.Value)
		}
	}
	return value
}

func (c *cache) resumeRequest() *pb.WatchCreateRequest {
	return &pb.WatchCreateRequest{Key: []byte(prefix), RangeEnd: []byte(prefixEnd), StartRevision: c.revision + 1}
}

// assertReset resumes the watch on a new connection, and verifies how it ends.
func (c *cache) assertReset(t *testing.T, proto protocol) {
	t.Helper()
	c.http.CloseIdleConnections()
	// The proxy closes this connection too, and net/http can reuse it before it has noticed that.
	defer c.http.CloseIdleConnections()
	ctx := testContext(t)
	w, err := c.watch(ctx, c.resumeRequest())
	var last *pb.WatchResponse
	if err == nil {
		defer w.Close()
	}
	for err == nil {
		var resp *pb.WatchResponse
		if resp, err = w.next(); err == nil {
			last = resp
		}
	}
	require.NoError(t, ctx.Err(), "the watch was not ended")
	if proto == http2 {
		return
	}

	require.ErrorIs(t, err, io.EOF, "the end of the response")
	assert.True(t, last.GetCanceled(), "the last message is %v", last)
	assert.Positive(t, last.GetCompactRevision(), "the last message is %v", last)
	assert.NotNil(t, last.GetHeader(), "the last message is %v", last)
}

// isResetSoon reports whether a new watch ends within forty messages, which outlast the delay of a reset.
func (c *cache) isResetSoon(t *testing.T) bool {
	t.Helper()
	ctx := testContext(t)
	w, err := c.watch(ctx, c.resumeRequest())
	if err == nil {
		defer w.Close()
	}
	for i := 0; i < 40 && err == nil; i++ {
		_, err = w.next()
	}
	require.NoError(t, ctx.Err())
	return err != nil
}

// assertLeftAlone verifies that a new watch receives ten messages with events, which takes about a second.
func assertLeftAlone(t *testing.T, c *client, create *pb.WatchCreateRequest) {
	t.Helper()
	w := c.startWatch(t, create)
	defer w.Close()
	for range 10 {
		resp, err := w.next()
		require.NoError(t, err)
		require.NotEmpty(t, resp.Events, "got %v", resp)
	}
}
