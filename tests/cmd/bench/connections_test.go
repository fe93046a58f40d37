package main

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestOutcome_ChecksGuaranteesOfDrain(t *testing.T) {
	second := func(n int64) time.Time { return time.Unix(n, 0) }
	for want, violate := range map[string]func(*outcome){
		// The read starts after the first close, but before the "drained" event.
		"after the decision": func(o *outcome) { o.clients[0].oldReads = []time.Time{second(4)} },
		"0 of 1 watches":     func(o *outcome) { o.clients[0].wasReset = false },
		"0 of 1 clients":     func(o *outcome) { o.clients[0].readAt = time.Time{} },
		"left the rotation":  func(o *outcome) { o.leftRotation = []string{"m2"} },
		"not drained":        func(o *outcome) { o.drainedAt = time.Time{} },
	} {
		o := &outcome{event: divergenceEvent, numBusy: 1, foundAt: second(1), drainedAt: second(5)}
		o.clients = []experience{{
			oldReads: []time.Time{second(2)}, disconnectedAt: second(3),
			readAt: second(6), cachedAt: second(6), wasReset: true,
		}}
		require.NoError(t, o.check())
		violate(o)
		require.ErrorContains(t, o.check(), want)
	}
}
