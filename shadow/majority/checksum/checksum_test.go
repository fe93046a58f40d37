package checksum

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"runtime"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

const right, wrong = 1, 2 // digests

func sum(key string, modRevision int64, digest uint64) Sum {
	return Of([]byte(key), modRevision, digest)
}

func (t *Table) scanOne(s Sum, agreement Agreement, revision int64) {
	t.AddPage(Page{RequestedAt: time.Now(), Revision: revision, Records: map[Sum]Agreement{s: agreement}})
}

// has reports whether s is the checksum of its key.
func (t *Table) has(s Sum) bool { return t.Check(s, s.modRevision) == Matches }

func TestCheck(t *testing.T) {
	var table Table
	table.Put(sum("k", 5, right))
	for name, tt := range map[string]struct {
		record Sum
		readAt int64
		want   Result
	}{
		"the same record":              {sum("k", 5, right), 9, Matches},
		"another digest":               {sum("k", 5, wrong), 9, Fails},
		"a lost update":                {sum("k", 3, right), 5, Fails},
		"an older revision":            {sum("k", 3, wrong), 4, Unknown},
		"an update that was missed":    {sum("k", 7, wrong), 9, Unknown},
		"a mod revision in the future": {sum("k", 69, wrong), 9, Fails},
		"another key":                  {sum("l", 5, wrong), 9, Unknown},
	} {
		assert.Equal(t, tt.want, table.Check(tt.record, tt.readAt), name)
	}
}

func TestTable_WatchesNeverGoBackward(t *testing.T) {
	var table Table
	table.Put(sum("k", 7, right))
	table.Put(sum("k", 5, wrong))
	table.Delete([]byte("k"), 6)
	require.True(t, table.has(sum("k", 7, right)))

	table.Delete([]byte("k"), 8)
	table.Put(sum("k", 7, right))
	require.Equal(t, Unknown, table.Check(sum("k", 7, wrong), 9))

	table.Put(sum("k", 9, right))
	assert.True(t, table.has(sum("k", 9, right)), "a recreated key")
}

// A third watch that lags can complete a majority for the second time, once another watch has ended.
func TestPut_RevivesNoKeyWhoseTombstoneIsGone(t *testing.T) {
	var table Table
	table.Delete([]byte("k"), 7)
	table.scanOne(sum("other", 2, right), Unanimous, 8)
	table.EndScan(time.Now(), true)
	table.Put(sum("k", 6, right))
	assert.False(t, table.has(sum("k", 6, right)))
}

func TestAddPage_NeverReplacesNewerRecord(t *testing.T) {
	var table Table
	table.Put(sum("k", 7, right))
	table.scanOne(sum("k", 5, right), Unanimous, 6)
	assert.True(t, table.has(sum("k", 7, right)))
}

func TestAddPage_RevivesNoDeletedKey(t *testing.T) {
	for _, numOthers := range []int{0, 2 * numShards * maxTombstones} {
		var table Table
		table.Delete([]byte("k"), 7)
		for i := range numOthers {
			table.Delete(fmt.Append(nil, i), 8)
		}
		table.scanOne(sum("k", 5, right), Unanimous, 6)
		assert.False(t, table.has(sum("k", 5, right)), "after %d more deletions", numOthers)

		table.scanOne(sum("k", 9, right), Majority, 9)
		assert.True(t, table.has(sum("k", 9, right)))
	}
}

func TestAddPage_NeedsMajority(t *testing.T) {
	var table Table
	table.scanOne(sum("k", 5, wrong), Minority, 6)
	assert.False(t, table.has(sum("k", 5, wrong)))
}

func TestAddPage_ReplacesChecksumOnlyIfAllVotersContradictIt(t *testing.T) {
	for _, other := range []Sum{sum("k", 5, wrong), sum("k", 3, wrong)} {
		var table Table
		table.Put(sum("k", 5, right))
		table.scanOne(other, Majority, 6)
		require.True(t, table.has(sum("k", 5, right)))
		table.scanOne(other, Unanimous, 6)
		assert.True(t, table.has(other))
	}
}

func TestEndScan_DropsOnlyOlderEntriesThatCompleteScanDidNotSee(t *testing.T) {
	var table Table
	seen, disputed, unseen, newer := sum("a", 2, right), sum("b", 3, right), sum("c", 4, right), sum("d", 7, right)
	for _, s := range []Sum{seen, disputed, unseen, newer} {
		table.Put(s)
	}
	table.EndScan(time.Now(), false)
	table.EndScan(time.Now(), false)
	require.True(t, table.has(unseen))
	require.Zero(t, table.ScannedAt())

	table.scanOne(seen, Unanimous, 6)
	table.scanOne(sum("b", 3, wrong), Minority, 8)
	table.EndScan(time.Now(), true)
	assert.Equal(t, []bool{true, true, false, true},
		[]bool{table.has(seen), table.has(disputed), table.has(unseen), table.has(newer)})
	assert.EqualValues(t, 6, table.ScannedAt())
}

func TestClear_IgnoresScanOfLostHistory(t *testing.T) {
	var table Table
	before := time.Now()
	table.Put(sum("k", 5, right))
	table.Clear(before.Add(time.Second))
	table.AddPage(Page{RequestedAt: before, Revision: 6, Records: map[Sum]Agreement{sum("k", 5, right): Unanimous}})
	table.EndScan(before, true)
	assert.False(t, table.has(sum("k", 5, right)))
	assert.Zero(t, table.ScannedAt())
}

