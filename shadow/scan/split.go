package scan

import (
	"bytes"
	"slices"

	"github.com/etcd-parallax/parallax/shadow/compare"
)

const (
	// maxModeledKeyLen is how many leading bytes of a key the splitter examines.
	maxModeledKeyLen = 4 << 10
	// splitKeyThreshold is how many keys a page's range may contain before the
	// splitter stores its first key as a split key.
	splitKeyThreshold = 2048
	// maxSplitKeys limits the number of split keys.
	maxSplitKeys = 1000
	// maxBoundaryKeyLen limits the length of the keys that outlast a pass.
	maxBoundaryKeyLen = 1 << 10

	// maxSparsePages is how many consecutive, nearly empty pages are tolerated
	// before the splitter stops trusting its estimates.
	maxSparsePages = 64

	// noByte is returned by nextByte if there is no further byte value.
	noByte = 256
)

// A splitter chooses the range end for each page.
//
// etcd walks its index to the end of the requested range regardless of the
// limit (see docs/design/detection.md), so the end should not be far
// beyond the last key returned. The number of keys before a given end is
// unknown, so the splitter extrapolates from the keys that it has seen:
//
//   - Each byte value at a position is assumed to cover as many keys as the
//     previous values did. If "/k/1" and "/k/2" are prefixes of 20 keys each, a
//     page of 60 keys that starts after "/k/17" ends at "/k/4".
//   - Only byte values that have been seen are counted, so "/k/19" is followed
//     by "/k/20".
//   - A new prefix is assumed to start as the previous one did. If "/k/10" was
//     the first key under "/k/1", a page that starts at "/k/2" ends shortly
//     after "/k/20".
//
// After an empty page, the splitter skips to the end of successively shorter
// prefixes. Such a jump can include a large, unknown group of keys. That costs
// one long index walk on each member. The first key of the
// group then becomes a split key, at which later pages end.
type splitter struct {
	// lastKey is the most recently observed key, and numKeys the number observed.
	lastKey []byte
	numKeys int64
	// alphabet is the set of byte values seen at any position.
	alphabet [256]bool
	// positions has an entry for each byte offset of the longest key seen.
	positions []positionStats

	// emptyPages is the number of consecutive empty pages.
	emptyPages int
	// endPosition is the byte offset that was incremented for the latest estimate.
	endPosition int
	// pageEnd is the end of the latest range.
	pageEnd []byte
	// remaining is the number of keys before pageEnd that the latest page did not
	// return because of its limit.
	remaining int64
	// splitKeys lists, in ascending order, keys that a page must not extend
	// beyond.
	splitKeys [][]byte

	// sparsePages counts the latest pages that together had fewer than
	// maxPageKeys keys, and sparseKeys is the number of keys that they had.
	sparsePages, sparseKeys int
}

// positionStats describes the keys seen so far at one byte offset. The current
// group of an offset consists of the keys that match splitter.lastKey up to and
// including it.
type positionStats struct {
	// alphabet is the set of byte values seen at this offset.
	alphabet [256]bool
	// alphabetComplete is true once a byte at an earlier offset has changed. This
	// offset has then been through a full cycle and is assumed to have shown all
	// its values.
	alphabetComplete bool
	// firstKey is the first key of the current group, and firstIndex is the number
	// of keys that were observed before it.
	firstKey   []byte
	firstIndex int64
	// prevKeysPerByte is the number of keys per byte value under the previous
	// prefix, or 0 if there is no estimate.
	prevKeysPerByte int64
}

