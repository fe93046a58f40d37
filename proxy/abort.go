package proxy

// This file holds the calls that the proxy is going to end on behalf of the member: those that the shadow aborts
// or refuses, and those that a drain moves. See "Transparency" in docs/design/guarantees.md.

import (
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"github.com/etcd-parallax/parallax/pkg/inspect"
)

// Abort implements [inspect.Control]. It leaves the work to copyToClient, which alone writes to the client.
func (c *conn) Abort(id uint32, e inspect.Ending) {
	if !c.isFenced() {
		c.aborts.add(id, e)
		time.AfterFunc(time.Until(e.At), c.wakeCopyToClient)
	}
}

// An abortQueue holds the calls that copyToClient has yet to end. The zero value is empty. It is safe for
// concurrent use.
type abortQueue struct {
	isPending atomic.Bool // whether there are calls; saves taking mu for every relayed chunk
	mu        sync.Mutex
	byCall    map[uint32]inspect.Ending
}

// add queues a call, or replaces its ending.
func (q *abortQueue) add(id uint32, e inspect.Ending) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.addLocked(id, e)
}

// addUnlessBusy queues the calls with e, unless a call is waiting for another status.
func (q *abortQueue) addUnlessBusy(ids []uint32, e inspect.Ending) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, pending := range q.byCall {
		if pending.Status != e.Status {
			return
		}
	}
	for _, id := range ids {
		q.addLocked(id, e)
	}
}

func (q *abortQueue) addLocked(id uint32, e inspect.Ending) {
	if q.byCall == nil {
		q.byCall = map[uint32]inspect.Ending{}
	}
	q.byCall[id] = e
	q.isPending.Store(true)
}

// due returns the calls that should be ended now.
func (q *abortQueue) due() map[uint32]inspect.Ending {
	if !q.isPending.Load() {
		return nil
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	due, now := maps.Clone(q.byCall), time.Now()
	maps.DeleteFunc(due, func(_ uint32, e inspect.Ending) bool { return now.Before(e.At) })
	return due
}

// remove drops a call that has ended.
func (q *abortQueue) remove(id uint32) {
	q.mu.Lock()
	defer q.mu.Unlock()
	delete(q.byCall, id)
	q.isPending.Store(len(q.byCall) > 0)
}
