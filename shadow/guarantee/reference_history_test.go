package guarantee

import (
	"testing"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// voter returns a voter that follows leaderID in term 2. It connected
// at the Unix time that equals its epoch.
func voter(id quorum.MemberID, epoch uint64, leaderID quorum.MemberID) memberStatusSample {
	return memberStatusSample{
		id: id, connectionEpoch: epoch, isVoter: true,
		connectedAt:   time.Unix(int64(epoch), 0),
		leaderAndTerm: leaderAndTerm{leaderID: leaderID, term: 2},
	}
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
	var l sameHistoryProcessSet
	l.update(threeVoters(voter(1, 10, 1), voter(2, 20, 1), voter(3, 30, 1)))
	l.update(threeVoters(voter(1, 10, 1), voter(2, 20, 1), voter(3, 50, 1)))
	for _, tc := range []struct {
		id        quorum.MemberID
		startedAt int64
		want      bool
	}{{1, 9, false}, {1, 11, true}, {3, 29, false}, {3, 31, true}, {4, 60, false}} {
		if got := l.includesStream(tc.id, time.Unix(tc.startedAt, 0)); got != tc.want {
			t.Errorf("includesStream(%d, %d) = %v, want %v", tc.id, tc.startedAt, got, tc.want)
		}
	}
}
