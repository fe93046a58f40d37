package reset

import (
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"

	"github.com/etcd-parallax/parallax/pkg/inspect"
	"github.com/etcd-parallax/parallax/pkg/keyspan"
	"github.com/etcd-parallax/parallax/shadow/internal/decode"
)

// The cluster is at listRevision, and watches continue after it.
const listRevision = 6

var a, b, c = []byte("a"), []byte("b"), []byte("c")

// A fixture is a Resetter in simulated time.
type fixture struct {
	*Resetter
	t           *testing.T
	numFailures atomic.Int64
}

func simulate(t *testing.T, test func(*fixture)) {
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{t: t}
		f.Resetter = New(func(inspect.Client) { f.numFailures.Add(1) })
		test(f)
	})
}

func (f *fixture) failures() int {
	synctest.Wait()
	return int(f.numFailures.Load())
}

// wait lets time pass.
func (f *fixture) wait(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

func (f *fixture) begin(selects Selector) {
	f.wait(time.Millisecond)
	f.Begin(selects)
	f.wait(time.Millisecond)
}

// A client is one connection, and stands in for the proxy.
type client struct {
	*Conn
	lastID  uint32
	watches map[uint32]decode.Consumer
	aborted map[uint32]inspect.Ending
}

func (f *fixture) connect(address string, isHTTP1 bool) *client {
	c := &client{watches: map[uint32]decode.Consumer{}, aborted: map[uint32]inspect.Ending{}}
	c.Conn = f.NewConn(inspect.Conn{Client: inspect.Client{Address: address}, IsHTTP1: isHTTP1, Control: c})
	return c
}

func (*client) Hold(uint32, <-chan inspect.Status) {}

func (c *client) Abort(id uint32, e inspect.Ending) { c.aborted[id] = e }

func (c *client) start(method string) (uint32, decode.Consumer) {
	c.lastID++
	return c.lastID, c.StartCall(inspect.Call{ID: c.lastID, Method: method})
}

// read makes a call that the member answers at the given revision.
func (c *client) read(request *pb.RangeRequest, revision int64) {
	if _, call := c.start(pb.KV_Range_FullMethodName); call != nil {
		call.OnRequest(decode.Request{Message: request})
		call.OnResponse(decode.Response{Header: decode.Header{Revision: revision}})
		call.End(int(codes.OK), false)
	}
}

func list() *pb.RangeRequest { return &pb.RangeRequest{Key: a, RangeEnd: c, Limit: 500} }

// resumed returns a watch of the keys of list.
func resumed(asksForPrevious bool) *pb.WatchCreateRequest {
	return &pb.WatchCreateRequest{Key: a, RangeEnd: c, StartRevision: listRevision + 1, PrevKv: asksForPrevious}
}

func requestFor(create *pb.WatchCreateRequest) decode.Request {
	request := &pb.WatchRequest_CreateRequest{CreateRequest: create}
	return decode.Request{Message: &pb.WatchRequest{RequestUnion: request}}
}

func (c *client) watch(create *pb.WatchCreateRequest) uint32 {
	id, call := c.start(pb.Watch_Watch_FullMethodName)
	c.watches[id] = call
	call.OnRequest(requestFor(create))
	call.OnResponse(decode.Response{Header: decode.Header{Revision: listRevision}})
	return id
}

// deliver ends the aborted watches when they are due, and returns their IDs.
func (c *client) deliver() []uint32 {
	ids := slices.Sorted(maps.Keys(c.aborted))
	for _, id := range ids {
		ending := c.aborted[id]
		time.Sleep(time.Until(ending.At) + time.Millisecond)
		if c.info.IsHTTP1 {
			ending.LastMessage()
			ending.Code = codes.Canceled
		}
		c.watches[id].End(int(ending.Code), false)
		time.Sleep(time.Millisecond)
	}
	clear(c.aborted)
	return ids
}

// isReset creates a watch, and reports whether it gets the error.
func (c *client) isReset(create *pb.WatchCreateRequest) bool {
	id := c.watch(create)
	return slices.Contains(c.deliver(), id)
}

func TestResetter_EndsWatchesUntilClientLists(t *testing.T) {
	type read = pb.RangeRequest
	for name, tt := range map[string]struct {
		beforeConn   time.Duration
		read         *read
		isKubernetes bool
		want         int
	}{
		"the client never lists":      {want: maxRounds},
		"it reconnects late":          {beforeConn: Window - time.Second, want: 1},
		"it connects after the reset": {beforeConn: Window},
		"it has listed":               {read: list(), isKubernetes: true},
		"it has read one key":         {read: &read{Key: b}, want: maxRounds},
		"it has read a later page":    {read: &read{Key: b, RangeEnd: c}, want: maxRounds},
		"it has counted":              {read: &read{Key: a, RangeEnd: c, CountOnly: true}, want: maxRounds},
		"it waits for a lock":         {read: &read{Key: a, RangeEnd: c, Limit: 1}},
		"kube-apiserver has peeked": {
			read: &read{Key: a, RangeEnd: c, KeysOnly: true}, isKubernetes: true, want: maxRounds,
		},
	} {
		simulate(t, func(f *fixture) {
			f.begin(All)
			f.wait(tt.beforeConn)
			conn, numErrors := f.connect("host", false), 0
			if tt.read != nil {
				conn.read(tt.read, listRevision)
			}
			for range 2 * maxRounds {
				if conn.isReset(resumed(tt.isKubernetes)) {
					numErrors++
				}
				f.wait(3 * time.Second)
			}
			assert.Equal(f.t, tt.want, numErrors, name)
			assert.Equal(f.t, tt.want == maxRounds, f.failures() > 0, name)
			assert.False(f.t, f.IsResetting(), name)
		})
	}
}

func TestResetter_RemembersListThroughManyReads(t *testing.T) {
	for name, tt := range map[string]struct{ prefix, end string }{
		"gets of other keys": {"x", ""}, "lists within the first": {"b", "c"},
	} {
		simulate(t, func(f *fixture) {
			conn := f.connect("host", false)
			f.begin(All)
			conn.read(list(), listRevision)
			for i := range 3 * maxReads {
				conn.read(&pb.RangeRequest{Key: fmt.Append(nil, tt.prefix, i), RangeEnd: []byte(tt.end)}, listRevision)
			}
			assert.False(f.t, conn.isReset(resumed(true)), name)
		})
	}
}

func TestResetter_CountsPromptRetryFromLaterRevision(t *testing.T) {
	simulate(t, func(f *fixture) {
		conn := f.connect("host", false)
		f.begin(All)
		for i := range 2 * maxRounds {
			create := resumed(false)
			create.StartRevision += int64(i)
			assert.Equal(f.t, i < maxRounds, conn.isReset(create))
		}
	})
}

func TestResetter_IgnoresListFromBeforeLatestReset(t *testing.T) {
	simulate(t, func(f *fixture) {
		conn := f.connect("host", false)
		f.begin(All)
		conn.read(list(), listRevision)
		f.begin(All)
		assert.True(f.t, conn.isReset(resumed(false)))
	})
}

func TestResetter_EndsOnlySelectedWatchesAfterDelay(t *testing.T) {
	simulate(t, func(f *fixture) {
		conn := f.connect("host", false)
		conn.watch(resumed(false))
		open := conn.watch(resumed(true))
		dueAt := time.Now().Add(Delay)
		f.Begin(Selector(All).OnlyKubernetes())
		conn.watch(resumed(false))
		conn.watch(&pb.WatchCreateRequest{Key: a, PrevKv: true}) // starts at the present
		created := conn.watch(resumed(true))

		assert.Equal(f.t, dueAt, conn.aborted[open].At)
		assert.Equal(f.t, compacted, conn.aborted[open].Status)
		assert.Equal(f.t, []uint32{open, created}, conn.deliver())
	})
}

func TestResetter_IsResettingUntilWatchesHaveEndedAndClientsAreBack(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.begin(All)
		f.wait(reconnectTime - time.Second)
		require.True(f.t, f.IsResetting())
		f.wait(time.Second)
		require.False(f.t, f.IsResetting())

		conn := f.connect("host", false)
		conn.watch(resumed(false))
		f.wait(2 * Window)
		require.True(f.t, f.IsResetting())
		conn.deliver()
		require.False(f.t, f.IsResetting())
	})
}

