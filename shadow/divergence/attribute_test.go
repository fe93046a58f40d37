package divergence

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
		wantMinority ids
	}{
		{"two of three agree", 3, []ids{{1, 2}, {3}}, ids{3}},
		{"two differ and the third did not respond", 3, []ids{{1}, {2}}, nil},
		{"majority of the responders only", 5, []ids{{1, 2}, {3}}, nil},
		{"all differ", 3, []ids{{1}, {2}, {3}}, nil},
		{"even split", 4, []ids{{1, 2}, {3, 4}}, nil},
		{"two of two differ", 2, []ids{{1}, {2}}, nil},
		{"two minority groups", 5, []ids{{5}, {1, 2, 3}, {4}}, ids{4, 5}},
		{"one group", 3, []ids{{1, 2}}, nil},
		{"no groups", 3, nil, nil},
		{"learner has no vote", 3, []ids{{1, learner}, {2}}, nil},
		{"learner can be in the minority", 3, []ids{{1, 2}, {3, learner}}, ids{3, learner}},
		{"no list of voters", 0, []ids{{1, 2}, {3}}, nil},
	} {
		t.Run(tt.name, func(t *testing.T) {
			var f Finding
			for _, members := range tt.groups {
				f.Groups = append(f.Groups, Group{Members: members})
			}
			got := Attribute(f, ids{1, 2, 3, 4, 5}[:tt.numVoters])
			if !slices.Equal(got, tt.wantMinority) {
				t.Errorf("Attribute() = %v, want %v", got, tt.wantMinority)
			}
		})
	}
}
