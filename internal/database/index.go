package database

import (
	"cmp"
	"errors"
	"math"
	"sort"

	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

const (
	// keysPerCount is the most keys that one count request is expected to cover. etcd locks its
	// index while counting, so a large range would stall writes.
	keysPerCount = 2000
	// maxSearchRequests is the request budget for identifying faulty keys, on top of the requests
	// needed to check a healthy index.
	maxSearchRequests = 20_000

	// As in etcd's API, "\x00" is both the lowest key and the end of the key space.
	lowestKey, endOfKeys = "\x00", "\x00"
)

// ErrIndexFaults means that an index differs from its database, but [DB.CheckIndex] ran out of
// requests before it had identified every key. The faulty keys are too many or too long.
var ErrIndexFaults = errors.New("its index has faults, and not all of their keys could be identified")

// A CountFunc returns the number of keys in [from, to) according to a member's index, at the
// revision of the database being checked. If to is "\x00", the range has no upper bound.
type CountFunc func(from, to string) (int, error)

// CheckIndex compares the live keys under prefix with the index of the member that db came from. It
// only counts keys, because reading an indexed key whose record is missing makes etcd exit. As a
// result, an extra key and a missing key in the same range of up to 2,000 keys cancel out.
//
// The result maps each faulty key to [divergence.MissingRecord] if only the index has it, or to
// [divergence.MissingIndexEntry] if only db has it. If the error is not nil, the result is valid but
// may be incomplete. The error is either [ErrIndexFaults] or comes from count.
func (db *DB) CheckIndex(prefix []byte, count CountFunc) (map[string]divergence.Kind, error) {
	live := db.Records.WithPrefix(prefix).Live()

	// Bisection can leave as few as keysPerCount/2 keys in each range, hence the factor of two.
	c := indexCheck{
		countKeys:         count,
		faults:            map[string]divergence.Kind{},
		remainingRequests: 2*len(live)/keysPerCount + maxSearchRequests,
	}
	c.checkRange(cmp.Or(string(prefix), lowestKey), cmp.Or(string(compare.PrefixEnd(prefix)), endOfKeys), live)
	return c.faults, c.err
}

// An indexCheck holds the state of one call to CheckIndex.
type indexCheck struct {
	countKeys         CountFunc
	faults            map[string]divergence.Kind
	remainingRequests int
	// err is the first error. Once it is set, count returns 0, so callers must check err before
	// they record a fault.
	err error
}

// count returns the number of indexed keys in [from, to), and charges one request to the budget.
func (c *indexCheck) count(from, to string) (n int) {
	c.remainingRequests--
	if c.err == nil && c.remainingRequests < 0 {
		c.err = ErrIndexFaults
	}

	// Equal bounds make an empty range, except that ["\x00", "\x00") means all keys.
	if c.err == nil && (from != to || to == endOfKeys) {
		n, c.err = c.countKeys(from, to)
	}
	return n
}

// checkRange finds the faults in [from, to) by bisection. live holds the database's keys in that
// range.
func (c *indexCheck) checkRange(from, to string, live Records) {
	// Stop if the counts match. A range with too many keys is split without being counted.
	if (len(live) <= keysPerCount && c.count(from, to) == len(live)) || c.err != nil {
		return
	}

	switch len(live) {
	case 0:
		// Every indexed key in this range lacks a record. Find the first, and continue after it.
		if key := c.firstIndexedKey(from, to); c.err == nil {
			c.faults[key] = divergence.MissingRecord
			c.checkRange(key+"\x00", to, nil)
		}
	case 1:
		// Check before the key, the key itself, and after it. The first range must be skipped when
		// it is empty, because for the key "\x00" it would mean all keys.
		key := live[0].Key
		if key != from {
			c.checkRange(from, key, nil)
		}
		if c.count(key, key+"\x00") == 0 && c.err == nil {
			c.faults[key] = divergence.MissingIndexEntry
		}
		c.checkRange(key+"\x00", to, nil)
	default:
		middle := len(live) / 2
		c.checkRange(from, live[middle].Key, live[:middle])
		c.checkRange(live[middle].Key, to, live[middle:])
	}
}

// firstIndexedKey returns the first indexed key in [from, to), which must exist. The result is
// meaningless if c.err is set.
//
// Asking etcd for the key would make it read the missing record and exit. Instead, the key is
// reconstructed from counts, one byte at a time. Each byte takes at most nine requests: one to see
// whether the key has ended, and eight for a binary search.
func (c *indexCheck) firstIndexedKey(from, to string) string {
	// sortsBefore reports whether the key is less than bound.
	sortsBefore := func(bound string) bool {
		if to != endOfKeys && bound >= to {
			return true
		}
		return bound > from && c.count(from, bound) > 0
	}

	// Invariant: the key starts with prefix. If it is also less than prefix+"\x00", it equals
	// prefix.
	prefix := ""
	for c.err == nil && !sortsBefore(prefix+"\x00") {
		// The next byte is the smallest b for which the key is less than prefix followed by b+1. If
		// no b up to 254 qualifies, Search returns 255.
		next := sort.Search(math.MaxUint8, func(b int) bool {
			return sortsBefore(prefix + string([]byte{byte(b + 1)}))
		})
		prefix += string([]byte{byte(next)})
	}
	return prefix
}
