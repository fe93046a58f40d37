package compare

import (
	"bytes"
)

// A Range is a range of keys at a revision. It follows etcd's conventions: the
// range is [Key, End), an empty End selects Key alone, and an End of "\x00"
// extends the range to the end of the key space.
type Range struct {
	Key, End []byte
	Revision int64
}

// Overlaps reports whether the two ranges have a key in common. It ignores
// their revisions.
func (r Range) Overlaps(other Range) bool {
	return other.endsAfter(r.Key) && r.endsAfter(other.Key)
}

// ContainsKey reports whether key lies in the range.
func (r Range) ContainsKey(key []byte) bool { return r.Overlaps(Range{Key: key}) }

// endsAfter reports whether key sorts before the exclusive end of the range.
func (r Range) endsAfter(key []byte) bool {
	switch {
	case len(r.End) == 0:
		return bytes.Compare(key, r.Key) <= 0
	case r.isOpenEnded():
		return true
	}
	return bytes.Compare(key, r.End) < 0
}

// isOpenEnded reports whether the range extends to the end of the key space.
func (r Range) isOpenEnded() bool { return bytes.Equal(r.End, []byte{0}) }

// containsRange reports whether other lies entirely within r.
func (r Range) containsRange(other Range) bool {
	switch {
	case !r.ContainsKey(other.Key):
		return false
	case len(other.End) == 0 || r.isOpenEnded():
		return true
	}
	return len(r.End) > 0 && !other.isOpenEnded() && bytes.Compare(other.End, r.End) <= 0
}

// TruncateTo returns the part of r that resp covers. If resp was truncated by a
// limit, that part ends with the last key in resp. Otherwise it is all of r.
func (r Range) TruncateTo(resp Response) Range {
	if n := len(resp.KVs); len(r.End) > 0 && n > 0 && resp.Count > int64(n) {
		r.End = NextKey(resp.KVs[n-1].Key)
	}
	return r
}

// spanning returns the smallest range at r's revision that contains all of
// keys, which must be sorted and not empty.
func (r Range) spanning(keys [][]byte) Range {
	r.Key = keys[0]
	r.End = nil
	if len(keys) > 1 {
		r.End = NextKey(keys[len(keys)-1])
	}
	return r
}

// truncateToShortest returns the part of r that all successful responses cover,
// and truncates the responses to it in place. Keys after the end of a truncated
// response cannot be compared, because that member's records are unknown.
func truncateToShortest(r Range, responses []Response) Range {
	for i, resp := range responses {
		if resp.Status != OK || resp.Count <= int64(len(resp.KVs)) {
			continue
		}
		if len(resp.KVs) == 0 {
			// The member has keys in the range, but returned only ambiguous ones.
			responses[i].Status = InvalidResponse
			continue
		}
		if covered := r.TruncateTo(resp); r.containsRange(covered) {
			r = covered
		}
	}
	truncateResponses(responses, r)
	return r
}

// truncateResponses removes from each response the records after the end of r.
func truncateResponses(responses []Response, r Range) {
	for i, resp := range responses {
		n := len(resp.KVs)
		for n > 0 && !r.endsAfter(resp.KVs[n-1].Key) {
			n--
		}
		responses[i].KVs = resp.KVs[:n]
	}
}

// ExclusiveEnd returns the first key after the range, or nil if the range
// extends to the end of the key space.
func (r Range) ExclusiveEnd() []byte {
	switch {
	case len(r.End) == 0:
		return NextKey(r.Key)
	case r.isOpenEnded():
		return nil
	}
	return r.End
}

// NextKey returns the smallest key that is greater than key.
func NextKey(key []byte) []byte { return append(bytes.Clone(key), 0) }

// PrefixEnd returns the smallest key that is greater than every key with the
// given prefix, or nil if there is none.
func PrefixEnd(prefix []byte) []byte {
	for n := len(prefix); n > 0; n-- {
		if prefix[n-1] < 0xff {
			end := bytes.Clone(prefix[:n])
			end[n-1]++
			return end
		}
	}
	return nil
}
