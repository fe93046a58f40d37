package sampler

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/shadow/guard"
)

// referenceEvents returns puts of numKeys keys at one revision.
func referenceEvents(revision int64, numKeys int) (events []*mvccpb.Event) {
	for i := range numKeys {
		events = append(events, &mvccpb.Event{Kv: &mvccpb.KeyValue{Key: fmt.Append(nil, i), ModRevision: revision}})
	}
	return events
}

// queuedTasksAfter runs s while f is called, waits for the delays to pass, and
// returns the queued tasks by trigger. It must be called in a synctest bubble.
func queuedTasksAfter(t *testing.T, s *Sampler, f func()) map[Trigger][]*Task {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	go s.Run(ctx)
	f()
	time.Sleep(2 * referenceWatchDelay)
	tasks := map[Trigger][]*Task{}
	for task := s.individualQueue.pop(1); task != nil; task = s.individualQueue.pop(1) {
		tasks[task.Trigger] = append(tasks[task.Trigger], task)
	}
	if n := s.bufferedBytes.Load(); n != 0 {
		t.Errorf("bufferedBytes = %d, want 0", n)
	}
	return tasks
}

func TestObserveReferenceEvents_SkipsOnlyFullyCapturedWrites(t *testing.T) {
	for _, tc := range []struct {
		name                   string
		numKeys, wantReference int
		responseDelay          time.Duration
	}{
		{"response first", 2, 0, 0},
		{"event first", 2, 0, referenceWatchDelay / 2},
		{"more keys than a call yields tasks for", maxTasksPerCategory + 1, maxTasksPerCategory + 1, 0},
	} {
		t.Run(tc.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newTestSampler(unlimitedRates)
				call := successfulTxnCall(tc.numKeys)
				proxied, _ := tasksForCall(call, func(int) int { return 0 })
				tasks := queuedTasksAfter(t, s, func() {
					time.AfterFunc(tc.responseDelay, func() { s.Observe(call) })
					synctest.Wait()
					s.ObserveReferenceWatchEvents(1, referenceEvents(proxied[0].Revision, tc.numKeys))
				})
				if got := len(tasks[TriggerReferenceWatch]); got != tc.wantReference {
					t.Errorf("got %d tasks from the reference watch, want %d", got, tc.wantReference)
				}
				if got, want := len(tasks[TriggerWrite]), min(tc.numKeys, maxTasksPerCategory); got != want {
					t.Errorf("got %d tasks from the proxied write, want %d", got, want)
				}
			})
		})
	}
}

func TestObserveReferenceEvents_DoesNotAffectVerifiedShare(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newTestSampler(unlimitedRates)
		s.RequestCaptureLimit(methodPut)
		tasks := queuedTasksAfter(t, s, func() {
			s.ObserveReferenceWatchEvents(1, append(referenceEvents(5, 1), referenceEvents(6, 2)...))
		})[TriggerReferenceWatch]
		if len(tasks) != 3 {
			t.Fatalf("got %d tasks, want 3", len(tasks))
		}
		for _, task := range tasks {
			s.CountVerifiedWriteTask(task)
		}
		time.Sleep(5 * time.Second)
		checkRecentWrites(t, s, 0, 1)
	})
}

func TestObserveReferenceEvents_RespectsLimits(t *testing.T) {
	paused := guard.New(nil, nil)
	paused.SetPaused(true)
	for _, tc := range []struct {
		name  string
		rates Rates
		guard *guard.Guard
		want  int
	}{
		{"tasks per revision", unlimitedRates, nil, maxTasksPerRevision},
		{"backlog without batches", Rates{ReadsPerSecond: 10, BytesPerSecond: 1e9}, nil, 10},
		{"paused", unlimitedRates, paused, 0},
	} {
		t.Run(tc.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newTestSampler(tc.rates, func(cfg *Config) { cfg.Guard = tc.guard })
				tasks := queuedTasksAfter(t, s, func() { s.ObserveReferenceWatchEvents(1, referenceEvents(5, 1000)) })
				if got := len(tasks[TriggerReferenceWatch]); got != tc.want {
					t.Errorf("got %d tasks, want %d", got, tc.want)
				}
			})
		})
	}
}
