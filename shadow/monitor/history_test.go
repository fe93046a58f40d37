package monitor

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

func TestRevisionHistory_EqualAtCommonIndex(t *testing.T) {
	history := revisionHistory{}
	now := time.Now()
	record := func(memberID quorum.MemberID, revision int64, applied, committed uint64, trusted bool) {
		s := StatusSample{MemberID: memberID, Epoch: 1, Revision: revision, AppliedIndex: applied, RaftIndex: committed}
		history.record(s, trusted, now)
	}
	isEqual := func() bool {
		_, equal := history.equalAtCommonIndex(1, 2, now)
		return equal
	}

	record(1, 7, 50, 50, true)
	record(1, 7, 50, 50, true)
	if isEqual() {
		t.Error("members are equal although member 2 has no history")
	}

	record(2, 7, 50, 50, false)
	record(2, 7, 50, 50, false)
	if isEqual() {
		t.Error("members are equal although the commit index of member 2 is not trusted")
	}

	record(2, 7, 50, 50, true)
	if !isEqual() {
		t.Error("members are not equal although both had revision 7 after index 50")
	}
	if _, equal := history.equalAtCommonIndex(1, 2, now.Add(time.Second)); equal {
		t.Error("members are equal although the observations are too old")
	}

	// Member 1 has an unapplied entry, so there is no new common index.
	record(1, 8, 51, 52, true)
	record(2, 9, 53, 53, true)
	if !isEqual() {
		t.Error("members are no longer equal although there is no new common index")
	}

	record(1, 9, 53, 53, true)
	record(1, 9, 53, 53, true)
	record(2, 10, 53, 53, true)
	if isEqual() {
		t.Error("members are equal although they had revisions 9 and 10 after index 53")
	}

	history.record(StatusSample{MemberID: 2, Epoch: 2, Revision: 9, AppliedIndex: 53, RaftIndex: 53}, true, now)
	if isEqual() {
		t.Error("members are equal although member 2 has just reconnected")
	}

	for i := range uint64(10 * maxIndexBounds) {
		record(3, 7, 100+i, 100+i-1, true)
	}
	if n := len(history[3].bounds); n != maxIndexBounds {
		t.Errorf("history has %d bounds, want %d", n, maxIndexBounds)
	}
}

// Members must be grouped by their revisions after a single log entry. Mixing
// entries could produce a majority that never existed and blame a healthy
// member, because revisions that have diverged can become equal again.
func TestRevisionHistory_GroupByRevision(t *testing.T) {
	now := time.Now()
	recent := func(index uint64, revision int64) indexBound {
		return indexBound{index, index, revision, now}
	}
	stale := func(index uint64, revision int64) indexBound {
		return indexBound{index, index, revision, now.Add(-time.Minute)}
	}

	for _, tt := range []struct {
		name   string
		bounds [5][]indexBound // of members 1 to 5
		want   string
	}{{
		name:   "member 3 skipped an entry",
		bounds: [5][]indexBound{{recent(50, 11)}, {recent(50, 11)}, {recent(50, 10)}},
		want:   "11 [1 2], 10 [3]",
	}, {
		name: "member 4 is ahead and member 5 is behind",
		bounds: [5][]indexBound{
			{recent(50, 11)}, {recent(50, 11)}, {recent(50, 11)}, {recent(50, 13)}, {recent(50, 10)},
		},
		want: "13 [4], 11 [1 2 3], 10 [5]",
	}, {
		name:   "newest index wins if equally many members were observed",
		bounds: [5][]indexBound{{recent(50, 11), recent(60, 20)}, {recent(60, 20)}, {recent(50, 10)}},
		want:   "20 [1 2]",
	}, {
		name: "older index wins if more members were observed",
		bounds: [5][]indexBound{
			{recent(50, 11), recent(60, 20)}, {recent(50, 10), recent(60, 20)}, {recent(50, 10)},
		},
		want: "11 [1], 10 [2 3]",
	}, {
		name:   "stale observations are ignored",
		bounds: [5][]indexBound{{stale(40, 9), recent(50, 11)}, {stale(40, 9)}, {stale(40, 9), recent(50, 10)}},
		want:   "11 [1], 10 [3]",
	}, {
		name: "no observations",
		want: "",
	}} {
		t.Run(tt.name, func(t *testing.T) {
			history := revisionHistory{}
			for i, bounds := range tt.bounds {
				history[quorum.MemberID(i+1)] = &memberHistory{bounds: bounds}
			}

			groups, _ := history.groupByRevision([]quorum.MemberID{5, 4, 3, 2, 1}, now)
			var descriptions []string
			for _, g := range groups {
				descriptions = append(descriptions, fmt.Sprint(g.Revision, " ", g.Members))
			}
			if got := strings.Join(descriptions, ", "); got != tt.want {
				t.Errorf("got groups %q, want %q", got, tt.want)
			}
		})
	}
}
