package database

import (
	"cmp"
	"errors"
	"math"
	"sort"

	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

const (
	// keysPerCount bounds how long a request holds the lock of the index, which
	// writes need.
	keysPerCount = 2000
	// maxSearchRequests bounds the requests that are spent on naming keys.
	maxSearchRequests = 20_000

	// As in etcd's API, "\x00" is both the lowest key and the end of the key space.
	lowestKey, endOfKeys = "\x00", "\x00"
)

// ErrIndexFaults means that an index differs from its database in more keys, or
// in longer ones, than [DB.CheckIndex] can name.
var ErrIndexFaults = errors.New("its index has faults, and not all of their keys could be identified")

// A CountFunc returns the number of keys that an index has in [from, to) at the
// revision of the database.
type CountFunc func(from, to string) (int, error)

// CheckIndex compares the keys with the given prefix with the index of the member
// that db came from. It returns [verify.MissingRecord] or [verify.MissingIndexEntry]
// for each key that only one of them has, even together with an error.
func (db *DB) CheckIndex(prefix []byte, count CountFunc) (map[string]verify.Kind, error) {
	live := db.Records.WithPrefix(prefix).Live()
	c := indexCheck{
		countKeys:         count,
		faults:            map[string]verify.Kind{},
		remainingRequests: 2*len(live)/keysPerCount + maxSearchRequests,
	}
	c.checkRange(cmp.Or(string(prefix), lowestKey), cmp.Or(string(compare.PrefixEnd(prefix)), endOfKeys), live)
	return c.faults, c.err
}

type indexCheck struct {
	countKeys         CountFunc
	faults            map[string]verify.Kind
	remainingRequests int
	// err is the first error. Once it is set, count returns 0.
	err error
}

func (c *indexCheck) count(from, to string) (n int) {
	c.remainingRequests--
	if c.err == nil && c.remainingRequests < 0 {
		c.err = ErrIndexFaults
	}
	if c.err == nil && (from != to || to == endOfKeys) {
		n, c.err = c.countKeys(from, to)
	}
	return n
}

// checkRange bisects [from, to), in which the database has the keys in live.
func (c *indexCheck) checkRange(from, to string, live Records) {
	if (len(live) <= keysPerCount && c.count(from, to) == len(live)) || c.err != nil {
		return
	}
	switch len(live) {
	case 0:
		if key := c.firstIndexedKey(from, to); c.err == nil {
			c.faults[key] = verify.MissingRecord
			c.checkRange(key+"\x00", to, nil)
		}
	case 1:
		key := live[0].Key
		if key != from {
			c.checkRange(from, key, nil)
		}
		if c.count(key, key+"\x00") == 0 && c.err == nil {
			c.faults[key] = verify.MissingIndexEntry
		}
		c.checkRange(key+"\x00", to, nil)
	default:
		middle := len(live) / 2
		c.checkRange(from, live[middle].Key, live[:middle])
		c.checkRange(live[middle].Key, to, live[middle:])
	}
}

// firstIndexedKey spells out the first key that the index has in [from, to), with
// at most nine requests for each byte. There must be such a key.
func (c *indexCheck) firstIndexedKey(from, to string) string {
	sortsBefore := func(bound string) bool {
		if to != endOfKeys && bound >= to {
			return true
		}
		return bound > from && c.count(from, bound) > 0
	}
	prefix := ""
	for c.err == nil && !sortsBefore(prefix+"\x00") {
		next := sort.Search(math.MaxUint8, func(b int) bool {
			return sortsBefore(prefix + string([]byte{byte(b + 1)}))
		})
		prefix += string([]byte{byte(next)})
	}
	return prefix
}
