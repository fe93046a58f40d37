package guarantee

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// conns provides distinct connections, which can only be compared.
var conns [16]cluster.Conn

// voter returns a voter that follows leaderID in term 2. conn is an index in conns.
func voter(id quorum.MemberID, conn int, leaderID quorum.MemberID) memberStatusSample {
	return memberStatusSample{id: id, conn: &conns[conn], isVoter: true, leaderAndTerm: leaderAndTerm{leaderID, 2}}
}

func learner(id quorum.MemberID, conn int, leaderID quorum.MemberID) memberStatusSample {
	m := voter(id, conn, leaderID)
	m.isVoter = false
	return m
}

// threeVoters returns a sample of a cluster with three voters, of which the
// given ones are connected.
func threeVoters(connected ...memberStatusSample) clusterStatusSample {
	return clusterStatusSample{members: connected, numVoters: 3}
}

func TestSameHistoryProcessSet_Update(t *testing.T) {
	for _, tc := range []struct {
		name           string
		next           clusterStatusSample
		wantContinuous bool
		wantMembers    int
	}{
		{"one member is down", threeVoters(voter(2, 2, 0), voter(3, 3, 0)), true, 2},
		{"one member restarts", threeVoters(voter(1, 4, 2), voter(2, 2, 2), voter(3, 3, 2)), true, 3},
		{"one member forms its own cluster", threeVoters(voter(1, 1, 1), voter(2, 2, 1), voter(3, 4, 3)), true, 2},
		{"a majority is down", threeVoters(voter(1, 1, 1)), false, 0},
		{"a learner makes no majority", threeVoters(voter(1, 1, 1), learner(4, 4, 1)), false, 0},
		{"one member restarts in an election", threeVoters(voter(1, 4, 0), voter(2, 2, 0), voter(3, 3, 0)), true, 2},
		{"a new process has no vote", threeVoters(voter(1, 4, 2), voter(2, 2, 2), voter(3, 3, 0)), true, 2},
		{"a majority is restored", threeVoters(voter(1, 1, 1), voter(2, 4, 2), voter(3, 5, 2)), false, 2},
		{"all members are restored", threeVoters(voter(1, 4, 1), voter(2, 5, 1), voter(3, 6, 1)), false, 3},
	} {
		t.Run(tc.name, func(t *testing.T) {
			var l sameHistoryProcessSet
			l.update(threeVoters(voter(1, 1, 1), voter(2, 2, 1), voter(3, 3, 1)))
			if got := l.update(tc.next); got != tc.wantContinuous || len(l.processes) != tc.wantMembers {
				t.Errorf("update() = %v with %d processes, want %v with %d",
					got, len(l.processes), tc.wantContinuous, tc.wantMembers)
			}
		})
	}
}

func TestSameHistoryProcessSet_IncludesOnlyStreamsOpenedSinceItFormed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newReferenceFixture(t)
		var l sameHistoryProcessSet
		reconnect := func(id quorum.MemberID) (conn *cluster.Conn) {
			start := time.Now()
			f.waitFor("a new connection", func() bool {
				conn = f.tracker.View().Member(id).Conn()
				if conn != nil && !conn.OpenedAt().After(start) {
					f.fakes[id-1].Restart(t)
					return false
				}
				return conn != nil
			})
			return conn
		}
		a, b, c := voter(1, 1, 1), voter(2, 2, 1), voter(3, 3, 1)
		a.conn, c.conn = reconnect(1), reconnect(3)
		formedAt := c.conn.OpenedAt()
		l.update(threeVoters(a, b, c))
		c.conn = reconnect(3)
		l.update(threeVoters(a, b, c))
		for i, tc := range []struct {
			id        quorum.MemberID
			startedAt time.Time
			want      bool
		}{
			{1, a.conn.OpenedAt(), false}, {1, formedAt, true},
			{3, formedAt, false}, {3, c.conn.OpenedAt(), true}, {4, time.Now(), false},
		} {
			if got := l.includesStream(tc.id, tc.startedAt); got != tc.want {
				t.Errorf("case %d: includesStream() = %v, want %v", i, got, tc.want)
			}
		}
	})
}
