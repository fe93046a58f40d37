package tap

import "sync/atomic"

// These constants bound the memory that a tap uses (the bounded resources
// guarantee in docs/design/guarantees.md). Captured messages count toward
// MaxBytesPerConn and the MemoryBudget. In addition, a tap holds at most two
// header blocks, two HPACK tables, maxOpenStreams small stream records and
// maxInspections inspections.
const (
	// DefaultMemoryBudget is the default limit on the captured bytes of all
	// connections together.
	DefaultMemoryBudget = 64 << 20

	// MaxBytesPerConn is the limit on the captured bytes of one connection.
	MaxBytesPerConn = 1 << 20

	// maxHeaderBlockSize limits the encoded size of a header block, in bytes.
	maxHeaderBlockSize = 64 << 10

	// maxHeaderListSize limits the decoded size of a header block, counting 32
	// extra bytes per field (RFC 9113, Section 6.5.2).
	maxHeaderListSize = 256 << 10

	// defaultHPACKTableSize is the initial size of an HPACK dynamic table, and
	// the limit for the client's table. etcd's SETTINGS never allow a larger one,
	// and inserting into a large table is expensive.
	defaultHPACKTableSize = 4 << 10

	// maxHPACKTableSize limits the member's HPACK dynamic table. The tap ignores
	// the client's SETTINGS, because the header blocks themselves announce
	// changes of the table size.
	maxHPACKTableSize = 64 << 10

	maxOpenStreams  = 16 << 10 // limit on concurrently open streams
	maxFreeStreams  = 64       // capacity of Tap.freeStreams and Tap.freeInspections
	maxFreeCaptures = 16       // capacity of Tap.freeCaptures

	// maxInspections limits the calls of one connection that are inspected at the
	// same time. The memory of their CallInspectors does not count toward the
	// MemoryBudget, so the Inspector must limit it.
	maxInspections = 1 << 10

	// maxReusedRequestBytes limits the size of a request buffer that is retained
	// for reuse by a later call.
	maxReusedRequestBytes = 1 << 10

	// captureOverhead is the number of bytes reserved for the bookkeeping of each
	// captured call.
	captureOverhead = 512

	// messageOverhead is the number of bytes reserved for the slice header of
	// each captured response message, so that empty messages also count toward
	// the limits.
	messageOverhead = 32
)

// A MemoryBudget limits the total memory that a set of taps uses for captured
// calls that have not been delivered yet. It is safe for concurrent use.
type MemoryBudget struct {
	maxBytes  int64
	usedBytes atomic.Int64
}

// NewMemoryBudget returns a budget of maxBytes, or of [DefaultMemoryBudget] if
// maxBytes is not positive.
func NewMemoryBudget(maxBytes int64) *MemoryBudget {
	if maxBytes <= 0 {
		maxBytes = DefaultMemoryBudget
	}
	return &MemoryBudget{maxBytes: maxBytes}
}

// UsedBytes returns the number of bytes that are currently reserved.
func (b *MemoryBudget) UsedBytes() int64 { return b.usedBytes.Load() }

// tryAcquire reserves n bytes and reports whether they fit in the budget.
func (b *MemoryBudget) tryAcquire(n int64) bool {
	if b.usedBytes.Add(n) > b.maxBytes {
		b.usedBytes.Add(-n)
		return false
	}
	return true
}

func (b *MemoryBudget) release(n int64) { b.usedBytes.Add(-n) }

// reserve accounts n more bytes to c. It returns false, and reserves nothing,
// if that would exceed MaxBytesPerConn or the shared budget.
func (t *Tap) reserve(c *capture, n int) bool {
	if t.reservedBytes+int64(n) > MaxBytesPerConn || !t.cfg.Budget.tryAcquire(int64(n)) {
		return false
	}
	t.reservedBytes += int64(n)
	c.reservedBytes += n
	return true
}

// unreserve returns n of the bytes that were reserved for c to the budget.
func (t *Tap) unreserve(c *capture, n int) {
	c.reservedBytes -= n
	t.reservedBytes -= int64(n)
	t.cfg.Budget.release(int64(n))
}
