package cluster

import (
	"maps"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// A NewConnection describes a connection to a member that an observer has not
// seen before. The member may have restarted with different data, so what the
// observer learned on earlier connections may no longer be true.
type NewConnection struct {
	Member *Member
	// Epoch is the epoch of the new connection. It is never zero.
	Epoch uint64
	// IsReconnect reports whether the observer has seen an earlier connection to
	// the member.
	IsReconnect bool
}

// NewConnectionSince returns the member's current connection if it is not the
// one with the epoch lastSeen, which is zero if the caller has seen none. It
// returns false while the member is disconnected.
func (m *Member) NewConnectionSince(lastSeen uint64) (NewConnection, bool) {
	epoch := m.Epoch()
	if epoch == 0 || epoch == lastSeen {
		return NewConnection{}, false
	}
	return NewConnection{Member: m, Epoch: epoch, IsReconnect: lastSeen != 0}, true
}

// HasEpoch reports whether the member with the given ID is in the view, and
// [Member.Epoch] currently returns epoch. If not, a response from that epoch
// may have come from a process that no longer runs.
func (v *View) HasEpoch(id quorum.MemberID, epoch uint64) bool {
	m := v.Member(id)
	return m != nil && m.Epoch() == epoch
}

// A ConnectionWatcher reports each new connection to a member once. Every
// component that reacts to reconnections has its own, because it reacts at its
// own pace. The zero value is ready to use. It is not safe for concurrent use.
type ConnectionWatcher struct {
	lastSeen map[quorum.MemberID]uint64
}

// Poll returns the current connections to the members of view that no earlier
// call has returned. If a member has reconnected several times since the
// previous call, only its latest connection is returned.
func (w *ConnectionWatcher) Poll(view *View) []NewConnection {
	if w.lastSeen == nil {
		w.lastSeen = map[quorum.MemberID]uint64{}
	}
	var conns []NewConnection
	for _, m := range view.Members {
		if conn, ok := m.NewConnectionSince(w.lastSeen[m.ID]); ok {
			w.lastSeen[m.ID] = conn.Epoch
			conns = append(conns, conn)
		}
	}
	return conns
}

// ForgetRemoved discards what w knows about members that are not in view. If
// one of them returns, its connection is reported as its first.
func (w *ConnectionWatcher) ForgetRemoved(view *View) {
	maps.DeleteFunc(w.lastSeen, func(id quorum.MemberID, _ uint64) bool { return view.Member(id) == nil })
}
