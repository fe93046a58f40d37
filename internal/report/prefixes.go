package report

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/shadow/verify"
)

// prefixCounts counts keys by the result of prefixOf.
type prefixCounts map[string]prefixCount

type prefixCount struct {
	keys    int64
	example []byte
}

func (c prefixCounts) add(key []byte) {
	const maxPrefixes = 1000
	prefix := prefixOf(string(key))
	if count, ok := c[prefix]; ok || len(c) < maxPrefixes {
		c[prefix] = prefixCount{keys: count.keys + 1, example: key}
	}
}

// prefixOf returns up to two directories of a key, as in "/registry/pods/", or "".
func prefixOf(key string) string {
	const maxDirectories, maxLen = 2, 100
	end := 0
	for i, n := 1, 0; i < min(len(key), maxLen) && n < maxDirectories; i++ {
		if key[i] == '/' {
			end = i + 1
			n++
		}
	}
	return key[:end]
}

// EarliestKey returns the finding on a single key whose write came first, or nil.
func (s *Findings) EarliestKey() *verify.Finding {
	for _, f := range s.Listed() {
		if f.Kind.IsSingleKey() {
			return &f
		}
	}
	return nil
}

// DescribeOtherKeys sums up the keys that differ apart from the earliest, as in "9 keys:
// 7 in /registry/pods/, 2 elsewhere". It returns "" if there are none.
func (s *Findings) DescribeOtherKeys(formatKey KeyFormatter) string {
	remaining := s.counts[verify.MissingKey] + s.counts[verify.ExtraKey] + s.counts[verify.ChangedKey] - 1
	if remaining <= 0 {
		return ""
	}
	text := Plural(remaining, "key")
	if s.counts[verify.MoreKeys] > 0 {
		text = "more than " + text
	}

	// Names come from redacted keys, because a prefix can be secret too.
	byName := map[string]int64{prefixOf(formatKey(s.EarliestKey().Key, 0)): -1}
	for _, count := range s.prefixes {
		byName[prefixOf(formatKey(count.example, 0))] += count.keys
	}
	maps.DeleteFunc(byName, func(name string, n int64) bool {
		return n <= 0 || name == "" || strings.HasPrefix(name, "base64:")
	})
	names := slices.SortedFunc(maps.Keys(byName), func(a, b string) int {
		return cmp.Or(cmp.Compare(byName[b], byName[a]), cmp.Compare(a, b))
	})
	if len(names) == 0 {
		return text
	}
	if byName[names[0]] == remaining {
		return text + " in " + names[0]
	}

	const maxNamed = 3
	var parts []string
	for _, name := range names[:min(len(names), maxNamed)] {
		parts = append(parts, FormatCount(byName[name])+" in "+name)
		remaining -= byName[name]
	}
	if remaining > 0 {
		parts = append(parts, FormatCount(remaining)+" elsewhere")
	}
	return text + ": " + strings.Join(parts, ", ")
}
