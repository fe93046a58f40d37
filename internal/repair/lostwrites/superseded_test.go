package lostwrites

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"
)

func TestRun_CountsOldValueOnlyIfItMayBeLost(t *testing.T) {
	t.Parallel()
	const overwritten = "a overwritten_value?"
	for name, test := range map[string]struct {
		script, want   string
		wantSuperseded int64
	}{
		"overwritten before the skip":      {"a=1 a=2 b=1 b=2 K:x=1 K:compact", "", 2},
		"overwritten after the skip":       {"a=1 K:x=1 a=2 K:compact", "", 1},
		"created after the skip":           {"K:x=1 a=1 a=2 K:compact", "", 1},
		"created again before the skip":    {"a=1 a= a=2 K:x=1 K:compact", "", 2},
		"repeated value before the skip":   {"a=on a=off a=on K:x=1 K:compact", "", 1},
		"second compaction after the stop": {"a=1 a=2 K:x=1 K:compact snapshot K:a=3 K:compact", "", 1},
		"next to a lost key":               {"a=1 a=2 K:x=1 R:b=1 K:y=1 K:compact", "b extra_key?", 1},
		"before a lost value":              {"a=1 a=2 K:x=1 K:compact b=1 R:a=3", "a different_value", 1},

		"current value":               {"K:a=1 R:a=2 b=1 K:a=3 K:compact", "a different_value?", 0},
		"overwritten differently":     {"a=1 K:x=1 R:a=2 K:a=3 K:compact", "a different_value?", 0},
		"lost, and the versions tell": {"K:x=1 R:a=1 a=2 K:compact", overwritten, 0},
		"lost before any skip":        {"a=0 R:a=1 a= a=2 K:compact", "a deletion?", 0},
		"lost, then created again":    {"a=0 K:x=1 R:a=1 a= a=2 K:compact", "a deletion?", 0},
		"lost deletion":               {"a=1 K:x=1 R:a= a=2 K:compact", "a deletion?", 0},
		"retry of a skipped update":   {"a=1 K:a=2 b=1 R:a=3 a=4 K:x=1 K:compact", overwritten, 1},
		"retry of a skipped creation": {"K:a=1 b=1 R:a=2 a=3 b= K:x=1 K:compact", overwritten, 0},
		"skipped write is retained":   {"K:b=1 K:a=1 R:a=2 K:compact a=3", overwritten, 0},
		"skipped write in a snapshot": {"K:b=1 K:a=1 R:a=2 snapshot a=3 K:compact", overwritten, 0},
		"no compaction":               {"K:b=1 K:a=1 R:a=2 a=3", "a overwritten_value", 0},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				f := newFixture(t, test.script)
				var args []string
				if f.model.earlier != nil {
					args = append(args,
						"--snapshot="+f.writeDatabase(filepath.Join(f.root, "earlier.db"), f.model.earlier))
				}
				r := f.expectReport(min(len(test.want), 1), args...)
				assert.Equal(t, test.want, listedKeys(r))
				assert.Equal(t, test.wantSuperseded, r.LostWrites.NumSupersededWrites)
			})
		})
	}
}

func TestRun_SavesSupersededValues(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, "a=1 a=2 b=1 b=2 K:x=1 K:compact")
		path := filepath.Join(f.root, "lost.jsonl")
		f.expectGolden("superseded", 0, "--save-values="+path)

		saved, err := os.ReadFile(path)
		require.NoError(t, err)
		assert.Contains(t, string(saved), `"key":"YQ==","create_revision":2,"mod_revision":2,"version":1,`+
			`"value":"MQ==","confirmed":false,"superseded":true`)
	})
}

// A lost write can pass for superseded only if a skipped write makes up for it, and a common write overwrites it.
func TestCompare_SupersedesLostWriteOnlyIfSkippedWriteHidesIt(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		m := drawModel(t, true)
		for _, l := range m.compare() {
			i := slices.IndexFunc(m.replaced.records, func(r modelRecord) bool { return *r.stored() == *l.record })
			if !l.isSuperseded || m.replaced.records[i].isCommon || l.record.IsTombstone {
				continue
			}
			j := slices.IndexFunc(m.replaced.records[i:], func(r modelRecord) bool {
				return r.isCommon && string(r.Key) == l.record.Key
			})
			require.Positive(t, j, "no common write has overwritten revision %d", l.record.Revision)
			require.True(t, slices.ContainsFunc(m.kept.records, func(r modelRecord) bool { return !r.isCommon }),
				"no write was skipped, but revision %d is superseded", l.record.Revision)
		}
	})
}
