package database_test

import (
	"errors"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/database"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// countIn counts sorted keys as etcd does.
func countIn(t *testing.T, index []string) database.CountFunc {
	return func(from, to string) (int, error) {
		start, _ := slices.BinarySearch(index, from)
		end, _ := slices.BinarySearch(index, to)
		if to == "\x00" {
			end = len(index)
		}
		require.NotEmpty(t, from, "the range to %q has no start", to)
		require.NotEmpty(t, to, "the range from %q has no end", from)
		require.LessOrEqual(t, start, end, "the range from %q to %q is reversed", from, to)
		require.LessOrEqual(t, end-start, 2000, "the range from %q to %q has too many keys", from, to)
		return end - start, nil
	}
}

func TestCheckIndex_NamesEveryKey(t *testing.T) {
	for seed := range uint64(1000) {
		rng := rand.New(rand.NewPCG(seed, 0))
		randomKey := func(length int) string {
			key := make([]byte, length)
			for i := range key {
				key[i] = "\x00\x01a\xfe\xff"[rng.IntN(5)]
			}
			return string(key)
		}
		keys := map[string]bool{}
		for range rng.IntN(30) {
			keys[randomKey(1+rng.IntN(3))] = true
		}

		// Faults of both kinds could cancel each other out.
		kind, prefix := []divergence.Kind{divergence.MissingRecord, divergence.MissingIndexEntry}[seed%2],
			randomKey(rng.IntN(2))
		db, want := &database.DB{}, map[string]divergence.Kind{}
		var index []string
		for _, key := range slices.Sorted(maps.Keys(keys)) {
			isFaulty := rng.IntN(5) == 0
			db.Records = append(db.Records, &database.Record{
				Key: key, Position: database.Position{IsTombstone: isFaulty && kind == divergence.MissingRecord},
			})
			if !isFaulty || kind == divergence.MissingRecord {
				index = append(index, key)
			}
			if isFaulty && strings.HasPrefix(key, prefix) {
				want[key] = kind
			}
		}
		if got, err := db.CheckIndex([]byte(prefix), countIn(t, index)); err != nil || !maps.Equal(got, want) {
			t.Fatalf("seed %d: got %q and the error %v, want %q", seed, got, err, want)
		}
	}
}

func TestCheckIndex_BoundsItsRequests(t *testing.T) {
	db := testutil.Must(read(encodeKeys(5000, 0)))
	var index []string
	for _, r := range db.Records {
		index = append(index, r.Key)
	}
	index = append(index, "a", strings.Repeat("long", 1000))
	got, err := db.CheckIndex(nil, countIn(t, index))
	assert.Len(t, got, 1, "want only the short key")
	assert.Equal(t, divergence.MissingRecord, got["a"])
	assert.ErrorIs(t, err, database.ErrIndexFaults)
}

func TestCheckIndex_FailedRequestIsNoEvidence(t *testing.T) {
	db, count := &database.DB{Records: database.Records{{Key: "a"}, {Key: "c"}}}, countIn(t, []string{"a", "b", "c"})
	for failing := 1; failing <= 20; failing++ {
		var numRequests int
		got, err := db.CheckIndex(nil, func(from, to string) (int, error) {
			if numRequests++; numRequests == failing {
				return 0, errors.New("compacted")
			}
			return count(from, to)
		})
		delete(got, "b")
		if len(got) > 0 || (err != nil) != (numRequests >= failing) {
			t.Errorf("request %d of %d failed: got %q and the error %v", failing, numRequests, got, err)
		}
	}
}
