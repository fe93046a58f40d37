package feed

import (
	"slices"
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

func TestSplitByRevision_RequiresConsecutiveRevisions(t *testing.T) {
	for _, tt := range []struct {
		revisions []int64
		wantSizes []int // nil if the events are rejected
	}{
		{nil, []int{}},
		{[]int64{5, 5, 6, 7, 7, 7}, []int{2, 1, 3}},
		{[]int64{4}, nil},
		{[]int64{6}, nil},
		{[]int64{5, 7}, nil},
		{[]int64{5, 6, 5}, nil},
	} {
		var events []*mvccpb.Event
		for _, revision := range tt.revisions {
			events = append(events, &mvccpb.Event{Kv: &mvccpb.KeyValue{ModRevision: revision}})
		}
		groups, ok := splitByRevision(events, 4)
		hasSize := func(group Change, size int) bool { return len(group) == size }
		if ok != (tt.wantSizes != nil) || !slices.EqualFunc(groups, tt.wantSizes, hasSize) {
			t.Errorf("%v after 4: accepted: %v, as %v, want the sizes %v", tt.revisions, ok, groups, tt.wantSizes)
		}
	}
}
