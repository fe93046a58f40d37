package monitor

import (
	"cmp"
	"sync/atomic"
	"time"

	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// maxListDelay limits how long the lists are postponed for waiting clients.
const maxListDelay = 3 * time.Second

// A listSchedule decides when the leases and member lists are compared. It does no I/O and reads no
// clock. Only recordNewLedger may be called outside the polling goroutine.
type listSchedule struct {
	nextAt       map[divergence.Rule]time.Time
	hasNewLedger atomic.Bool
	// urgentSince is the start of the first poll that postponed the lists, or zero.
	urgentSince time.Time
}

// begin reports whether a poll may compare the lists that are due. isUrgent means that clients are
// waiting for a voter to be checked. The lists are then postponed, because listing the leases can
// take seconds, and would delay the key counter's next attempt.
func (s *listSchedule) begin(now, pollStartedAt time.Time, isUrgent bool) bool {
	if isUrgent {
		s.urgentSince = cmp.Or(s.urgentSince, pollStartedAt)
		if now.Sub(s.urgentSince) < maxListDelay {
			return false
		}
	} else {
		s.urgentSince = time.Time{}
	}

	if s.hasNewLedger.Swap(false) {
		clear(s.nextAt)
	}
	return true
}

func (s *listSchedule) isDue(now time.Time, rule divergence.Rule) bool {
	return !now.Before(s.nextAt[rule])
}

// recordRound makes rule due again after interval.
func (s *listSchedule) recordRound(now time.Time, rule divergence.Rule, interval time.Duration) {
	s.nextAt[rule] = now.Add(interval)
}

// recordNewLedger makes all rules due at the next begin, because the member may have restarted with
// other lists.
func (s *listSchedule) recordNewLedger() { s.hasNewLedger.Store(true) }
