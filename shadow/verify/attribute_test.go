package verify

import (
	"slices"
	"testing"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

type ids = []quorum.MemberID

func TestAttribute(t *testing.T) {
	const learner = 9
	for _, tt := range []struct {
		name         string
		numVoters    int
		groups       []ids
		wantMajority ids
		wantMinority ids
	}{
		{"two of three agree", 3, []ids{{1, 2}, {3}}, ids{1, 2}, ids{3}},
		{"two differ and the third did not respond", 3, []ids{{1}, {2}}, nil, nil},
		{"majority of the responders only", 5, []ids{{1, 2}, {3}}, nil, nil},
		{"all differ", 3, []ids{{1}, {2}, {3}}, nil, nil},
		{"even split", 4, []ids{{1, 2}, {3, 4}}, nil, nil},
		{"two of two differ", 2, []ids{{1}, {2}}, nil, nil},
		{"two minority groups", 5, []ids{{5}, {1, 2, 3}, {4}}, ids{1, 2, 3}, ids{4, 5}},
		{"one group", 3, []ids{{1, 2}}, ids{1, 2}, nil},
		{"no groups", 3, nil, nil, nil},
		{"learner has no vote", 3, []ids{{1, learner}, {2}}, nil, nil},
		{"learner can be in the minority", 3, []ids{{1, 2}, {3, learner}}, ids{1, 2}, ids{3, learner}},
		{"no list of voters", 0, []ids{{1, 2}, {3}}, nil, nil},
	} {
		t.Run(tt.name, func(t *testing.T) {
			got := Attribute(Partition(tt.groups...), ids{1, 2, 3, 4, 5}[:tt.numVoters])

			if !slices.Equal(got.Majority(), tt.wantMajority) {
				t.Errorf("Majority() = %v, want %v", got.Majority(), tt.wantMajority)
			}
			if !slices.Equal(got.Minority(), tt.wantMinority) {
				t.Errorf("Minority() = %v, want %v", got.Minority(), tt.wantMinority)
			}
		})
	}
}

func TestAttribution_ZeroValueNamesNoMember(t *testing.T) {
	var a Attribution
	if a.Majority() != nil || a.Minority() != nil {
		t.Error("the zero Attribution has a majority or a minority")
	}
}