func TestResetter_EndsCompressedWatch(t *testing.T) {
	simulate(t, func(f *fixture) {
		conn := f.connect("host", false)
		var ids []uint32
		for range 2 {
			id, call := conn.start(pb.Watch_Watch_FullMethodName)
			call.End(inspect.NoCode, true)
			ids = append(ids, id)
		}
		conn.EndUndecodedCall(ids[0], int(codes.Canceled))

		f.begin(AfterDrain(nil))
		require.Equal(f.t, ids[1:], slices.Collect(maps.Keys(conn.aborted)))
		conn.EndUndecodedCall(ids[1], int(compacted.Code))
		f.wait(reconnectTime)
		assert.False(f.t, f.IsResetting())
	})
}

func TestResetter_ReportsUndecodableClient(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.connect("WebSocket", true).OnUndecodable()
		watcher := f.connect("watcher", false)
		watcher.watch(resumed(false))
		f.begin(All)
		healthCheck := f.connect("health check", true)
		healthCheck.OnUndecodable()
		healthCheck.Close()
		f.wait(time.Minute)
		require.Equal(f.t, 1, f.failures())

		watcher.OnUndecodable()
		assert.Equal(f.t, 2, f.failures())
		assert.False(f.t, f.IsResetting())
	})
}

func TestResetter_EndsHTTP1WatchOnceForEachProcess(t *testing.T) {
	simulate(t, func(f *fixture) {
		isReset := func(address string) bool {
			conn := f.connect(address, true)
			wasReset := conn.isReset(resumed(false))
			if wasReset {
				conn.Close()
			}
			return wasReset
		}

		// APISIX has several workers on one host, each with its own cache and its own watch.
		f.begin(All)
		for worker := range 3 {
			assert.True(f.t, isReset("host"), "worker %d", worker)
			assert.False(f.t, isReset("host"), "worker %d, after the compaction", worker)
		}
		assert.True(f.t, isReset("another host"))
		f.begin(All)
		assert.True(f.t, isReset("another host"), "after another reset")
		assert.Zero(f.t, f.failures())
	})
}

