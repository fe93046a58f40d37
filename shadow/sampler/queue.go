package sampler

import (
	"math/rand/v2"
	"slices"
	"sort"
	"sync"
	"time"
)

// maxQueueBytes limits the memory used by queued tasks.
const maxQueueBytes = 32 << 20

// Indexes of the lists in a taskQueue, which keeps tasks apart by trigger.
const (
	failedWriteList = iota
	writeList
	otherTriggersList
	numTaskLists
)

// A taskQueue holds the tasks that are waiting to be checked. It keeps separate
// lists for failed writes, successful writes and all other tasks, and serves
// them in weighted round-robin order so that none of them starves.
//
// Within a list, pop returns a random task from among the newest. Under
// overload, the checks therefore cover recent calls without favoring any of
// them, while older tasks remain queued until the load drops.
type taskQueue struct {
	// capacity is the maximum number of tasks.
	capacity int
	// taskAdded wakes a consumer that is waiting for a task.
	taskAdded chan struct{}

	mu sync.Mutex
	// lists holds the tasks of each list, oldest first.
	lists [numTaskLists][]*Task
	// numTasks and totalBytes give the combined size of all lists.
	numTasks, totalBytes int
	// numPopped counts the tasks returned so far, and selects the list that is
	// served next.
	numPopped int
	// minTasksToWake is the number of tasks below which taskAdded is not
	// signaled.
	minTasksToWake int
}

func newTaskQueue(capacity int) *taskQueue {
	return &taskQueue{capacity: capacity, taskAdded: make(chan struct{}, 1)}
}

// listIndex returns the index of the taskQueue list for tasks with this
// trigger.
func (t Trigger) listIndex() int {
	switch t {
	case TriggerFailedWrite:
		return failedWriteList
	case TriggerWrite:
		return writeList
	}
	return otherTriggersList
}

func (q *taskQueue) len() int {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.numTasks
}

// push adds a task. If the queue is full, it makes room by evicting the oldest
// tasks of the longest list, and returns the evicted tasks.
func (q *taskQueue) push(task *Task) (evicted []*Task) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for q.numTasks >= q.capacity || (q.numTasks > 0 && q.totalBytes+task.memoryBytes() > maxQueueBytes) {
		longest := 0
		for i := range q.lists {
			if len(q.lists[i]) >= len(q.lists[longest]) {
				longest = i
			}
		}
		evicted = append(evicted, q.remove(longest, 0))
	}

	list := task.Trigger.listIndex()
	q.lists[list] = append(q.lists[list], task)
	q.numTasks++
	q.totalBytes += task.memoryBytes()
	q.wakeConsumer()
	return evicted
}

// wakeConsumer wakes the consumer if there are enough tasks. q.mu must be held.
func (q *taskQueue) wakeConsumer() {
	if q.numTasks < q.minTasksToWake {
		return
	}
	select {
	case q.taskAdded <- struct{}{}:
	default:
	}
}

// setMinTasksToWake makes q signal taskAdded only while it holds at least n
// tasks, which may be the case already. It returns the current number of tasks.
func (q *taskQueue) setMinTasksToWake(n int) (numQueued int) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.minTasksToWake = n
	q.wakeConsumer()
	return q.numTasks
}

// oldestObservedAt returns the earliest time at which the first task of a list
// was observed. found is false if the queue is empty.
func (q *taskQueue) oldestObservedAt() (oldest time.Time, found bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, tasks := range q.lists {
		if len(tasks) > 0 && (!found || tasks[0].ObservedAt.Before(oldest)) {
			oldest, found = tasks[0].ObservedAt, true
		}
	}
	return oldest, found
}

// remove deletes and returns task i of the given list. q.mu must be held.
func (q *taskQueue) remove(list, i int) *Task {
	task := q.lists[list][i]
	q.lists[list] = slices.Delete(q.lists[list], i, i+1)
	q.numTasks--
	q.totalBytes -= task.memoryBytes()
	return task
}

// pop removes and returns a task that is chosen at random from the newest
// window tasks of the list whose turn it is. If that list is empty, pop uses
// the first list that is not. It returns nil if the queue is empty.
func (q *taskQueue) pop(window int) *Task {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.numTasks == 0 {
		return nil
	}
	list := q.nextRoundRobinList()
	n := len(q.lists[list])
	return q.remove(list, n-1-rand.IntN(min(max(window, 1), n)))
}

// popBatch removes and returns up to maxTasks tasks, and stops early once their
// expected size reaches maxBatchBytes. From each list, it takes the tasks that
// were observed later than preferObservedAfter in order of arrival, and then
// the others, newest first.
func (q *taskQueue) popBatch(maxTasks int, preferObservedAfter time.Time) []*Task {
	q.mu.Lock()
	defer q.mu.Unlock()
	batch := make([]*Task, 0, min(maxTasks, q.numTasks))
	for size := 0; len(batch) < cap(batch) && size < maxBatchBytes; {
		list := q.nextRoundRobinList()
		tasks := q.lists[list]
		isPreferred := func(i int) bool { return tasks[i].ObservedAt.After(preferObservedAfter) }
		task := q.remove(list, sort.Search(len(tasks)-1, isPreferred))
		batch = append(batch, task)
		size += task.estimatedKeyValueBytes
	}
	return batch
}

// nextRoundRobinList returns the index of the list whose turn it is or, if that
// list is empty, of the first list that is not. q.mu must be held, and the
// queue must not be empty.
func (q *taskQueue) nextRoundRobinList() int {
	rotation := [...]int{failedWriteList, writeList, writeList, otherTriggersList}
	preferred := rotation[q.numPopped%len(rotation)]
	q.numPopped++
	if len(q.lists[preferred]) > 0 {
		return preferred
	}
	return slices.IndexFunc(q.lists[:], func(tasks []*Task) bool { return len(tasks) > 0 })
}
