package monitor

import (
	"fmt"
	"slices"
	"testing"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

func TestMergeGaps(t *testing.T) {
	type ids = []quorum.MemberID
	type gap struct {
		ahead, behind quorum.MemberID
		atLeast       int64
	}
	at := func(revision int64, members ...quorum.MemberID) divergence.Group {
		return divergence.Group{Members: members, State: divergence.State{Revision: revision, Index: 100}}
	}
	three, five := ids{1, 2, 3}, ids{1, 2, 3, 4, 5}
	for name, tt := range map[string]struct {
		voters ids
		gaps   []gap
		exact  []divergence.Group
		want   []string
	}{
		"no confirmed gap": {voters: three, exact: []divergence.Group{at(9, 1, 2), at(8, 3)}},
		"behind both others": {
			voters: three, gaps: []gap{{1, 3, 7}, {2, 3, 5}},
			want: []string{"[1 2] ahead, [3] behind, gap 5, divergent [3]"},
		},
		"ahead of both others": {
			voters: three, gaps: []gap{{3, 1, 7}, {3, 2, 5}},
			want: []string{"[3] ahead, [1 2] behind, gap 5, divergent [3]"},
		},
		"behind only one": {
			voters: three, gaps: []gap{{1, 3, 7}},
			want: []string{"[1] ahead, [3] behind, gap 7, divergent []"},
		},
		"between the others": {
			voters: three, gaps: []gap{{1, 2, 7}, {2, 3, 5}},
			want: []string{"[1] ahead, [2] behind, gap 7, divergent []"},
		},
		"all three differ": {
			voters: three, gaps: []gap{{1, 2, 1}, {2, 3, 5}, {1, 3, 7}},
			want: []string{"[1] ahead, [3] behind, gap 7, divergent []"},
		},
		"learner behind a majority": {
			voters: three, gaps: []gap{{1, 4, 1}, {2, 4, 1}}, exact: []divergence.Group{at(9, 1, 2, 3)},
			want: []string{"[1 2] ahead, [4] behind, gap 1, divergent [4]"},
		},
		"learner has no vote": {
			voters: three, gaps: []gap{{1, 3, 7}, {4, 3, 5}},
			want: []string{"[1] ahead, [3] behind, gap 7, divergent []"},
		},
		"behind two of five": {
			voters: five, gaps: []gap{{1, 5, 7}, {2, 5, 5}},
			want: []string{"[1] ahead, [5] behind, gap 7, divergent []"},
		},
		"behind three of five": {
			voters: five, gaps: []gap{{1, 5, 7}, {2, 5, 5}, {3, 5, 6}},
			want: []string{"[1 2 3] ahead, [5] behind, gap 5, divergent [5]"},
		},
		"behind three of five that differ": {
			voters: five, gaps: []gap{{1, 5, 7}, {2, 5, 5}, {3, 5, 6}, {3, 2, 1}},
			want: []string{"[1] ahead, [5] behind, gap 7, divergent []"},
		},
		"one of five on each side": {
			voters: five, gaps: []gap{{4, 1, 2}, {4, 2, 2}, {4, 3, 2}, {1, 5, 1}, {2, 5, 1}, {3, 5, 1}, {4, 5, 3}},
			want: []string{
				"[4] ahead, [1 2 3] behind, gap 2, divergent [4]",
				"[1 2 3] ahead, [5] behind, gap 1, divergent [5]",
			},
		},
		"exact majority replaces the bounds": {
			voters: three, gaps: []gap{{1, 3, 2}, {2, 3, 2}}, exact: []divergence.Group{at(9, 1, 2), at(5, 3)},
			want: []string{"[1 2] at 9, [3] at 5, gap 4, divergent [3]"},
		},
		"exact revisions divide the majority": {
			voters: three, gaps: []gap{{1, 3, 2}, {2, 3, 2}}, exact: []divergence.Group{at(9, 1), at(8, 2)},
			want: []string{"[1] at 9, [2] at 8, gap 1, divergent []"},
		},
		"bounds complete an exact pair": {
			voters: three, gaps: []gap{{1, 3, 2}, {2, 3, 3}}, exact: []divergence.Group{at(9, 1), at(5, 3)},
			want: []string{"[1 2] ahead, [3] behind, gap 3, divergent [3]"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			gaps := map[pair]divergence.Finding{}
			for _, g := range tt.gaps {
				gaps[pair{&ledger{}, &ledger{}}] = newGap(ids{g.ahead}, ids{g.behind}, g.atLeast)
			}
			var got []string
			for _, f := range mergeGaps(gaps, tt.exact, tt.voters) {
				got = append(got, describeGap(f.Judge(tt.voters)))
			}
			if !slices.Equal(got, tt.want) {
				t.Errorf("got %q, want %q", got, tt.want)
			}
		})
	}
}

func describeGap(f divergence.Finding) (text string) {
	for _, g := range f.Groups {
		switch g.State {
		case divergence.State{Side: divergence.Ahead}:
			text += fmt.Sprintf("%v ahead, ", g.Members)
		case divergence.State{Side: divergence.Behind}:
			text += fmt.Sprintf("%v behind, ", g.Members)
		default:
			text += fmt.Sprintf("%v at %d, ", g.Members, g.Revision)
		}
	}
	return text + fmt.Sprintf("gap %d, divergent %v", f.RevisionGap, f.Divergent)
}