func TestResetter_CountsListOnAnotherHTTP1Connection(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.begin(All)
		f.connect("host", true).read(list(), listRevision)
		assert.True(f.t, f.connect("another host", true).isReset(resumed(false)))
		assert.True(f.t, f.connect("host", false).isReset(resumed(false)), "over gRPC")
		assert.False(f.t, f.connect("host", true).isReset(resumed(false)))
	})
}

func TestWatchOf_RecognizesKubernetes(t *testing.T) {
	for name, tt := range map[string]struct {
		key, end                 string
		startRevision            int64
		previous, progress, want bool
	}{
		"previous values":           {"/registry/a", "", 3, true, false, true},
		"the watch cache of 1.38":   {"/registry/pods/", "/registry/pods0", 3, false, true, true},
		"--etcd-prefix=/":           {"/pods/", "/pods0", 3, false, true, true},
		"etcd's gRPC resolver":      {"/services/web/", "/services/web0", 3, false, false, false},
		"a watch of the present":    {"/registry/pods/", "/registry/pods0", 0, true, true, false},
		"one key":                   {"/locks/", "", 3, false, true, false},
		"no slash at the beginning": {"config/", "config0", 3, false, true, false},
		"no slash at the end":       {"/config", "/confih", 3, false, true, false},
	} {
		got, _ := watchOf(requestFor(&pb.WatchCreateRequest{
			Key: []byte(tt.key), RangeEnd: []byte(tt.end), StartRevision: tt.startRevision,
			PrevKv: tt.previous, ProgressNotify: tt.progress,
		}))
		assert.Equal(t, tt.want, got.IsKubernetes, name)
	}
}

