package checksum

import (
	"fmt"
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
