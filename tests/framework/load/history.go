package load

import (
	"cmp"
	"context"
	"fmt"
	"hash/maphash"
	"maps"
	"sort"
	"sync"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

var digestSeed = maphash.MakeSeed()

// A keyspace is a copy of the keys under a prefix.
type keyspace struct {
	values map[string]string
	digest uint64 // the sum of the entries' hashes, so it can be updated incrementally
}

func newKeyspace(list *clientv3.GetResponse) *keyspace {
	k := &keyspace{values: make(map[string]string, len(list.Kvs))}
	for _, kv := range list.Kvs {
		k.apply(&clientv3.Event{Type: clientv3.EventTypePut, Kv: kv})
	}
	return k
}

func (k *keyspace) apply(e *clientv3.Event) {
	key, value := string(e.Kv.Key), string(e.Kv.Value)
	if old, ok := k.values[key]; ok {
		k.digest -= maphash.Comparable(digestSeed, [2]string{key, old})
		delete(k.values, key)
	}
	if e.Type == clientv3.EventTypePut {
		k.digest += maphash.Comparable(digestSeed, [2]string{key, value})
		k.values[key] = value
	}
}

// A history records the changes to a prefix on the reference. It collects them from a watch during
// the load, because they may be compacted before the load ends. mu guards all fields.
type history struct {
	mu      sync.Mutex
	current *keyspace
	states  []listResult    // the correct list at the start and after each event
	written map[string]bool // the values of all events
	err     error           // why the watch ended
}

func newHistory(list *clientv3.GetResponse) *history {
	current := newKeyspace(list)
	return &history{
		current: current,
		states:  []listResult{{revision: list.Header.Revision, digest: current.digest}},
		written: make(map[string]bool),
	}
}

func (h *history) follow(watch clientv3.WatchChan) {
	var err error
	for resp := range watch {
		err = resp.Err()
		h.record(resp.Events)
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	h.err = cmp.Or(err, context.Canceled)
}

func (h *history) record(events []*clientv3.Event) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, e := range events {
		h.current.apply(e)
		h.written[string(e.Kv.Value)] = true
		h.states = append(h.states, listResult{revision: e.Kv.ModRevision, digest: h.current.digest})
	}
}

func (h *history) revision() int64 {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.states[len(h.states)-1].revision
}

// checkReached returns nil once the history includes revision. If the watch has ended before then,
// the error is permanent, which stops [wait.Until].
func (h *history) checkReached(revision int64) error {
	if h.revision() >= revision {
		return nil
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.err != nil {
		return wait.Permanent(h.err)
	}
	return fmt.Errorf("no event for revision %d", revision)
}

func (h *history) currentValues() map[string]string {
	h.mu.Lock()
	defer h.mu.Unlock()
	return maps.Clone(h.current.values)
}

// An acknowledgedWrite has a value that no other write has.
type acknowledgedWrite struct {
	value string
	took  cluster.Period
}

// findLost returns the times of the writes whose values never appeared on the reference.
func (h *history) findLost(writes []acknowledgedWrite) (lost []cluster.Period) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, w := range writes {
		if !h.written[w.value] {
			lost = append(lost, w.took)
		}
	}
	return lost
}

// countWrong returns how many of the lists differ from the reference's state at their revision.
func (h *history) countWrong(lists []listResult) (n int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, list := range lists {
		// next is at least 1, because Conditional.list never records a revision below the initial
		// state's.
		next := sort.Search(len(h.states), func(i int) bool { return h.states[i].revision > list.revision })
		if h.states[next-1].digest != list.digest {
			n++
		}
	}
	return n
}
