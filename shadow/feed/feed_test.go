package feed_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/pkg/guard"
	"github.com/etcd-parallax/parallax/shadow/feed"
	"github.com/etcd-parallax/parallax/shadow/simtest"
)

// settleTime is enough simulated time for an election, the probes and new watches.
const settleTime = 20 * time.Second

// A fixture is a Feed of three simulated members at revision 1. m1 is the leader.
type fixture struct {
	*feed.Feed
	t       *testing.T
	etcd    *simtest.Cluster
	tracker *cluster.Tracker
	m1, m2  *simtest.Member
	a, b    *subscriber

	numOpened, numOpen atomic.Int64 // watch streams
	numPanics          atomic.Int64
	// dropsResponse makes a stream drop its next response.
	dropsResponse atomic.Bool
	// hangsAtStart keeps a new stream from opening, and delay is how many nanoseconds its events take to arrive.
	hangsAtStart atomic.Bool
	delay        atomic.Int64
}

func simulate(t *testing.T, run func(*fixture)) {
	synctest.Test(t, func(t *testing.T) {
		etcd := simtest.New(1, 3)
		f := &fixture{t: t, etcd: etcd, m1: etcd.Members()[0], m2: etcd.Members()[1]}
		f.a, f.b = new(subscriber), new(subscriber)
		etcd.MoveLeader(f.m1)
		f.tracker = cluster.NewTracker(cluster.Config{
			Endpoints:       []endpoint.Endpoint{{Scheme: "http", Address: strings.TrimPrefix(f.m1.URL, "http://")}},
			DiscoverMembers: true,
			NewTransport: func(url string, onLost func()) cluster.Transport {
				return transport{etcd.Connect(url, onLost), f}
			},
		})
		f.Feed = feed.New(f.tracker, guard.New(nil, func() { f.numPanics.Add(1) }))

		var wg sync.WaitGroup
		wg.Go(func() { f.tracker.Run(t.Context()) })
		t.Cleanup(wg.Wait)
		defer func() {
			f.Want(f.a)
			f.Want(f.b)
			f.Wait()
		}()
		time.Sleep(settleTime)
		run(f)
	})
}

// want subscribes s to exactly the given members, and lets the watches start or end.
func (f *fixture) want(s *subscriber, members ...*simtest.Member) {
	var ids []quorum.MemberID
	for _, m := range members {
		ids = append(ids, m.ID)
	}
	f.Want(s, ids...)
	time.Sleep(time.Second)
}

// put commits a revision, and lets the watches deliver it.
func (f *fixture) put() {
	_, err := pb.NewKVClient(f.etcd.ConnectClient(f.m1.URL)).Put(f.t.Context(), &pb.PutRequest{Key: []byte("k")})
	require.NoError(f.t, err)
	time.Sleep(time.Second)
}

// wantCalls checks the calls that s has received since the last check.
func (f *fixture) wantCalls(s *subscriber, want ...string) {
	f.t.Helper()
	s.mu.Lock()
	defer s.mu.Unlock()
	assert.Equal(f.t, want, s.calls)
	s.calls = nil
}

type transport struct {
	cluster.Transport
	f *fixture
}

func (t transport) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	t.f.numOpened.Add(1)
	t.f.numOpen.Add(1)
	context.AfterFunc(ctx, func() { t.f.numOpen.Add(-1) })
	if t.f.hangsAtStart.Load() {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	s, err := t.Transport.NewStream(ctx, desc, method, opts...)
	return stream{s, t.f, ctx.Done()}, err
}

type stream struct {
	grpc.ClientStream
	f     *fixture
	ended <-chan struct{}
}

func (s stream) RecvMsg(resp any) error {
	err := s.ClientStream.RecvMsg(resp)
	if err == nil && s.f.dropsResponse.Swap(false) {
		resp.(*pb.WatchResponse).Events = nil
	}
	if len(resp.(*pb.WatchResponse).Events) > 0 {
		select {
		case <-time.After(time.Duration(s.f.delay.Load())):
		case <-s.ended:
			return context.Canceled
		}
	}
	return err
}

// A subscriber records its calls.
type subscriber struct {
	mu    sync.Mutex
	calls []string
	conn  *cluster.Conn // of the last start
	err   error         // of the last end
	// panicsOn lists the calls in which the subscriber panics.
	panicsOn []string
}

func (s *subscriber) record(m *cluster.Member, call string, update func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	update()
	call = m.Name + " " + call
	s.calls = append(s.calls, call)
	if slices.Contains(s.panicsOn, call) {
		panic(call)
	}
}

func (s *subscriber) lastError() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.err
}

func (s *subscriber) lastConn() *cluster.Conn {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.conn
}

func (s *subscriber) WatchStarted(m *cluster.Member, start feed.Position) {
	s.record(m, fmt.Sprint("started after ", start.Revision), func() { s.conn = start.Conn })
}

