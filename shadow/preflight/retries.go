package preflight

// This file keeps a client's retries from damaging a member. A preflight is not atomic with its transaction, so
// the first damage cannot always be prevented. But a direct connection would damage only one member, whereas the
// proxy takes the retries to the next.

import (
	"hash/maphash"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/golang-lru/v2/simplelru"

	"github.com/etcd-parallax/parallax/cluster"
)

const (
	// memoryTime is how long a failure is remembered. It leaves time to find the member that it has damaged.
	memoryTime = time.Minute
	// maxFailures limits the failed transactions that are remembered.
	maxFailures = 1 << 10
)

// A fingerprint identifies the reads of a transaction, which its retries share.
type fingerprint uint64

var fingerprintSeed = maphash.MakeSeed()

func fingerprintOf(p cluster.Preflight) fingerprint {
	var h maphash.Hash
	h.SetSeed(fingerprintSeed)
	if !readsAtRevision(p) {
		_, _ = h.WriteString(p.Token) // another user may be allowed the same reads
	}
	for _, read := range slices.Concat(p.Success, p.Failure) {
		_, _ = h.Write(read.GetKey()) // it never fails
		maphash.WriteComparable(&h, read.GetRevision())
	}
	return fingerprint(h.Sum64())
}

// A memory holds the recent failures. It is safe for concurrent use.
type memory struct {
	mu       sync.Mutex
	failedAt *simplelru.LRU[fingerprint, time.Time]
	// damagedAt is when a member last rejected the read at a revision of a forwarded transaction. It is zero once
	// no damage from that remains.
	damagedAt time.Time
}

func newMemory() *memory {
	failedAt, _ := simplelru.NewLRU[fingerprint, time.Time](maxFailures, nil) // fails only for an invalid size
	return &memory{failedAt: failedAt}
}

func (m *memory) addFailure(reads fingerprint) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.failedAt.Add(reads, time.Now())
}

func (m *memory) hasFailed(reads fingerprint) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	at, ok := m.failedAt.Peek(reads)
	return ok && time.Since(at) < memoryTime
}

func (m *memory) addDamage() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.damagedAt = time.Now()
}

func (m *memory) hasDamage() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return !m.damagedAt.IsZero()
}

// SetMembersDiffer says whether a member is drained or tied. Until that ends, the Checker refuses the kind of
// transaction that has damaged it. Call it about once a second.
func (c *Checker) SetMembersDiffer(differ bool) {
	c.memory.mu.Lock()
	defer c.memory.mu.Unlock()
	if !differ && time.Since(c.memory.damagedAt) >= memoryTime {
		c.memory.damagedAt = time.Time{}
	}
}
