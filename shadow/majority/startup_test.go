package majority

import (
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/shadow/simtest"
)

func TestWatcher_DoesNotWaitWhereItHasNeverWorked(t *testing.T) {
	for name, tt := range map[string]struct {
		begin, end func(*simtest.Member)
		// noticedAfter is how long the Watcher may take to give up.
		noticedAfter time.Duration
	}{
		"unreachable": {
			func(m *simtest.Member) { m.SetBlackholed(true) }, func(m *simtest.Member) { m.SetBlackholed(false) },
			settleTime,
		},
		"denied": {
			func(m *simtest.Member) { m.ForbidReads([]byte("k")) }, func(m *simtest.Member) { m.ForbidReads() },
			maxStartupTime / 2,
		},
	} {
		t.Run(name, func(t *testing.T) {
			simulateStartup(t, 3, func(f *fixture) { tt.begin(f.m2); tt.begin(f.m3) }, func(f *fixture) {
				time.Sleep(tt.noticedAfter)
				f.wantWrites(unprotected, unprotected)
				require.Equal(f.t, Unavailable, f.Status().Phase)
				assert.Equal(f.t, int64(2), f.counts[reasonUnavailable].Load())
				assert.NotZero(f.t, f.Status().UnprotectedWriteAt)
				assert.Empty(f.t, f.log.String())

				tt.end(f.m2)
				time.Sleep(settleTime)
				f.wantWrites(protected)
			})
		})
	}
}

func TestWatcher_HoldsFirstResponseUntilWatchesHaveStarted(t *testing.T) {
	simulateStartup(t, 3, func(*fixture) { time.Sleep(settleTime) }, func(f *fixture) {
		require.Equal(f.t, Starting, f.Status().Phase)
		f.want(f.read(f.m1, false), protected)
	})
}