func (s *subscriber) WatchAdvanced(m *cluster.Member, changes []feed.Change) {
	for _, change := range changes {
		s.record(m, fmt.Sprint("changed ", change.Revision()), func() {})
	}
}

func (s *subscriber) WatchEnded(m *cluster.Member, err error) {
	call := "failed"
	if err == nil {
		call = "left"
	}
	s.record(m, call, func() { s.err = err })
}

func TestFeed_RunsOneWatchForTwoSubscribers(t *testing.T) {
	simulate(t, func(f *fixture) {
		for range 2 {
			f.Want(f.a, f.m1.ID)
			f.want(f.b, f.m1)
		}
		f.put()
		f.wantCalls(f.a, "m1 started after 1", "m1 changed 2")
		f.wantCalls(f.b, "m1 started after 1", "m1 changed 2")
		assert.EqualValues(f.t, 1, f.numOpened.Load())
		assert.Same(f.t, f.tracker.View().Member(f.m1.ID).Conn(), f.a.lastConn())
	})
}

func TestFeed_SubscriberJoinsAndLeavesRunningWatch(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.want(f.a, f.m1)
		f.put()
		f.want(f.b, f.m1)
		f.put()
		f.want(f.a)
		f.put()
		f.wantCalls(f.a, "m1 started after 1", "m1 changed 2", "m1 changed 3", "m1 left")
		f.wantCalls(f.b, "m1 started after 2", "m1 changed 3", "m1 changed 4")
		assert.EqualValues(f.t, 1, f.numOpened.Load())
	})
}

func TestFeed_EndsWatchWithLastSubscriber(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.want(f.a, f.m1, f.m2)
		f.want(f.b, f.m2)
		require.EqualValues(f.t, 2, f.numOpen.Load())
		f.want(f.a)
		require.EqualValues(f.t, 1, f.numOpen.Load())
		f.want(f.b)
		require.Zero(f.t, f.numOpen.Load())

		f.put()
		f.want(f.b, f.m2)
		f.wantCalls(f.b, "m2 started after 1", "m2 left", "m2 started after 2")
	})
}

func TestFeed_EndsWatchWithConnection(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.want(f.a, f.m2)
		f.m2.DropConnections()
		f.put()
		time.Sleep(settleTime)
		f.wantCalls(f.a, "m2 started after 1", "m2 failed")
		assert.Zero(f.t, f.numOpen.Load(), "only Want starts another watch")

		f.want(f.a, f.m2)
		f.wantCalls(f.a, "m2 started after 2")
		assert.True(f.t, f.a.lastConn().Alive())
	})
}

func TestFeed_ReportsFailureToStart(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.m2.ForbidReads([]byte("k"))
		f.Want(f.a, f.m2.ID)
		f.want(f.b, f.m2)
		for _, s := range []*subscriber{f.a, f.b} {
			f.wantCalls(s, "m2 failed")
			require.ErrorIs(f.t, s.lastError(), cluster.ErrWatchDenied)
		}
		assert.Zero(f.t, f.numOpen.Load())

		f.m2.ForbidReads()
		f.want(f.a, f.m2)
		f.wantCalls(f.a, "m2 started after 1")
		f.wantCalls(f.b)
	})
}

func TestFeed_WatchesNoMemberThatIsDownOrUnknown(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.m2.Kill()
		time.Sleep(settleTime)
		f.want(f.a, f.m2, &simtest.Member{ID: 99})
		f.wantCalls(f.a)
		assert.Zero(f.t, f.numOpened.Load())
	})
}

func TestFeed_EndsWatchThatSkipsRevision(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.want(f.a, f.m1)
		f.dropsResponse.Store(true)
		f.put()
		f.put()
		f.wantCalls(f.a, "m1 started after 1", "m1 failed")
		require.ErrorContains(f.t, f.a.lastError(), "skipped")
		assert.Zero(f.t, f.numOpen.Load())
	})
}

func TestFeed_EndsWatchIfSubscriberPanics(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.a.panicsOn = []string{"m1 changed 2"}
		f.want(f.a, f.m1)
		f.want(f.b, f.m1)
		f.put()
		f.wantCalls(f.a, "m1 started after 1", "m1 changed 2", "m1 failed")
		f.wantCalls(f.b, "m1 started after 1", "m1 failed")
		assert.EqualValues(f.t, 1, f.numPanics.Load())

		f.want(f.b, f.m1)
		f.put()
		f.wantCalls(f.b, "m1 started after 2", "m1 changed 3")
	})
}

func TestFeed_WaitReturnsOnceWatchesHaveEnded(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.m2.SetLatency(10 * time.Second)
		f.want(f.a, f.m1, f.m2)
		f.wantCalls(f.a, "m1 started after 1") // the watch of m2 is still starting

		var hasReturned atomic.Bool
		go func() {
			f.Wait()
			hasReturned.Store(true)
		}()
		f.want(f.a, f.m2)
		require.False(f.t, hasReturned.Load())
		f.want(f.a)
		assert.True(f.t, hasReturned.Load())
		f.wantCalls(f.a, "m1 left")
	})
}

