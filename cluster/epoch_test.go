package cluster

import (
	"slices"
	"sync/atomic"
	"testing"
)

// newMemberWithoutConnection returns a view of one member that has never been
// connected, and that member.
func newMemberWithoutConnection() (*View, *Member) {
	m := &Member{ID: 1, conn: &endpointConn{epochCounter: new(atomic.Uint64), onStateChange: func() {}}}
	return &View{Members: []*Member{m}}, m
}

func TestConnectionWatcher_ReportsEachConnectionOnce(t *testing.T) {
	view, m := newMemberWithoutConnection()
	var watcher ConnectionWatcher
	expect := func(when string, want ...NewConnection) {
		t.Helper()
		if got := watcher.Poll(view); !slices.Equal(got, want) {
			t.Errorf("%s: Poll() = %+v, want %+v", when, got, want)
		}
	}

	expect("before the first connection")
	m.conn.recordNewConn(nil)
	expect("after the first connection", NewConnection{Member: m, Epoch: 1})
	watcher.ForgetRemoved(view)
	expect("on the same connection")

	m.conn.endEpoch(nil)
	expect("while disconnected")
	m.conn.recordNewConn(nil)
	m.conn.recordNewConn(nil)
	expect("after two reconnections", NewConnection{Member: m, Epoch: 3, IsReconnect: true})

	watcher.ForgetRemoved(&View{})
	expect("after a removal", NewConnection{Member: m, Epoch: 3})
}

func TestView_HasEpoch(t *testing.T) {
	view, m := newMemberWithoutConnection()
	m.conn.recordNewConn(nil)
	if !view.HasEpoch(m.ID, 1) {
		t.Error("HasEpoch() = false for the current connection")
	}
	if view.HasEpoch(m.ID+1, 1) {
		t.Error("HasEpoch() = true for an unknown member")
	}
	m.conn.endEpoch(nil)
	if view.HasEpoch(m.ID, 1) {
		t.Error("HasEpoch() = true for a connection that has ended")
	}
	m.conn.recordNewConn(nil)
	if view.HasEpoch(m.ID, 1) {
		t.Error("HasEpoch() = true for a connection that was replaced")
	}
}
