package guarantee

import (
	"context"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	promtestutil "github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/assert"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/pkg/guard"
	"github.com/etcd-parallax/parallax/shadow/feed"
	"github.com/etcd-parallax/parallax/shadow/pause"
)

// A referenceFixture is a Checker with the reference watch enabled, for three
// fake members at revision 10. The rule does not run until run is called.
type referenceFixture struct {
	t       *testing.T
	fakes   []*etcdtest.Member
	tracker *cluster.Tracker
	checker *Checker
	wg      sync.WaitGroup
	log     testutil.LogBuffer

	// watches receives each watch that a member has confirmed.
	watches     chan servedWatch
	numObserved atomic.Int64
}

// A servedWatch is the member's side of a reference watch.
type servedWatch struct {
	fake   *etcdtest.Member
	stream pb.Watch_WatchServer
}

func (w servedWatch) send(resp *pb.WatchResponse) {
	resp.Header = &pb.ResponseHeader{ClusterId: w.fake.ClusterID, MemberId: uint64(w.fake.ID), Revision: 10}
	_ = w.stream.Send(resp) // the tests wait for its effect
}

func newReferenceFixture(t *testing.T) *referenceFixture {
	fake := etcdtest.Start(t, 3, 10)
	f := &referenceFixture{t: t, fakes: fake.Members, watches: make(chan servedWatch, 100)}
	for _, m := range f.fakes {
		m.Update(func(m *etcdtest.Member) {
			m.WatchFunc = func(stream pb.Watch_WatchServer) error { return f.serveWatch(servedWatch{m, stream}) }
		})
	}
	f.tracker = cluster.NewTracker(cluster.Config{
		Endpoints: fake.Endpoints(), ProbeInterval: 250 * time.Millisecond, DialContext: etcdtest.Dial,
	})
	f.checker = New(Config{
		Members:                f.tracker,
		RevisionSkewDetector:   &readFixture{members: f.fakes},
		PanicGuard:             guard.New(slog.Default(), t.Fail),
		Pause:                  new(pause.Switch),
		Logger:                 slog.New(slog.NewTextHandler(&f.log, nil)),
		Registerer:             prometheus.NewRegistry(),
		CheckWatchCompleteness: true,
		Feed:                   feed.New(f.tracker, nil),
		OnReferenceEvents:      f.ObserveReferenceWatchEvents,
		HistoriesDiffer:        func() bool { return false },
	})
	t.Cleanup(f.wg.Wait)
	f.start(f.tracker.Run)
	f.waitFor("three members", func() bool { return len(f.tracker.View().Members) == 3 })

	// The rule only checks streams that were opened after the tracker's connections. Simulated time
	// stands still unless a goroutine has to wait, so make sure that it advances.
	time.Sleep(time.Millisecond)
	return f
}

func (f *referenceFixture) serveWatch(w servedWatch) error {
	req, err := w.stream.Recv()
	if err != nil {
		return err
	}
	if create := req.GetCreateRequest(); create.GetStartRevision() != 0 || create.GetPrevKv() {
		f.t.Errorf("the request %v makes the member read its history", req)
	}
	w.send(&pb.WatchResponse{Created: true})
	f.watches <- w
	<-w.stream.Context().Done()
	return nil
}

func (f *referenceFixture) ObserveReferenceWatchEvents(events []*mvccpb.Event) {
	f.numObserved.Add(int64(len(events)))
}

func (f *referenceFixture) start(task func(context.Context)) {
	f.wg.Go(func() { task(f.t.Context()) })
}

// run starts the rule, and returns its first watch.
func (f *referenceFixture) run() servedWatch {
	f.start(f.checker.Run)
	return f.nextWatch()
}

func (f *referenceFixture) nextWatch() servedWatch {
	f.t.Helper()
	f.waitFor("a watch", func() bool { return len(f.watches) > 0 })
	return <-f.watches
}

func (f *referenceFixture) waitFor(description string, cond func() bool) {
	f.t.Helper()
	for deadline := time.Now().Add(time.Minute); !cond(); time.Sleep(2 * time.Millisecond) {
		if time.Now().After(deadline) {
			f.t.Fatalf("timed out waiting for %s", description)
		}
	}
}

// spanFromSecondMember returns a span of a watch of the key a, on a stream that
// has just been opened.
func (f *referenceFixture) spanFromSecondMember(from, to int64, received string) watchSpan {
	span := spanOf(watchEventSelector{key: "a"}, from, to, received)
	span.streamStartedAt = time.Now()
	span.endpoint, span.clusterID, span.memberID = f.fakes[1].Endpoint(), f.fakes[1].ClusterID, f.fakes[1].ID
	return span
}

func TestReferenceWatch_IsCreatedAgainOnAnotherMember(t *testing.T) {
	for name, interrupt := range map[string]func(*referenceFixture, servedWatch){
		"member stops": func(_ *referenceFixture, w servedWatch) { w.fake.Stop() },
		"compaction": func(_ *referenceFixture, w servedWatch) {
			w.send(&pb.WatchResponse{Canceled: true, CompactRevision: 20})
		},
		"stall": func(f *referenceFixture, _ servedWatch) {
			for _, m := range f.fakes {
				m.Update(func(m *etcdtest.Member) { m.Revision = 20 })
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				f := newReferenceFixture(t)
				first := f.run()
				interrupt(f, first)
				second := f.nextWatch()
				if second.fake == first.fake {
					t.Errorf("both watches are on member %v", first.fake.ID)
				}
				second.send(&pb.WatchResponse{Events: parseEvents("11+a")})
				f.waitFor("the event to be observed", func() bool { return f.numObserved.Load() == 1 })
			})
		})
	}
}

