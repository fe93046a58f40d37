package guarantee

import (
	"sync/atomic"
	"unsafe"
)

// These constants bound the memory that is used to follow watch streams.
const (
	// maxWatchBytes limits the memory of all streams together.
	maxWatchBytes = 64 << 20
	// maxStreamBytes limits the memory of one stream.
	maxStreamBytes = 8 << 20
	// maxWatchRequestSize limits the size of a WatchRequest, and thereby of the keys that are kept
	// for one watch. A larger request ends the checking of its stream.
	maxWatchRequestSize = 16 << 10
	// maxSpanEvents is the maximum number of events in a response, including all of its fragments,
	// that is checked for completeness. The revisions of a response with more events are not
	// checked for missing events.
	maxSpanEvents = 4096
	// maxIdleEvents limits the capacity that a responseEventBuffer retains between responses.
	maxIdleEvents = 8

	// streamOverhead is the number of bytes that are reserved for a watchStream struct, its map at
	// the smallest size, and the key in its current response.
	streamOverhead = 3 << 10
	// watchOverhead is the number of bytes that are reserved for a watch struct, its list element
	// and its selector, not counting the selector's keys.
	watchOverhead = 256
	// mapEntryOverhead is the number of bytes that are reserved for an entry of
	// watchStream.watches. A map does not shrink, so this memory stays reserved until the stream
	// ends.
	mapEntryOverhead = 64

	watchEventSize = int(unsafe.Sizeof(watchEvent{}))
)

// A streamMemoryBudget accounts for the memory of one stream. It is not safe for concurrent use,
// but the budgets of different streams may be used concurrently.
type streamMemoryBudget struct {
	// totalReservedBytes is the memory that all watch streams together have reserved. Their budgets
	// share this counter.
	totalReservedBytes  *atomic.Int64
	streamReservedBytes int
}

// reserve accounts for n more bytes. It returns false, and reserves nothing, if that would exceed
// the limit of the stream or that of all streams.
func (b *streamMemoryBudget) reserve(n int) bool {
	if b.streamReservedBytes+n > maxStreamBytes {
		return false
	}
	if b.totalReservedBytes.Add(int64(n)) > maxWatchBytes {
		b.totalReservedBytes.Add(-int64(n))
		return false
	}
	b.streamReservedBytes += n
	return true
}

func (b *streamMemoryBudget) release(n int) {
	b.streamReservedBytes -= n
	b.totalReservedBytes.Add(-int64(n))
}

// A responseEventBuffer collects the events of one watch response, including all of its fragments,
// so that they can be checked for completeness.
type responseEventBuffer struct {
	budget *streamMemoryBudget
	events []watchEvent
	// hasOverflowed is true if an event was dropped because of a memory limit.
	hasOverflowed bool
}

// add appends event to the buffer, or sets hasOverflowed if there is no room.
func (b *responseEventBuffer) add(event watchEvent) {
	if b.hasOverflowed {
		return
	}

	// Double the slice by hand, so that the budget is charged for the exact capacity before it is
	// allocated.
	if size := len(b.events); size == cap(b.events) {
		growth := max(size, 1)
		if size+growth > maxSpanEvents || !b.budget.reserve(growth*watchEventSize) {
			b.hasOverflowed = true
			return
		}
		b.events = append(make([]watchEvent, 0, size+growth), b.events...)
	}
	b.events = append(b.events, event)
}

// reset empties the buffer. It keeps a capacity of up to maxIdleEvents, so that small responses
// cause no allocation, and releases a larger buffer.
func (b *responseEventBuffer) reset() {
	b.events = b.events[:0]
	b.hasOverflowed = false
	if cap(b.events) > maxIdleEvents {
		b.budget.release(cap(b.events) * watchEventSize)
		b.events = nil
	}
}
