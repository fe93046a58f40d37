package shadow

import (
	"sync"
	"time"
)

// An hourCounter sums what was added in the last hour, to the minute. The zero value is
// ready for concurrent use.
type hourCounter struct {
	mu      sync.Mutex
	buckets [60]struct{ minute, count int64 }
}

func currentMinute() int64 { return time.Now().Unix() / 60 }

func (c *hourCounter) add(n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	minute := currentMinute()
	b := &c.buckets[minute%int64(len(c.buckets))]
	if b.minute != minute {
		b.minute = minute
		b.count = 0
	}
	b.count += int64(n)
}

func (c *hourCounter) sum() (n int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, b := range c.buckets {
		if currentMinute()-b.minute < int64(len(c.buckets)) {
			n += b.count
		}
	}
	return n
}
