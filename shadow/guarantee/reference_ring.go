package guarantee

import (
	"slices"
	"sort"

	"github.com/etcd-parallax/parallax/shadow/feed"
)

const (
	// maxRingBytes limits the memory of a [referenceEventRing].
	maxRingBytes = 32 << 20
	// ringEntryOverhead is the number of bytes that each retained event counts toward maxRingBytes
	// in addition to its key. It accounts for the referenceWatchEvent, the spare capacity of the
	// slice that holds it, and the rounding of the key's allocation.
	ringEntryOverhead = 128
)

// A referenceWatchEvent is an event of the reference watch. It includes the whole key, which is
// needed to decide whether a client's watch should have received the event too.
type referenceWatchEvent struct {
	watchEvent
	key string
}

// A referenceEventRing is a size-limited buffer of the latest events of the reference watch,
// without their values. It is implemented as a sliding window over a slice. It is not safe for
// concurrent use.
//
// Interruptions of the watch and etcd's own bugs leave gaps in the buffer, but the gaps need no
// bookkeeping. etcd creates a revision only when a key changes, so a revision without an entry was
// missed or evicted, and is simply not compared.
type referenceEventRing struct {
	maxBytes int

	entries  []referenceWatchEvent // ordered by revision
	numBytes int
	// latestRevision is the highest revision that was added, or 0.
	latestRevision int64
}

// add appends the events of one revision, and evicts the oldest revisions to stay within r.maxBytes. It
// ignores a revision at or below r.latestRevision, which arrives if the watch has moved to a lagging member.
//
// It keeps only the last event of each key: a transaction can change a key twice, and a compaction at its
// revision legitimately removes the earlier change, so a client may not receive it.
func (r *referenceEventRing) add(events feed.Change) {
	if events.Revision() <= r.latestRevision {
		return
	}
	r.latestRevision = events.Revision()
	seen := map[string]bool{}
	for _, event := range slices.Backward(events) {
		key := string(event.GetKv().GetKey())
		if seen[key] {
			continue
		}
		seen[key] = true
		r.entries = append(r.entries, referenceWatchEvent{watchEvent: watchEventOf(event), key: key})
		r.numBytes += ringEntryOverhead + len(key)
	}

	// Evict whole revisions. If part of a revision remained, a client's events for the evicted keys
	// would look like evidence of a different history.
	for r.numBytes > r.maxBytes {
		oldest := r.between(0, r.entries[0].revision)
		for _, entry := range oldest {
			r.numBytes -= ringEntryOverhead + len(entry.key)
		}
		clear(oldest) // let the garbage collector free the keys
		r.entries = r.entries[len(oldest):]
	}
}

// between returns the entries with revisions in (from, to]. They are valid until r is modified.
func (r *referenceEventRing) between(from, to int64) []referenceWatchEvent {
	firstAbove := func(revision int64) int {
		return sort.Search(len(r.entries), func(i int) bool { return r.entries[i].revision > revision })
	}
	return r.entries[firstAbove(from):firstAbove(max(from, to))]
}

// removeAll removes all entries. It also resets latestRevision, so that add accepts the lower
// revisions of a restored cluster.
func (r *referenceEventRing) removeAll() { *r = referenceEventRing{maxBytes: r.maxBytes} }
