package report

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/dustin/go-humanize"

	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// prefixCounts counts differing keys by their unredacted prefix, as returned by prefixOf.
type prefixCounts map[string]prefixCount

type prefixCount struct {
	keys int64
	// example is any full key with the prefix. Redaction works on keys, so DescribeOtherKeys
	// derives the displayed prefix from this key.
	example []byte
}

// add counts key under its prefix. To bound memory, it ignores new prefixes once the map is full.
// DescribeOtherKeys reports the ignored keys as being "elsewhere".
func (c prefixCounts) add(key []byte) {
	const maxPrefixes = 1000
	prefix := prefixOf(string(key))
	if count, ok := c[prefix]; ok || len(c) < maxPrefixes {
		c[prefix] = prefixCount{keys: count.keys + 1, example: key}
	}
}

// prefixOf returns up to two leading directories of key, or "" if it has none within its first 100
// bytes. For Kubernetes, this is usually the resource type: "/registry/pods/default/web-0" yields
// "/registry/pods/".
func prefixOf(key string) string {
	const maxDirectories, maxLen = 2, 100

	// Start at index 1, because a leading slash doesn't end a directory.
	end := 0
	for i, n := 1, 0; i < min(len(key), maxLen) && n < maxDirectories; i++ {
		if key[i] == '/' {
			end = i + 1
			n++
		}
	}
	return key[:end]
}

// EarliestKey returns the finding for the missing, extra or changed key with the oldest write, or
// nil if there is no such key.
func (s *Findings) EarliestKey() *divergence.Finding {
	for _, f := range s.Listed() {
		if f.Kind.IsSingleKey() {
			return &f
		}
	}
	return nil
}

// DescribeOtherKeys summarizes the missing, extra and changed keys other than
// [Findings.EarliestKey], which reports show separately. It returns a phrase such as "9 keys: 7 in
// /registry/pods/, 2 elsewhere", or "" if there are no other keys.
func (s *Findings) DescribeOtherKeys(formatKey KeyFormatter) string {
	remaining := s.counts[divergence.MissingKey] + s.counts[divergence.ExtraKey] + s.counts[divergence.ChangedKey] - 1
	if remaining <= 0 {
		return ""
	}
	text := Plural(remaining, "key")
	if s.counts[divergence.MoreKeys] > 0 {
		text = "more than " + text
	}

	// Regroup by redacted prefix, because a prefix can be secret too. If /users/ is redacted, for
	// example, /users/alice/ and /users/bob/ merge into /users/. The -1 takes out the earliest key.
	byName := map[string]int64{prefixOf(formatKey(s.EarliestKey().Key, 0)): -1}
	for _, count := range s.prefixes {
		byName[prefixOf(formatKey(count.example, 0))] += count.keys
	}

	// Keep only meaningful prefixes, largest first. In an unprintable key that was encoded as
	// base64, a slash is part of the encoding and not a directory separator.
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
		parts = append(parts, humanize.Comma(byName[name])+" in "+name)
		remaining -= byName[name]
	}
	if remaining > 0 {
		parts = append(parts, humanize.Comma(remaining)+" elsewhere")
	}
	return text + ": " + strings.Join(parts, ", ")
}