func heapBytes() int64 {
	var stats runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}

func TestTable_TakesAtMost30BytesPerKey(t *testing.T) {
	const numKeys = 100_000
	before, table := heapBytes(), new(Table)
	for i := range numKeys {
		table.Put(Of(fmt.Append(nil, i), 5, right))
	}
	assert.LessOrEqual(t, heapBytes()-before, int64(30*numKeys))
	runtime.KeepAlive(table)
}

func TestTable_UpdatesButAddsNoKeysWhileFull(t *testing.T) {
	var table Table
	table.numKeys.Store(MaxKeys - 1)
	table.Put(sum("a", 2, right))
	table.Put(sum("b", 3, right))
	table.Put(sum("a", 4, right))
	require.True(t, table.IsFull())
	require.False(t, table.has(sum("b", 3, right)))
	require.True(t, table.has(sum("a", 4, right)))

	table.Delete([]byte("a"), 5)
	assert.False(t, table.IsFull())
}

func BenchmarkTable(b *testing.B) {
	for _, numKeys := range []int{100_000, 1_000_000} {
		table, sums := new(Table), make([]Sum, numKeys)
		for i := range sums {
			sums[i] = Of(fmt.Append(nil, i), 5, right)
			table.Put(sums[i])
		}
		b.Run(fmt.Sprint("check among ", numKeys), func(b *testing.B) {
			for i := 0; b.Loop(); i++ {
				table.Check(sums[i%numKeys], 5)
			}
		})
	}
}

func TestConfirms_NeedsEveryChangeSinceRecordWasRead(t *testing.T) {
	var table Table
	table.Put(sum("written", 5, right))
	table.scanOne(sum("scanned", 5, right), Majority, 20)
	table.Put(sum("rescanned", 5, right))
	table.scanOne(sum("rescanned", 5, right), Majority, 20)
	table.Put(sum("outvoted", 5, right))
	table.scanOne(sum("outvoted", 5, right), Minority, 20)

	for _, tt := range []struct {
		record                  Sum
		revision, followedSince int64
		want                    bool
	}{
		{sum("written", 5, right), 30, 4, true},
		{sum("written", 5, right), 30, 5, true},
		{sum("written", 5, right), 30, 6, false},
		{sum("written", 5, right), 4, 3, false},
		{sum("written", 5, wrong), 30, 4, false},
		{sum("written", 6, right), 30, 4, false},
		{sum("scanned", 5, right), 30, 20, true},
		{sum("scanned", 5, right), 10, 20, true},
		{sum("scanned", 5, right), 30, 21, false},
		{sum("rescanned", 5, right), 30, 20, true},
		{sum("outvoted", 5, right), 30, 20, false},
		{sum("unknown", 5, right), 30, 0, false},
	} {
		assert.Equal(t, tt.want, table.Confirms(tt.record, tt.revision, tt.followedSince), "%+v", tt)
	}
}

func TestConfirms_NoPageFromBeforeForgottenChange(t *testing.T) {
	t.Run("forgotten", func(t *testing.T) {
		var table Table
		table.Put(sum("k", 7, right))
		table.Forget([]byte("k"))
		table.scanOne(sum("k", 5, right), Unanimous, 6)
		assert.False(t, table.Confirms(sum("k", 5, right), 8, 1))
	})
	t.Run("no room", func(t *testing.T) {
		var table Table
		table.Delete([]byte("k"), 3)
		table.numKeys.Store(MaxKeys)
		table.Put(sum("k", 5, right))
		table.Put(sum("k", 7, right))
		table.numKeys.Store(0)
		table.scanOne(sum("k", 5, right), Unanimous, 6)
		assert.False(t, table.Confirms(sum("k", 5, right), 8, 1))
	})
}

// The pages of the scan arrive late or early, and the watches have gaps.
func TestConfirms_PropertyOnlyTrueRecords(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	var numConfirmed int
	for range 300 {
		// stores[r] holds the records at the revision r.
		stores, changed := []map[string]Sum{{}}, []string{""}
		for revision := int64(1); revision <= 30; revision++ {
			key, next := fmt.Sprint(rng.IntN(4)), maps.Clone(stores[revision-1])
			if next[key] = sum(key, revision, right); rng.IntN(4) == 0 {
				delete(next, key)
			}
			stores, changed = append(stores, next), append(changed, key)
		}

		var table Table
		var followedSince int64
		for reached := int64(1); reached <= 30; reached++ {
			switch s, exists := stores[reached][changed[reached]]; {
			case rng.IntN(8) == 0:
				followedSince = reached
			case exists:
				table.Put(s)
			default:
				table.Delete([]byte(changed[reached]), reached)
			}
			if readAt := min(30, max(1, reached+rng.Int64N(11)-5)); rng.IntN(3) == 0 {
				for _, s := range stores[readAt] {
					table.scanOne(s, Unanimous, readAt)
				}
			}

			revision := 1 + rng.Int64N(reached)
			for _, store := range stores {
				for key, s := range store {
					if table.Confirms(s, revision, followedSince) {
						numConfirmed++
						require.Equal(t, stores[revision][key], s)
					}
				}
			}
		}
	}
	assert.Greater(t, numConfirmed, 1000)
}
