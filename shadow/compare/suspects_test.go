package compare

import (
	"bytes"
	"fmt"
	"testing"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

func TestSuspectList_BacksOffFromBrokenRange(t *testing.T) {
	type brokenRead struct {
		member quorum.MemberID
		keys   Range
		second int
	}
	at := func(second int) time.Time { return time.Unix(int64(second), 0) }
	b, c := Range{Key: []byte("b")}, Range{Key: []byte("c")}
	list := Range{Key: []byte("a"), End: []byte("c")}
	var many []brokenRead
	for i := range 10 {
		many = append(many, brokenRead{1, b, 1000 * i})
	}

	for _, tt := range []struct {
		name  string
		reads []brokenRead
		// After the last broken read, all members are spared the key b for sharedPause seconds, and
		// member 1 is spared it for pause seconds.
		sharedPause, pause int
	}{
		{"one crash", []brokenRead{{1, b, 0}}, 5, 5},
		{"another key", []brokenRead{{1, c, 0}}, 0, 0},
		{"a list that ends before the key", []brokenRead{{1, Range{Key: list.Key, End: b.Key}, 0}}, 0, 0},
		{"a list without an end", []brokenRead{{1, Range{Key: list.Key, End: []byte{0}}, 0}}, 5, 5},
		{"one crash breaks several reads", []brokenRead{{1, b, 0}, {1, list, 0}, {1, b, 0}}, 5, 5},
		{"repeated crashes", []brokenRead{{1, b, 0}, {1, list, 100}, {1, b, 200}}, 5, 20},
		{"earlier crashes on another key", []brokenRead{{1, c, 0}, {2, c, 100}, {1, b, 200}}, 5, 5},
		{"two members", []brokenRead{{2, b, 0}, {1, b, 100}}, 10, 10},
		{"a crash while breaking a tie", []brokenRead{{1, b, 0}, {1, b, 100}, {1, b, 107}}, 20, 20},
		{"an old crash is forgotten", []brokenRead{{2, b, 0}, {1, b, 3601}}, 5, 5},
		{"the longest pause", many, 5, 600},
	} {
		t.Run(tt.name, func(t *testing.T) {
			var l suspectList
			for _, read := range tt.reads {
				l.add(read.member, read.keys, at(read.second))
			}
			for age := range tt.pause + 1 {
				want := [2]Risk{NoRisk, NoRisk}
				if age < tt.sharedPause {
					want = [2]Risk{RiskyKeys, RiskyKeys}
				} else if age < tt.pause {
					want[0] = RiskyRead
				}
				now := at(tt.reads[len(tt.reads)-1].second + age)
				if got := [2]Risk{l.risk(1, b, now), l.risk(3, b, now)}; got != want {
					t.Fatalf("after %d s, the risks for members 1 and 3 are %v, want %v", age, got, want)
				}
			}
		})
	}
}

func TestSuspectList_ShortensLongKeys(t *testing.T) {
	for _, filler := range []byte{0, 'k', 0xff} {
		var l suspectList
		long, now := Range{Key: bytes.Repeat([]byte{filler}, 1<<20)}, time.Now()
		l.add(1, long, now)
		if size := len(l[0].keys.Key) + len(l[0].keys.End); size > 2*maxSuspectKeyBytes {
			t.Errorf("a key of %q bytes takes %d bytes", filler, size)
		}
		if l.risk(1, long, now) != RiskyKeys || l.risk(1, Range{Key: []byte("other")}, now) != NoRisk {
			t.Errorf("got the range %q to %q, want it to cover only the long key", l[0].keys.Key, l[0].keys.End)
		}
	}
}

func TestSuspectList_DropsOldestWhenFull(t *testing.T) {
	var l suspectList
	key := func(i int) Range { return Range{Key: fmt.Append(nil, i)} }
	now := time.Now()
	for i := range maxSuspects + 1 {
		l.add(1, key(i), now)
	}
	for i, want := range map[int]Risk{0: NoRisk, 1: RiskyKeys, maxSuspects: RiskyKeys} {
		if got := l.risk(1, key(i), now); got != want {
			t.Errorf("the risk of key %d is %v, want %v", i, got, want)
		}
	}
}
