package shadow

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestHourCounter_ForgetsOlderCounts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var c hourCounter
		for _, want := range []int64{1, 2, 2, 2} {
			c.add(1)
			time.Sleep(20 * time.Minute)
			if got := c.sum(); got != want {
				t.Errorf("sum() = %d, want %d", got, want)
			}
		}
	})
}
