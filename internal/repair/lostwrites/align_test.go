package lostwrites

import (
	"slices"
	"testing"

	"github.com/etcd-parallax/parallax/internal/database"
)

func writesWithContents(contents string) database.History {
	var writes database.History
	for _, content := range contents {
		writes = append(writes, &database.Record{
			Position: database.Position{IsTombstone: content == 0},
			Content:  database.Content{ValueHash: uint64(content)},
		})
	}
	return writes
}

func TestAlign_PairsAsManyWritesAsPossibleInOrder(t *testing.T) {
	for _, test := range []struct {
		ours, theirs string
		want         []int
	}{
		{"ab", "", []int{-1, -1}},
		{"abc", "abcd", []int{0, 1, 2}},
		{"axb", "ayb", []int{0, -1, 2}},
		{"aba", "ab", []int{0, 1, -1}},
		{"bx", "axb", []int{-1, 1}},
		{"a\x00", "\x00a", []int{1, -1}},
		{"xab", "abx", []int{-1, 0, 1}},
	} {
		got := alignWrites(writesWithContents(test.ours), writesWithContents(test.theirs))
		if !slices.Equal(got, test.want) {
			t.Errorf("align(%q, %q) = %v, want %v", test.ours, test.theirs, got, test.want)
		}
	}
}

// The table for an optimal alignment of these writes would take 160 GB.
func TestAlign_HandlesLongHistoryOfRepeatedValues(t *testing.T) {
	const numToggles = 100_000
	toggles := slices.Repeat(writesWithContents("ab"), numToggles)
	ours := slices.Concat(toggles, writesWithContents("x"))
	theirs := slices.Concat(writesWithContents("b"), toggles)
	if got := slices.Index(alignWrites(ours, theirs), unmatched); got != len(toggles) {
		t.Errorf("the first unmatched write is number %d, want the last one", got)
	}
}