func TestFeed_DeliversConsecutiveRevisionsWhileSubscribersChange(t *testing.T) {
	simulate(t, func(f *fixture) {
		var wg sync.WaitGroup
		for i, s := range []*subscriber{f.a, f.b} {
			wg.Go(func() {
				for range 20 {
					for range 2 + i {
						f.want(s, f.m1)
					}
					f.want(s)
				}
			})
		}
		for range 60 {
			f.put()
		}
		wg.Wait()
		f.Wait()

		for _, s := range []*subscriber{f.a, f.b} {
			var reached, numChanges int // reached is zero while s has no watch
			for _, call := range s.calls {
				if _, err := fmt.Sscanf(call, "m1 started after %d", &reached); err == nil {
					continue
				}
				if call == "m1 left" || call == "m1 failed" {
					reached = 0
					continue
				}
				reached++
				numChanges++
				require.Equal(f.t, fmt.Sprint("m1 changed ", reached), call, "in %q", s.calls)
			}
			assert.Positive(f.t, numChanges)
		}
	})
}

// A subscriber that misses the end would go on trusting a watch that no longer runs.
func TestFeed_ReportsEndAfterAnotherSubscriberPanics(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.a.panicsOn = []string{"m2 failed"}
		f.want(f.a, f.m2)
		f.want(f.b, f.m2)
		f.m2.DropConnections()
		time.Sleep(settleTime)
		f.wantCalls(f.b, "m2 started after 1", "m2 failed")
		assert.EqualValues(f.t, 1, f.numPanics.Load())
	})
}

// keepWanting calls Want as often as the wait for a majority does, while a client writes once a second.
func (f *fixture) keepWanting(d time.Duration, each func()) {
	for end := time.Now().Add(d); time.Now().Before(end); {
		_, err := pb.NewKVClient(f.etcd.ConnectClient(f.m1.URL)).Put(f.t.Context(), &pb.PutRequest{Key: []byte("k")})
		require.NoError(f.t, err)
		for range 10 {
			f.Want(f.a, f.m1.ID)
			each()
			time.Sleep(100 * time.Millisecond)
		}
	}
}

func TestFeed_KeepsWatchThatIsSlightlyBehind(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.delay.Store(int64(700 * time.Millisecond))
		f.keepWanting(time.Minute, func() {})
		assert.EqualValues(f.t, 1, f.numOpened.Load())
	})
}

func TestFeed_RestartsLateWatchAtOnceAndThenAfterGrowingPauses(t *testing.T) {
	simulate(t, func(f *fixture) {
		// gapsDuring returns for how long there was no watch before each new one.
		gapsDuring := func(d time.Duration) (gaps []time.Duration) {
			numOpened, openAt := f.numOpened.Load(), time.Now()
			f.keepWanting(d, func() {
				if n := f.numOpened.Load(); n > numOpened {
					gaps, numOpened = append(gaps, time.Since(openAt)), n
				}
				if f.numOpen.Load() > 0 {
					openAt = time.Now()
				} else if time.Since(openAt) == time.Second {
					assert.Equal(f.t, []quorum.MemberID{f.m1.ID}, f.Paused())
				}
			})
			return gaps
		}

		f.want(f.a, f.m1)
		for range 2 { // a watch that keeps up for a while earns another immediate restart
			f.delay.Store(int64(5 * time.Second))
			gaps := gapsDuring(4 * time.Minute)
			require.ErrorContains(f.t, f.a.lastError(), "cannot keep up")
			require.Greater(f.t, len(gaps), 4)
			assert.Less(f.t, gaps[0], time.Second)
			assert.IsIncreasing(f.t, gaps[:4])
			assert.InDelta(f.t, time.Minute, slices.Max(gaps), float64(time.Second))

			f.delay.Store(0)
			gapsDuring(3 * time.Minute)
			require.Empty(f.t, f.Paused())
		}
	})
}

func TestFeed_GivesUpWatchThatIsNeverConfirmed(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.hangsAtStart.Store(true)
		f.want(f.a, f.m1)
		f.hangsAtStart.Store(false)
		f.keepWanting(time.Minute, func() {})
		assert.EqualValues(f.t, 2, f.numOpened.Load())
		assert.Contains(f.t, f.a.calls, "m1 changed 60")
	})
}

func TestFeed_NeverPausesForRegularBursts(t *testing.T) {
	simulate(t, func(f *fixture) {
		for range 20 {
			f.keepWanting(10*time.Second, func() { require.Empty(f.t, f.Paused()) })
			numOpened := f.numOpened.Load()
			f.delay.Store(int64(5 * time.Second))
			f.keepWanting(4*time.Second, func() {
				if f.numOpened.Load() > numOpened {
					f.delay.Store(0) // the new watch has skipped the burst
				}
			})
			require.Equal(f.t, numOpened+1, f.numOpened.Load())
		}
	})
}
