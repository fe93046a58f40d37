package majority

// This file detects a voter that has rejected a write that its peers applied. A rejected write produces
// no event, so the voter's watch alone can't distinguish it from lag.

import (
	"context"
	"sync"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/feed"
)

// readTimeout limits all requests of one disputeIfBehind call together.
const readTimeout = time.Second

// positions returns the position of each voter's running watch.
func (w *Watcher) positions() map[quorum.MemberID]feed.Position {
	w.mu.Lock()
	defer w.mu.Unlock()
	positions := map[quorum.MemberID]feed.Position{}
	for id, h := range w.comparator.histories {
		if v := w.latest.Load().byID[id]; v != nil {
			positions[id] = feed.Position{Conn: v.conn.Load(), Revision: h.last}
		}
	}
	return positions
}

// checkLag starts a read in wg for each voter whose watch has not reached where another watch was one tick
// earlier, so that normal lag doesn't trigger a read. It returns the positions for the next tick.
func (w *Watcher) checkLag(
	ctx context.Context, wg *sync.WaitGroup, earlier map[quorum.MemberID]feed.Position,
) map[quorum.MemberID]feed.Position {
	var highest int64
	for _, theirs := range earlier {
		highest = max(highest, theirs.Revision)
	}

	current := w.positions()
	for id, ours := range current {
		m, v := w.cfg.Members.View().Member(id), w.latest.Load().byID[id]
		if highest > ours.Revision && m != nil && v != nil && !v.isBeingRead.Swap(true) {
			wg.Go(func() {
				defer v.isBeingRead.Store(false)
				w.cfg.Guard.RunWithRecover(func() { w.disputeIfBehind(ctx, m, ours.Conn, earlier) })
			})
		}
	}
	return current
}

// disputeIfBehind performs a linearizable read on m and raises a dispute with each peer whose
// earlier position is ahead of the result. A healthy member can't be behind, because the read
// reflects every previously committed revision.
func (w *Watcher) disputeIfBehind(
	ctx context.Context, m *cluster.Member, conn *cluster.Conn, earlier map[quorum.MemberID]feed.Position,
) {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	resp := m.LinearizableRevision(ctx)
	// A failed read proves nothing, and a response on another connection may come from a different
	// process than the one being watched.
	if resp.Err != nil || resp.Conn != conn {
		return
	}

	for id, theirs := range earlier {
		peer := w.cfg.Members.View().Member(id)
		if theirs.Revision <= resp.Body.GetHeader().GetRevision() || peer == nil {
			continue
		}

		// Check that the same peer process is still up. Otherwise a restore could explain m's lower
		// revision.
		if status := peer.Status(ctx); status.Err != nil || status.Conn != theirs.Conn {
			continue
		}
		w.update(func(*watchState) {
			if w.comparator.dispute(m.ID, id, time.Now()) {
				w.cfg.OnDispute(Dispute{IsAboutChanges: true})
			}
		})
	}
}
