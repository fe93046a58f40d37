package sampler

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"
)

func TestNextBatch_WaitsUntilFullOrWindowEnds(t *testing.T) {
	for name, tc := range map[string]struct {
		numTasks, expectedBytes, wantLen int
		wantDelay                        time.Duration
	}{
		"few tasks":    {3, 1, 3, batchWindow},
		"full":         {MaxBatchSize + 1, 1, MaxBatchSize, 0},
		"large values": {MaxBatchSize, maxBatchBytes / 8, 8, 0},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newTestSampler(unlimitedRates)
				startedAt := time.Now()
				go func() {
					for i := range tc.numTasks {
						task := newTask(TriggerWrite, fmt.Sprint(i))
						task.ObservedAt, task.estimatedKeyValueBytes = startedAt, tc.expectedBytes
						s.enqueueTo(s.batchQueue, task)
					}
				}()
				batch := s.NextBatch(t.Context(), MaxBatchSize)
				if delay := time.Since(startedAt); len(batch) != tc.wantLen || delay != tc.wantDelay {
					t.Errorf("got %d tasks after %v, want %d after %v", len(batch), delay, tc.wantLen, tc.wantDelay)
				}
			})
		})
	}
}

func TestPopBatch_ServesRecentTasksInOrderOfArrival(t *testing.T) {
	q := newTaskQueue(10)
	for i := range int64(5) {
		task := newTask(TriggerWrite, fmt.Sprint(i))
		task.ObservedAt = time.Unix(i, 0)
		q.push(task)
	}
	got := ""
	for _, task := range q.popBatch(10, time.Unix(1, 0)) {
		got += string(task.Key)
	}
	if want := "23410"; got != want {
		t.Errorf("the order is %s, want %s", got, want)
	}
}