func TestReferenceWatch_LastsUntilPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newReferenceFixture(t)
		rule := f.checker.watchCompleteness
		revisionAfterSecond := func() int {
			time.Sleep(time.Second)
			return int(promtestutil.ToFloat64(rule.referenceRevision))
		}
		first := f.run()
		assert.Equal(t, 10, revisionAfterSecond())
		first.send(&pb.WatchResponse{})
		first.send(&pb.WatchResponse{Events: parseEvents("11+a 12+a")})
		first.send(&pb.WatchResponse{Events: parseEvents("9+a")})
		assert.Equal(t, 12, revisionAfterSecond())

		f.checker.cfg.Pause.SetPaused(true)
		rule.submitSpan(f.spanFromSecondMember(10, 12, ""))
		assert.Zero(t, revisionAfterSecond())
		assert.Empty(t, f.watches)
		assert.Zero(t, promtestutil.ToFloat64(f.checker.metrics.checks[WatchCompleteness]))

		f.checker.cfg.Pause.SetPaused(false)
		f.nextWatch()
		assert.Empty(t, f.log.String(), "a pause is not a failure")
	})
}

func TestReferenceWatch_WarnsOnceAndBacksOffWhileDenied(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newReferenceFixture(t)
		var numAttempts atomic.Int64
		for _, m := range f.fakes {
			m.Update(func(m *etcdtest.Member) {
				m.WatchFunc = func(stream pb.Watch_WatchServer) error {
					numAttempts.Add(1)
					_, err := stream.Recv()
					servedWatch{m, stream}.send(&pb.WatchResponse{
						Created: true, Canceled: true, CancelReason: rpctypes.ErrGRPCPermissionDenied.Error(),
					})
					return err
				}
			})
		}
		f.start(f.checker.Run)
		f.waitFor("an attempt", func() bool { return numAttempts.Load() > 0 })
		time.Sleep(time.Second)
		assert.Equal(t, int64(4), numAttempts.Load(), "the delays are 100, 200, 400 and 800 ms")
		assert.Equal(t, 1, strings.Count(f.log.String(), "etcd denied permission"))
	})
}

func TestChooseReferenceMember_PrefersLeaderUnlessItFailed(t *testing.T) {
	var rule watchCompletenessRule
	all := threeVoters(voter(1, 1, 2), voter(2, 2, 2), voter(3, 3, 2))
	rule.sameHistoryProcesses.update(all)
	for _, tt := range []struct {
		name         string
		sample       clusterStatusSample
		failed, want quorum.MemberID
	}{
		{"leader", all, 0, 2},
		{"leader failed", all, 2, 1},
		{"no alternative", threeVoters(voter(2, 2, 2)), 2, 2},
		{"no leader", threeVoters(voter(1, 1, 0)), 0, 0},
		{"unknown process", threeVoters(voter(2, 4, 2)), 0, 0},
		{"learner", threeVoters(learner(1, 1, 2)), 0, 0},
	} {
		assert.Equal(t, tt.want, rule.chooseReferenceMember(tt.sample, tt.failed), tt.name)
	}
}

func TestNextReferenceBackoff_GrowsToMinutesOnlyWhileDenied(t *testing.T) {
	for _, tt := range []struct {
		name                    string
		previous, watchDuration time.Duration
		isDenied                bool
		want                    time.Duration
	}{
		{"first failure", 0, 0, false, 100 * time.Millisecond},
		{"repeated failure", 8 * time.Second, 0, false, 10 * time.Second},
		{"first denial", 0, 0, true, 100 * time.Millisecond},
		{"repeated denial", 8 * time.Second, 0, true, 16 * time.Second},
		{"slow denial", time.Minute, time.Minute, true, 2 * time.Minute},
		{"lasting denial", 5 * time.Minute, 0, true, 5 * time.Minute},
		{"other failure after a denial", 5 * time.Minute, 0, false, 10 * time.Second},
		{"established after a denial", 5 * time.Minute, time.Minute, false, 100 * time.Millisecond},
	} {
		if got := nextReferenceBackoff(tt.previous, tt.watchDuration, tt.isDenied); got != tt.want {
			t.Errorf("%s: nextReferenceBackoff() = %v, want %v", tt.name, got, tt.want)
		}
	}
}

func TestReferenceWatch_RevealsMissingEvent(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newReferenceFixture(t)
		f.run().send(&pb.WatchResponse{Events: parseEvents("11-a 12+a")})
		client := watchFixture{tb: t, checker: f.checker, partSize: 100}
		client.openStreamTo(f.fakes[1].Endpoint())
		header := &pb.ResponseHeader{ClusterId: kvClusterID, MemberId: 2, Revision: 12}
		client.mustFeed(
			createRequestWith(&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: 11}),
			&pb.WatchResponse{Header: header, Created: true},
			&pb.WatchResponse{Header: header, Events: parseEvents("12+a")},
		)
		f.waitFor("a violation", func() bool { return len(f.checker.LatestEvents()) > 0 })

		got := f.checker.LatestEvents()[0]
		assert.Equal(t, ReasonMissingEvent, got.Reason)
		assert.Equal(t, int64(11), got.Revision)
		assert.Equal(t, "a", string(got.Key))
		assert.Equal(t, quorum.MemberID(2), got.MemberID)
		assert.Equal(t, WatchCompleteness, got.Guarantee)
		assert.Equal(t, f.fakes[1].Endpoint(), got.Endpoint)
		if n := promtestutil.ToFloat64(f.checker.metrics.checks[WatchCompleteness]); n != 1 {
			t.Errorf("%v spans were counted as checked, want 1", n)
		}
	})
}
