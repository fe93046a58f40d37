package sampler

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/goleak"
	"google.golang.org/grpc/codes"

	"github.com/etcd-parallax/parallax/cluster"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// unlimitedRates is too high for any test to reach.
var unlimitedRates = Rates{ReadsPerSecond: 1e6, BytesPerSecond: 1e9}

// newTestSampler returns a Sampler that has no members and is not running.
func newTestSampler(rates Rates, configure ...func(*Config)) *Sampler {
	cfg := Config{
		Members: cluster.NewTracker(cluster.Config{}),
		Metrics: NewMetrics(prometheus.NewRegistry()),
		Rates:   rates,
		OnTask:  func(*Task) {},
	}
	for _, f := range configure {
		f(&cfg)
	}
	return New(cfg)
}

// numDropped returns the value of the drop counter for the given reason.
func (s *Sampler) numDropped(reason DropReason) int {
	return int(testutil.ToFloat64(s.cfg.Metrics.drops.WithLabelValues(string(reason))))
}

func TestObserve_DropsCallsInsteadOfBlocking(t *testing.T) {
	// The sampler is not running, so nothing drains its buffers.
	s := newTestSampler(unlimitedRates, func(cfg *Config) { cfg.queueSize = 10 })
	for range 1000 {
		s.Observe(Call{Method: methodRange, Request: make([]byte, 100)})
	}
	s.Observe(Call{Method: methodRange, Request: make([]byte, maxBufferedCallBytes+1)})

	if got := s.numDropped(DropQueueFull); got != 990 {
		t.Errorf("%d calls were dropped because the queue was full, want 990", got)
	}
	if got := s.numDropped(DropMemoryLimit); got != 1 {
		t.Errorf("%d calls were dropped because of their size, want 1", got)
	}
	if got := s.bufferedBytes.Load(); got != 1000 {
		t.Errorf("bufferedBytes = %d, want 1000 for 10 calls of 100 bytes", got)
	}
}

func TestIsVerified_RequiresSameVersionAndEpochWithinTTL(t *testing.T) {
	// taskFor returns a task for consecutive keys with the given mod revisions.
	taskFor := func(modRevisions ...int64) *Task {
		task := &Task{}
		for i, modRevision := range modRevisions {
			task.addKeyVersion([]byte{'a' + byte(i)}, modRevision)
		}
		return task
	}
	for _, tc := range []struct {
		name    string
		task    *Task
		epoch   uint64
		elapsed time.Duration
		want    bool
	}{
		{"immediately", taskFor(7), 0, 0, true},
		{"within the TTL", taskFor(7), 0, 59 * time.Second, true},
		{"after the TTL", taskFor(7), 0, time.Minute, false},
		{"different connection epoch", taskFor(7), 1, 0, false},
		{"key was written again", taskFor(8), 0, 0, false},
		{"second key is not verified", taskFor(7, 7), 0, 0, false},
		{"task has no keys", taskFor(), 0, 0, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			s := newTestSampler(unlimitedRates)
			s.MarkVerified(taskFor(7), time.Minute, tc.epoch)
			time.Sleep(tc.elapsed)
			if got := s.isVerified(tc.task); got != tc.want {
				t.Errorf("%s: isVerified() = %v, want %v", tc.name, got, tc.want)
			}
		})
	}

	synctest.Test(t, func(t *testing.T) {
		s := newTestSampler(unlimitedRates)
		s.MarkVerified(taskFor(0), time.Minute, 0)
		time.Sleep(dedupWindow)
		if s.isVerified(taskFor(0)) {
			t.Error("a key with an unknown mod revision is still verified after dedupWindow")
		}
	})
}

func TestMarkVerified_EvictsExcessAndExpiredEntries(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newTestSampler(unlimitedRates, func(cfg *Config) { cfg.verifiedCacheSize = 100 })
		taskForKey := func(i int) *Task {
			task := &Task{}
			task.addKeyVersion(fmt.Append(nil, i), 7)
			return task
		}
		for i := range 200 {
			s.MarkVerified(taskForKey(i), time.Minute, 0)
		}
		if got := s.verified.Len(); got != 100 {
			t.Errorf("cache has %d entries, want 100", got)
		}

		time.Sleep(time.Minute)
		for i := range 50 {
			s.MarkVerified(taskForKey(i), time.Minute, 0)
			time.Sleep(time.Second)
		}
		time.Sleep(30 * time.Second)
		if !s.isVerified(taskForKey(49)) {
			t.Error("the newest entry was evicted")
		}
		s.MarkVerified(taskForKey(50), time.Minute, 0)
		if got := s.verified.Len(); got != 30 {
			t.Errorf("cache has %d entries, want the 30 from the last minute", got)
		}
	})
}

// A client that sends only failing transactions must not keep other clients'
// keys from being checked.
func TestSampler_LimitsDelayedTasksToQuarterOfQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newTestSampler(unlimitedRates, func(cfg *Config) { cfg.queueSize = 100 })
		for i := range 100 {
			put := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: fmt.Append(nil, i)}}}
			s.processCall(Call{
				Method:     methodTxn,
				Request:    mustMarshal(&pb.TxnRequest{Success: []*pb.RequestOp{put}}),
				Code:       int(codes.OutOfRange),
				observedAt: time.Now(),
			})
		}
		time.Sleep(time.Minute)
		if queued, dropped := s.individualQueue.len(), s.numDropped(DropQueueFull); queued != 25 || dropped != 375 {
			t.Errorf("%d tasks were queued and %d dropped, want 25 and 375", queued, dropped)
		}
	})
}

func TestNextTask_BlocksUntilTaskArrivesOrContextEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newTestSampler(unlimitedRates)
		go func() {
			time.Sleep(time.Hour)
			s.enqueue(newTask(TriggerRead, "a"))
		}()
		if task := s.NextTask(t.Context()); task == nil || string(task.Key) != "a" {
			t.Fatalf("NextTask() = %v, want the task for key a", task)
		}

		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		if task := s.NextTask(ctx); task != nil {
			t.Fatalf("NextTask() = %v, want nil for an empty queue", task)
		}
	})
}
