package majority

import (
	"time"

	"github.com/etcd-parallax/parallax/cluster"
)

// MatchingConns returns the voters' processes that have been seen to make the same change
// as a majority at one of their latest revisions. Each counts only on its watch's connection.
func (w *Watcher) MatchingConns() (matching []*cluster.Conn) {
	w.mu.Lock() // keeps the connections consistent with the snapshot
	defer w.mu.Unlock()
	s := w.latest.Load()
	for id, v := range s.byID {
		for _, p := range s.pairs {
			latestChange := span{after: p.equal.last - 1, last: p.equal.last}
			if s.decide(id, latestChange, time.Now()) == agreed {
				matching = append(matching, v.conn.Load())
				break
			}
		}
	}
	return matching
}