// nextEnd returns the range end for a page that starts at from and has the
// given key limit. It returns nil for the end of the key space.
func (s *splitter) nextEnd(from []byte, limit int64) []byte {

	// Aim for 1.5 times the limit, so that the page is full even if the range has
	// a third fewer keys than estimated. Also aim for fewer keys than have been
	// seen in total. Early in a scan nothing suggests that there are more than
	// those, so a higher target would extend the page to the end of the key space.
	wantKeys := min(limit+limit/2, s.numKeys-s.numKeys/8)
	end := s.pageEnd
	switch {
	case s.remaining == 0 || s.remaining > wantKeys || !isBeforeEnd(from, end):
		end = s.estimateEnd(from, wantKeys)
	case s.remaining < limit && len(end) > 0 && end[0] < 0xff:
		// The keys left over from the latest page would not fill this one.
		end = s.estimateEnd(end, wantKeys-s.remaining)
	}
	if excess := s.sparsePages - maxSparsePages; excess > 0 && s.remaining == 0 {
		// Halve the common prefix of each further page, so that the number of
		// reads is logarithmic rather than linear in the length of the keys.
		wider := compare.PrefixEnd(from[:max(1, commonPrefixLen(from, end)>>excess)])
		if wider != nil && end != nil && isBeforeEnd(end, wider) {
			end = wider
		}
	}

	// Stop at the first split key after from.
	i, found := slices.BinarySearchFunc(s.splitKeys, from, bytes.Compare)
	if found {
		i++
	}
	if i < len(s.splitKeys) && isBeforeEnd(s.splitKeys[i], end) {
		return s.splitKeys[i]
	}
	return end
}

// estimateEnd returns an end such that [from, end) is expected to contain about
// wantKeys keys. While pages are empty, it alternates between skipping the rest
// of a prefix and extrapolating from the start of the next one.
func (s *splitter) estimateEnd(from []byte, wantKeys int64) []byte {
	if s.lastKey == nil {
		// No key has been seen. Advance the first byte, twice as far after each empty
		// page.
		return s.advance(from, 0, 1<<min(s.emptyPages, 8))
	}
	if s.emptyPages%2 == 1 {
		// The keys were not where they were expected. Skip the rest of a shorter
		// prefix, and shorten it faster as the run of empty pages grows.
		const pagesPerExtraByte = 32
		shorter := s.endPosition - 1 - s.emptyPages/pagesPerExtraByte
		s.endPosition = max(0, min(shorter, len(from)-1))
		return s.advance(from, s.endPosition, 1)
	}

	n := len(from)
	s.endPosition = min(n, len(s.positions)) - 1
	switch {
	case bytes.Equal(from, compare.NextKey(s.lastKey)):
		from = s.lastKey
	case n <= len(s.positions) && len(s.positions[n-1].firstKey) > n:
		// from is a new prefix. Assume that its first key has the same suffix as the
		// first key under the previous prefix.
		from = slices.Concat(from, s.positions[n-1].firstKey[n:])
	}
	// Find the earliest offset at which one step covers no more than wantKeys.
	pos := min(len(from), len(s.positions)-1)
	for pos > 0 && s.keysPerByte(pos-1) <= wantKeys {
		pos--
	}
	return s.advance(from, pos, max(1, wantKeys/s.keysPerByte(pos)))
}

// advance truncates from after offset pos and increments the byte there by the
// given number of likely values. If the values run out, it instead increments
// the nearest earlier byte that has a likely successor, like a carry in
// addition.
func (s *splitter) advance(from []byte, pos int, steps int64) []byte {
	b := 0
	if pos < len(from) {
		b = int(from[pos])
	}
	for ; steps > 0 && b < noByte; steps-- {
		b = s.nextByte(pos, b)
	}
	for b == noByte {
		pos--
		if pos < 0 {
			return fallbackRangeEnd(from)
		}
		b = s.nextByte(pos, int(from[pos]))
	}
	s.endPosition = min(s.endPosition, pos)
	return append(bytes.Clone(from[:pos]), byte(b))
}

// fallbackRangeEnd returns the end to use if no likely key follows key: "\xff",
// or the end of the key space if key already starts with that byte.
func fallbackRangeEnd(key []byte) []byte {
	if key[0] < 0xff {
		return []byte{0xff}
	}
	return nil
}

// nextByte returns the smallest value greater than b that is likely at offset
// pos, or noByte if there is none.
func (s *splitter) nextByte(pos, b int) int {
	b++
	for b < noByte && !s.isLikelyByte(pos, b) {
		b++
	}
	return b
}

// isLikelyByte reports whether keys are expected to have the byte value b at
// offset pos. It uses the offset's own alphabet if that is complete, except
// when skipping a prefix after an empty page. Otherwise any value seen at any
// offset is likely.
func (s *splitter) isLikelyByte(pos, b int) bool {
	switch {
	case s.lastKey == nil:
		return true
	case s.positions[pos].alphabetComplete && s.emptyPages%2 == 0:
		return s.positions[pos].alphabet[b]
	}
	return s.alphabet[b]
}

