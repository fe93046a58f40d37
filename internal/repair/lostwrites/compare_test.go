package lostwrites

import (
	"runtime"
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"
	"pgregory.net/rapid"

	"github.com/etcd-parallax/parallax/internal/database"
)

// hasTwin is the definition of what [findTwinnedWrites] computes, without regard for speed.
func hasTwin(w *database.Record, replaced *database.DB, kept keptMembersHistory) bool {
	return !w.IsTombstone && slices.ContainsFunc(kept.writesTo(w.Key), func(twin *database.Record) bool {
		return twin.Position == w.Position && twin.Version == w.Version &&
			countByContentHash(replaced.Records.History(w.Key))[contentHash(twin)] == 0
	})
}

func TestFindTwinnedWrites_AgreesWithDefinition(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		m := drawModel(t, rapid.Bool().Draw(t, "hasUniqueValues"))
		replaced, kept := m.replaced.history(), keptMembersHistory{reference: m.kept.history()}
		if m.earlier != nil {
			kept.earlier = m.earlier.history()
		}

		twinned := findTwinnedWrites(replaced, kept)
		for _, w := range replaced.Records {
			assert.Equal(t, hasTwin(w, replaced, kept), twinned[w], "revision %d", w.Revision)
		}
	})
}

// Allocations stand in for time here, because they do not depend on the machine.
func TestMarkPossibleDamage_WorkGrowsLikeNumberOfVersions(t *testing.T) {
	allocatedBytes := func(numVersions int) uint64 {
		replaced, kept := &database.DB{}, keptMembersHistory{reference: &database.DB{}}
		for i := range numVersions {
			ours := database.Record{Key: "a", Position: database.Position{Revision: int64(i + 2)}}
			theirs := ours
			ours.ValueHash, theirs.ValueHash = uint64(2*i), uint64(2*i+1)
			replaced.Records = append(replaced.Records, &ours)
			kept.reference.Records = append(kept.reference.Records, &theirs)
		}
		losses := compareHistories(replaced, kept)
		assert.Len(t, losses, numVersions)

		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		markPossibleDamage(losses, replaced, kept)
		runtime.ReadMemStats(&after)
		return after.TotalAlloc - before.TotalAlloc
	}
	assert.Less(t, allocatedBytes(2000), 30*allocatedBytes(200))
}