func TestAfterDrain_GuessesAtKubernetesOnlyBelowRegistry(t *testing.T) {
	for prefix, want := range map[string]bool{"/registry/pods": true, "/app": false, "": false} {
		w, _ := watchOf(requestFor(&pb.WatchCreateRequest{
			Key: []byte(prefix + "/"), RangeEnd: []byte(prefix + "0"), StartRevision: 3, PrevKv: true,
		}))
		assert.Equal(t, want, AfterDrain(nil)(w), prefix)
		assert.True(t, AfterDrain([]keyspan.Span{keyspan.All()})(w), "%s, with unverified keys", prefix)
	}
}

// drain begins the reset for a drain on a cluster that stays at listRevision.
func (f *fixture) drain() {
	f.BeginAfterDrain(All, func() int64 { return listRevision })
	f.wait(time.Millisecond)
}

func TestResetter_IgnoresListThatCannotHaveRenewedCache(t *testing.T) {
	for name, tt := range map[string]struct {
		after time.Duration
		list  func(*client)
	}{
		"a busy cluster":                   {reconnectTime, func(c *client) { c.read(list(), listRevision+5) }},
		"an idle cluster":                  {0, func(c *client) { c.read(list(), listRevision) }},
		"one more write":                   {0, func(c *client) { c.read(list(), listRevision+1) }},
		"a late client on an idle cluster": {time.Minute, func(c *client) { c.read(list(), listRevision) }},
		"another error than the reset's": {0, func(c *client) {
			id := c.watch(resumed(false))
			c.watches[id].End(int(codes.Unavailable), false)
			clear(c.aborted)
			c.read(list(), listRevision)
		}},
		"a list that fails": {reconnectTime, func(c *client) {
			c.isReset(resumed(false)) // the client drops this error
			_, call := c.start(pb.KV_Range_FullMethodName)
			call.OnRequest(decode.Request{Message: list()})
			call.End(int(codes.Unavailable), false)
		}},
	} {
		simulate(t, func(f *fixture) {
			f.drain()
			f.wait(tt.after)
			conn := f.connect("host", false)
			tt.list(conn)
			assert.True(f.t, conn.isReset(resumed(false)), name)
		})
	}
}

func TestResetter_SparesClientThatHasReloaded(t *testing.T) {
	atRevision := list()
	atRevision.Revision = listRevision
	for name, reload := range map[string]func(*fixture, *client) *client{
		"in pages": func(_ *fixture, conn *client) *client {
			conn.read(list(), listRevision)
			conn.read(&pb.RangeRequest{Key: b, RangeEnd: c, Revision: listRevision}, listRevision+9)
			return conn
		},
		"at a fixed revision": func(_ *fixture, conn *client) *client {
			conn.read(atRevision, listRevision+9)
			return conn
		},
		"after another reset has begun": func(f *fixture, conn *client) *client {
			f.begin(Selector(All).OnlyKubernetes())
			conn.read(list(), listRevision)
			return conn
		},
		"on a connection that it has dialed earlier": func(f *fixture, conn *client) *client {
			next := f.connect("host", false)
			conn.Close()
			next.read(list(), listRevision)
			return next
		},
		"on a new connection": func(f *fixture, conn *client) *client {
			conn.Close()
			conn = f.connect("host", false)
			conn.read(list(), listRevision)
			return conn
		},
	} {
		simulate(t, func(f *fixture) {
			f.drain()
			conn := f.connect("host", false)
			conn.read(list(), listRevision) // another goroutine's
			require.True(f.t, conn.isReset(resumed(false)))
			assert.False(f.t, reload(f, conn).isReset(resumed(false)), name)
		})
	}
}

