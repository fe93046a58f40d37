//go:build !race

// These tests use up to a million keys, which takes minutes with the race
// detector. "make test-long" runs them, and "make test-race" does not.

package scan

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"slices"
	"sort"
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/shadow/compare"
)

var kubernetesResources = []string{
	"events", "pods", "configmaps", "endpointslices", "secrets", "services/specs", "replicasets",
	"leases/kube-node-lease", "minions",
}

// A keyGenerator returns key number i of a key space. random holds 32
// pseudorandom bytes that are derived from i.
type keyGenerator func(i int, random []byte) string

// keyGenerators models key spaces that occur in practice.
var keyGenerators = map[string]keyGenerator{
	"padded decimal":   func(i int, _ []byte) string { return fmt.Sprintf("/keys/%08d", i) },
	"unpadded decimal": func(i int, _ []byte) string { return fmt.Sprintf("/keys/%d", i) },
	"hex":              func(_ int, random []byte) string { return fmt.Sprintf("/keys/%x", random[:16]) },
	"raw bytes":        func(_ int, random []byte) string { return string(random[:9]) },
	"high bytes":       func(_ int, random []byte) string { return "\xff\xff" + string(random[:6]) },
	"directories":      func(i int, _ []byte) string { return fmt.Sprintf("/dir-%04d/key-%03d", i/700, i%700) },
	"long prefix":      func(i int, _ []byte) string { return fmt.Sprintf("/%0300d/%06d", 0, i) },
	"pod names": func(i int, random []byte) string {
		app := []string{"web", "worker", "db", "cache-node"}[i%4]
		return fmt.Sprintf("/registry/pods/ns-%02d/%s-%x-%x", i%37, app, random[:5], random[5:8])
	},
	"uniform Kubernetes resources": func(i int, random []byte) string {
		return fmt.Sprintf("/registry/%s/ns-%d/obj-%x", kubernetesResources[i%6], i%11, random[:5])
	},
	"skewed Kubernetes resources": func(_ int, random []byte) string {
		// Half of all keys belong to the first resource, a quarter to the second,
		// and so on.
		n := 0
		for n < len(kubernetesResources)-1 && random[n]%2 == 0 {
			n++
		}
		return fmt.Sprintf("/registry/%s/team-%c%d/app-%x",
			kubernetesResources[n], 'a'+random[22]%26, random[23]%4, random[24:28])
	},
}

// generateSortedKeys generates n keys, and returns them sorted and
// deduplicated.
func generateSortedKeys(generate keyGenerator, n int) [][]byte {
	keys := make([][]byte, n)
	for i := range n {
		random := sha256.Sum256(fmt.Append(nil, i))
		keys[i] = []byte(generate(i, random[:]))
	}
	slices.SortFunc(keys, bytes.Compare)
	return slices.CompactFunc(keys, bytes.Equal)
}

// simulateScan pages through keys, using s to choose the end of each range. It
// returns the number of index entries that etcd would visit for each request,
// and the total number of keys returned.
func (s *splitter) simulateScan(keys [][]byte, limit int) (walkLengths []int, numReturned int) {
	search := func(key []byte) int {
		return sort.Search(len(keys), func(i int) bool { return bytes.Compare(keys[i], key) >= 0 })
	}
	for from := []byte{0}; from != nil; {
		end := s.nextEnd(from, int64(limit))
		first := search(from)
		last := len(keys)
		if end != nil {
			last = search(end)
		}
		numInRange := last - first
		numInPage := min(numInRange, limit)
		var page []compare.KV
		for _, key := range keys[first : first+numInPage] {
			page = append(page, compare.KV{Key: key})
		}
		s.observePage(page, end, int64(numInRange-numInPage))
		walkLengths = append(walkLengths, numInRange)
		numReturned += numInPage

		from = end
		if numInPage < numInRange {
			from = compare.NextKey(keys[first+numInPage-1])
		}
	}
	return walkLengths, numReturned
}

// A request should make etcd visit few more index entries than it returns. The
// first scan may have some long walks where it enters an unknown part of the
// key space, but the second should have almost none.
func TestSplitter_LimitsIndexEntriesVisited(t *testing.T) {
	testutil.SkipIfShort(t)
	for name, generate := range keyGenerators {
		t.Run(name, func(t *testing.T) {
			numKeys := 100_000
			switch name {
			case "skewed Kubernetes resources", "unpadded decimal": // These are the hardest to predict.
				numKeys = 1_000_000
			}
			keys := generateSortedKeys(generate, numKeys)
			maxReads := 1000 + numKeys/100
			s := &splitter{}
			for round, limits := range []struct {
				maxVisitsPerKey float64
				maxWalkLength   int
			}{{8, numKeys}, {2, 40_000}} {
				walkLengths, numReturned := s.simulateScan(keys, 512)
				numVisited := 0
				for _, n := range walkLengths {
					numVisited += n
				}
				visitsPerKey := float64(numVisited) / float64(numReturned)
				longestWalk := slices.Max(walkLengths)
				t.Logf("round %d: %d reads, %.2f entries visited per key, longest walk %d",
					round, len(walkLengths), visitsPerKey, longestWalk)

				if numReturned != len(keys) {
					t.Errorf("round %d: read %d keys, want %d", round, numReturned, len(keys))
				}
				if visitsPerKey > limits.maxVisitsPerKey || longestWalk > limits.maxWalkLength ||
					len(walkLengths) > maxReads {
					t.Errorf("round %d: want at most %d reads and the limits %+v", round, maxReads, limits)
				}
			}
		})
	}
}

// Keys that share long prefixes of varying length defeat the splitter's
// estimates. The number of reads must not grow with the length of the keys.
func TestSplitter_LimitsReadsForLongSharedPrefixes(t *testing.T) {
	const numKeys, limit, maxReads = 300, 64, 500
	for name, generate := range map[string]keyGenerator{
		"nested prefixes": func(i int, _ []byte) string { return strings.Repeat("a", 13*i+1) + "z" },
		"one prefix": func(i int, _ []byte) string {
			return fmt.Sprintf("/%s/%d", strings.Repeat("0123456789abcdef", 240), i)
		},
	} {
		walkLengths, got := new(splitter).simulateScan(generateSortedKeys(generate, numKeys), limit)
		if got != numKeys || len(walkLengths) > maxReads {
			t.Errorf("%s: %d keys in %d reads, want %d keys in at most %d",
				name, got, len(walkLengths), numKeys, maxReads)
		}
	}
}
