package compare

import (
	"hash/maphash"
	"sync"
)

// recentRecords remembers a hash of what was last returned for some keys and
// revisions. If members are unavailable in turn, a comparison and its retry each
// see only one side of a divergence, which must still count as a mismatch. The
// zero value is ready to use.
type recentRecords struct {
	mu    sync.Mutex
	slots [4096]struct{ request, record uint64 }
}

var recentSeed = maphash.MakeSeed()

// swap stores the record of r.Key at r.Revision, which is nil if the key does
// not exist, and reports whether a different one was stored before.
func (recent *recentRecords) swap(r Range, kv *KV) (differs bool) {
	request := hashWith(r.Key, [4]int64{r.Revision})
	record := uint64(0)
	if kv != nil {
		record = hashWith(kv.Value, [4]int64{kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease})
	}
	recent.mu.Lock()
	defer recent.mu.Unlock()
	slot := &recent.slots[request%uint64(len(recent.slots))]
	differs = slot.request == request && slot.record != record
	slot.request = request
	slot.record = record
	return differs
}

func hashWith(data []byte, numbers [4]int64) uint64 {
	return maphash.Bytes(recentSeed, data) ^ maphash.Comparable(recentSeed, numbers)
}