func TestResetter_SparesNewClientsAfterDrain(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.drain()
		waiter := f.connect("host", false)
		waiter.read(&pb.RangeRequest{Key: a, RangeEnd: c, Limit: 1}, listRevision)
		assert.False(f.t, waiter.isReset(&pb.WatchCreateRequest{Key: b, StartRevision: listRevision}), "a lock")

		f.wait(reconnectTime)
		cache, create := f.connect("host", false), resumed(false)
		create.StartRevision += 5
		cache.read(list(), create.GetStartRevision()-1)
		assert.False(f.t, cache.isReset(create), "a list of later writes")
	})
}

func TestResetter_ReportsFailureWithoutHoldingUpConnections(t *testing.T) {
	simulate(t, func(f *fixture) {
		release := make(chan struct{})
		defer close(release)
		f.onFailure = func(inspect.Client) { <-release }
		conn := f.connect("host", false)
		f.begin(All)
		conn.watch(resumed(false))
		conn.OnUndecodable()
		assert.True(f.t, f.connect("host", false).isReset(resumed(false)))
	})
}

func TestResetter_SparesLateClientThatReloadsDuringTwoResets(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.drain()
		f.begin(All)
		conn := f.connect("host", false)
		conn.read(list(), listRevision)
		require.True(f.t, conn.isReset(resumed(true)))
		conn.read(list(), listRevision)
		assert.False(f.t, conn.isReset(resumed(true)))
	})
}

func TestResetter_CountsNoErrorOfAnotherOpenConnection(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.drain()
		for range 3 {
			conn := f.connect("host", false)
			conn.read(list(), listRevision)
			assert.True(f.t, conn.isReset(resumed(false)))
		}
	})
}

func TestResetter_IgnoresUnrelatedListAfterRollback(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.begin(NewLostHistory(1000, listRevision).Selects)
		stale := resumed(false)
		stale.StartRevision = 1001
		conn := f.connect("host", false)
		conn.read(list(), listRevision)
		assert.True(f.t, conn.isReset(stale))

		conn = f.connect("another host", false)
		conn.read(list(), listRevision)
		assert.False(f.t, conn.isReset(resumed(false)), "a new client")
		assert.False(f.t, conn.isReset(stale), "the same client, after more events")
	})
}

func TestResetter_EndsWatchFromModRevisionOnlyOnce(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.drain()
		conn := f.connect("host", false)
		for _, want := range []bool{true, false} {
			conn.read(&pb.RangeRequest{Key: a}, listRevision)
			assert.Equal(f.t, want, conn.isReset(&pb.WatchCreateRequest{Key: a, StartRevision: 3}))
		}
	})
}

func TestResetter_CountsListsOfOneHTTP1ProcessOnce(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.drain()
		for range 3 {
			f.connect("host", true).read(list(), listRevision)
		}
		assert.False(f.t, f.connect("host", true).isReset(resumed(false)))
		assert.True(f.t, f.connect("host", true).isReset(resumed(false)), "another worker")
	})
}

func TestResetter_CountsListOfPastOnlyOutsideRegistry(t *testing.T) {
	for prefix, want := range map[string]bool{"/registry/pods": true, "/app": false} {
		simulate(t, func(f *fixture) {
			key, end := []byte(prefix+"/"), []byte(prefix+"0")
			create := &pb.WatchCreateRequest{Key: key, RangeEnd: end, StartRevision: listRevision + 1, PrevKv: true}
			f.drain()
			conn := f.connect("host", false)
			require.True(f.t, conn.isReset(create))
			conn.read(&pb.RangeRequest{Key: key, RangeEnd: end, Revision: listRevision}, listRevision)
			assert.Equal(f.t, want, conn.isReset(create), prefix)
		})
	}
}

func TestResetter_SeesKubernetesOnlyBelowRegistry(t *testing.T) {
	simulate(t, func(f *fixture) {
		client := f.connect("client", false)
		client.watch(resumed(true))
		assert.False(t, f.HasSeenKubernetes(), "an application with the options of kube-apiserver")

		pods := resumed(true)
		pods.Key, pods.RangeEnd = []byte("/registry/pods/"), []byte("/registry/pods0")
		client.watch(pods)
		client.Close()
		assert.True(t, f.HasSeenKubernetes(), "a drain closes the connection")
	})
}
