package lostwrites

import (
	"hash/maphash"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/etcd-parallax/parallax/internal/database"
)

// writesWithContents returns the writes to one key. Each word is a value, or "delete".
func writesWithContents(contents string) database.History {
	var writes database.History
	for content := range strings.FieldsSeq(contents) {
		writes = append(writes, &database.Record{
			Position: database.Position{IsTombstone: content == "delete"},
			Content:  database.Content{ValueHash: maphash.String(hashSeed, content)},
		})
	}
	return writes
}

func TestAlign_PairsAsManyWritesAsPossibleInOrder(t *testing.T) {
	for name, test := range map[string]struct {
		replaced, kept string
		want           []int // for each write in replaced, the index of its match in kept
	}{
		"the kept member lacks the key":          {"a b", "", []int{unmatched, unmatched}},
		"the kept member has a later write":      {"a b c", "a b c d", []int{0, 1, 2}},
		"a write in the middle differs":          {"a x b", "a y b", []int{0, unmatched, 2}},
		"an old value is written again":          {"a b a", "a b", []int{0, 1, unmatched}},
		"only one of two swapped values matches": {"b x", "a x b", []int{unmatched, 1}},
		"a value matches rather than a deletion": {"a delete", "delete a", []int{1, unmatched}},
		"an early kept write is skipped":         {"a b x", "x a b", []int{1, 2, unmatched}},
		"two matches are better than one":        {"x a b", "a b x", []int{unmatched, 0, 1}},
		"a kept deletion counts only once": {
			"a delete delete delete", "delete a", []int{1, unmatched, unmatched, unmatched},
		},
	} {
		assert.Equal(t, test.want, alignWrites(writesWithContents(test.replaced), writesWithContents(test.kept)), name)
	}
}

// The table for an optimal alignment of these writes would take 160 GB.
func TestAlign_HandlesLongHistoryOfRepeatedValues(t *testing.T) {
	const numToggles = 100_000
	toggles := slices.Repeat(writesWithContents("a b"), numToggles)
	ours := slices.Concat(toggles, writesWithContents("a"))
	theirs := slices.Concat(writesWithContents("b"), toggles)
	if got := slices.Index(alignWrites(ours, theirs), unmatched); got != len(toggles) {
		t.Errorf("the first unmatched write is number %d, want the last one", got)
	}
}
