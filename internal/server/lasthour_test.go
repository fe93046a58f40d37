package server

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestLastHour_KeepsSixtyMinutes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var n atomic.Int64
		h := &lastHour{readTotals: func() totals { return totals{n.Load(), 2 * n.Load(), 3 * n.Load()} }}
		go h.run(t.Context())

		// In the middle of each simulated minute, count as many requests as the minute's number.
		const numMinutes = 1000
		time.Sleep(30 * time.Second)
		for minute := range int64(numMinutes) {
			time.Sleep(time.Minute)
			n.Add(minute)
		}

		minutes := h.list()
		require.Len(t, minutes, 60)
		assert.Less(t, cap(h.minutes), 200, "the memory has grown")
		for i, m := range minutes {
			want := int64(numMinutes - 60 + i)
			assert.Equal(t, totals{want, 2 * want, 3 * want}, totals{m.Requests, m.KeysCompared, m.Unprotected})
		}
	})
}

func TestLastHour_IsNotChangedByReading(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var n int64
		h := &lastHour{readTotals: func() totals { return totals{requests: n} }}
		h.update()

		// If the first read stored its result, the later requests would count toward a second minute.
		time.Sleep(time.Minute)
		n = 2
		assert.EqualValues(t, 2, h.list()[0].Requests)
		n = 5
		assert.EqualValues(t, 5, h.list()[0].Requests)
	})
}