// keysPerByte estimates how many keys one byte value at offset pos covers. It
// returns the largest of three estimates, and at least 1: the average under the
// current prefix, the size of the current group, and the estimate for the
// previous prefix.
func (s *splitter) keysPerByte(pos int) int64 {
	valuesSoFar := int64(1)
	var groupSize int64
	if pos < len(s.lastKey) {
		groupSize = s.numKeys - s.positions[pos].firstIndex
		for b := range int(s.lastKey[pos]) {
			if s.isLikelyByte(pos, b) {
				valuesSoFar++
			}
		}
	}
	keysUnderPrefix := s.numKeys
	if pos > 0 {
		keysUnderPrefix -= s.positions[pos-1].firstIndex
	}
	return max(1, keysUnderPrefix/valuesSoFar, groupSize, s.positions[pos].prevKeysPerByte)
}

// observePage updates the statistics with the keys returned for a range that ends at
// end. remaining is the number of keys in the range that were not returned.
func (s *splitter) observePage(kvs []compare.KV, end []byte, remaining int64) {
	for _, kv := range kvs {
		key := kv.Key

		if len(key) > maxModeledKeyLen {
			// Copy the prefix, because a subslice would keep the whole key in memory.
			key = bytes.Clone(key[:maxModeledKeyLen])
		}
		s.observeKey(key)
	}

	s.pageEnd = end
	s.remaining = remaining

	s.emptyPages++
	s.sparsePages++
	s.sparseKeys += len(kvs)
	// Keys are expected at a split key, so reaching one also ends a run of empty
	// or sparse pages.
	_, endsAtSplitKey := slices.BinarySearchFunc(s.splitKeys, end, bytes.Compare)
	if endsAtSplitKey || remaining > 0 || s.sparseKeys >= maxPageKeys {
		s.sparsePages = 0
		s.sparseKeys = 0
	}
	if endsAtSplitKey || len(kvs) > 0 {
		s.emptyPages = 0
	}
	if len(kvs) > 0 && remaining+int64(len(kvs)) > splitKeyThreshold {
		s.addSplitKey(kvs[0].Key)
	}
}

// addSplitKey adds key to s.splitKeys, unless that would exceed a size limit.
func (s *splitter) addSplitKey(key []byte) {
	if len(s.splitKeys) >= maxSplitKeys || len(key) > maxBoundaryKeyLen {
		return
	}
	if i, found := slices.BinarySearchFunc(s.splitKeys, key, bytes.Compare); !found {
		s.splitKeys = slices.Insert(s.splitKeys, i, key)
	}
}

// observeKey updates the statistics with the next key. It retains key.
func (s *splitter) observeKey(key []byte) {
	shared := commonPrefixLen(s.lastKey, key)

	// Every offset after the first changed byte has completed a cycle. Save its
	// estimate for the next prefix, unless the estimate would be based on a single
	// key.
	for pos := shared + 1; pos < len(s.lastKey); pos++ {
		stats := &s.positions[pos]
		// keysPerByte reads these two fields, so they have to be set first.
		stats.prevKeysPerByte = 0
		stats.alphabetComplete = true
		if s.positions[pos-1].firstIndex < s.numKeys-1 {
			stats.prevKeysPerByte = s.keysPerByte(pos)
		}
	}

	if n := len(key) - len(s.positions); n > 0 {
		s.positions = append(s.positions, make([]positionStats, n)...)
	}
	// The key starts a new group at every offset from the first changed byte on.
	for pos := shared; pos < len(key); pos++ {
		stats := &s.positions[pos]
		stats.firstIndex = s.numKeys
		stats.firstKey = key
		stats.alphabet[key[pos]] = true
		s.alphabet[key[pos]] = true
	}
	s.lastKey = key
	s.numKeys++
}

// commonPrefixLen returns the number of leading bytes that a and b share.
func commonPrefixLen(a, b []byte) int {
	n := 0
	for n < len(a) && n < len(b) && a[n] == b[n] {
		n++
	}
	return n
}

// isBeforeEnd reports whether key sorts before end, where a nil end is the end
// of the key space.
func isBeforeEnd(key, end []byte) bool { return end == nil || bytes.Compare(key, end) < 0 }
