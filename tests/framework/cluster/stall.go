package cluster

import (
	"context"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	stallProbeInterval = 25 * time.Millisecond

	// MinStall is half of the shortest delay that makes Parallax fail open, which is a verification
	// of 500 ms.
	MinStall = 250 * time.Millisecond
)

// A Period is the time that a stall or a request has taken.
type Period struct{ From, To time.Time }

// Since returns the period from a time until now.
func Since(from time.Time) Period { return Period{from, time.Now()} }

// A StallMonitor tells whether the host has been too slow for Parallax's timeouts, without asking
// Parallax. It keeps sending linearizable reads directly to the members, and so notices a lack of
// CPU time, a slow disk and an election. A member that is down does not count as stalled, because
// its reads fail at once. A StallMonitor is safe for concurrent use.
type StallMonitor struct {
	cancel context.CancelFunc
	probes sync.WaitGroup

	mu         sync.Mutex
	lastReadAt map[*Member]time.Time
	ended      []Period // the stalls that are over
}

// MonitorStalls starts to monitor the given members. Leave out any member that the test stalls on
// purpose. Unless there is an error, the caller must call [StallMonitor.Stop].
func MonitorStalls(ctx context.Context, members ...*Member) (*StallMonitor, error) {
	ctx, cancel := context.WithCancel(ctx)
	s := &StallMonitor{cancel: cancel, lastReadAt: make(map[*Member]time.Time)}
	for _, m := range members {
		client, err := Connect([]string{m.ClientURL}, m.cluster.ClientTLS())
		if err != nil {
			s.Stop()
			return nil, err
		}
		s.recordRead(m)
		s.probes.Go(func() {
			defer func() { _ = client.Close() }()
			kv := etcdserverpb.NewKVClient(client.ActiveConnection())
			for ; ctx.Err() == nil; wait.Sleep(ctx, stallProbeInterval) {
				// The read needs no login, because etcd checks permissions only after it has caught up.
				_, _ = kv.Range(ctx, &etcdserverpb.RangeRequest{Key: []byte("/stall-probe")})
				s.recordRead(m)
			}
		})
	}
	return s, nil
}

func (s *StallMonitor) recordRead(m *Member) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if last, ok := s.lastReadAt[m]; ok && time.Since(last) >= MinStall {
		s.ended = append(s.ended, Since(last))
	}
	s.lastReadAt[m] = time.Now()
}

// Longest returns the longest stall so far, including a stall that has not ended. It returns zero
// if no member has been silent for [MinStall].
func (s *StallMonitor) Longest() time.Duration { return s.LongestDuring(Since(time.Time{})) }

// LongestDuring is like Longest for the stalls that overlap a period.
func (s *StallMonitor) LongestDuring(p Period) (longest time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	stalls := slices.Clone(s.ended)
	for _, last := range s.lastReadAt {
		stalls = append(stalls, Since(last))
	}

	for _, stall := range stalls {
		if d := stall.To.Sub(stall.From); d >= MinStall && !stall.From.After(p.To) && !stall.To.Before(p.From) {
			longest = max(longest, d)
		}
	}
	return longest
}

// Stop ends the reads, after which the result of Longest no longer changes. It may be called more
// than once.
func (s *StallMonitor) Stop() {
	s.cancel()
	s.probes.Wait()
	s.mu.Lock()
	defer s.mu.Unlock()
	clear(s.lastReadAt)
}
