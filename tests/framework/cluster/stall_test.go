package cluster

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
)

func TestStallMonitor_BlamesOnlyStallsThatOverlap(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, m := &StallMonitor{lastReadAt: map[*Member]time.Time{}}, new(Member)
		read := func(d time.Duration) Period {
			startedAt := time.Now()
			time.Sleep(d)
			s.recordRead(m)
			return Since(startedAt.Add(time.Nanosecond))
		}
		read(0)
		read(MinStall / 2)
		stalled := read(time.Second)
		after := read(MinStall / 2)

		assert.Equal(t, time.Second, s.LongestDuring(stalled))
		assert.Zero(t, s.LongestDuring(after))
		assert.Zero(t, s.LongestDuring(Period{To: stalled.From.Add(-time.Millisecond)}))

		time.Sleep(2 * time.Second)
		assert.Equal(t, 2*time.Second, s.LongestDuring(Since(time.Now())), "a stall that has not ended")
	})
}
