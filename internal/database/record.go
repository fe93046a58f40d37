package database

import (
	"cmp"
	"encoding/binary"
	"hash/maphash"
	"math"
	"runtime/debug"
	"sort"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"
)

// seed never leaves the process, so a client cannot choose colliding values.
var seed = maphash.MakeSeed()

func hashBytes(data []byte) uint64 { return maphash.Bytes(seed, data) }

// A Record is one version of a key, or the tombstone that marks its deletion. It
// must not be modified, because databases share it.
type Record struct {
	Key string
	Position
	Content
	CreateRevision, ModRevision int64
}

// Content is the part of a record that does not depend on revision numbers.
type Content struct {
	// ValueHash is comparable only within one process.
	ValueHash      uint64
	ValueSize      int
	Version, Lease int64
}

// A Position is the key under which bbolt stores a record.
type Position struct {
	Revision    int64
	subRevision uint32
	IsTombstone bool
}

// parsePosition decodes an 8-byte revision, '_', an 8-byte sub-revision, and 't'
// for a tombstone.
func parsePosition(key []byte) (Position, bool) {
	const size = 17
	isTombstone := len(key) == size+1 && key[size] == 't'
	if (len(key) != size && !isTombstone) || string(key[8:13]) != "_\x00\x00\x00\x00" {
		return Position{}, false
	}
	p := Position{int64(binary.BigEndian.Uint64(key)), binary.BigEndian.Uint32(key[13:]), isTombstone}
	return p, p.Revision >= 0
}

// Compare returns a negative number if p was written before other, a positive one
// if it was written after it, and otherwise zero.
func (p Position) Compare(other Position) int {
	return cmp.Or(cmp.Compare(p.Revision, other.Revision), cmp.Compare(p.subRevision, other.subRevision))
}

// equal reports whether two records of a key, which may be nil, look the same to
// a client.
func (r *Record) equal(other *Record) bool {
	if r == other || r == nil || other == nil {
		return r == other
	}
	normalized := *other
	normalized.subRevision = r.subRevision
	return *r == normalized
}

// Records is a list that is sorted by key, and then in the order of writing.
type Records []*Record

// WithPrefix returns the part of rs whose keys start with prefix.
func (rs Records) WithPrefix(prefix []byte) Records {
	rs = rs[sort.Search(len(rs), func(i int) bool { return rs[i].Key >= string(prefix) }):]
	return rs[:sort.Search(len(rs), func(i int) bool { return !strings.HasPrefix(rs[i].Key, string(prefix)) })]
}

// Live returns a new list with the last record of each key that is not deleted.
func (rs Records) Live() Records {
	var live Records
	for i, r := range rs {
		if !r.IsTombstone && (i+1 == len(rs) || rs[i+1].Key != r.Key) {
			live = append(live, r)
		}
	}
	return live
}

// Latest returns the last record of key, or nil if the key does not exist.
func (rs Records) Latest(key string) *Record {
	return rs.History(key).at(math.MaxInt64)
}

// History returns the part of rs that belongs to key.
func (rs Records) History(key string) History {
	start := sort.Search(len(rs), func(i int) bool { return rs[i].Key >= key })
	h, _ := rs[start:].cut(key)
	return h
}

// ByKey is an iterator over each key of rs and its history.
func (rs Records) ByKey(yield func(string, History) bool) {
	for len(rs) > 0 {
		h, rest := rs.cut(rs[0].Key)
		if !yield(h[0].Key, h) {
			return
		}
		rs = rest
	}
}

// cut splits off the leading records that belong to key.
func (rs Records) cut(key string) (History, Records) {
	n := 0
	for n < len(rs) && rs[n].Key == key {
		n++
	}
	return History(rs[:n]), rs[n:]
}

// A History holds the records of one key, oldest first.
type History []*Record

// CountUpTo returns the number of records at or before revision.
func (h History) CountUpTo(revision int64) int {
	return sort.Search(len(h), func(i int) bool { return h[i].Revision > revision })
}

// at returns what a read at revision would return, which is nil for no key.
func (h History) at(revision int64) *Record {
	if n := h.CountUpTo(revision); n > 0 && !h[n-1].IsTombstone {
		return h[n-1]
	}
	return nil
}

// DefaultMemoryLimit is the recommended argument of [NewPool]. It is enough for
// a Kubernetes database of 8 GiB, which is the largest size that etcd recommends.
const DefaultMemoryLimit = 2 << 30

// A Pool stores each distinct record once, so that the databases of healthy members
// share most of their memory. It is not safe for concurrent use.
type Pool struct {
	// SkipRecords makes [Read] return a database without keys or a valid revision.
	SkipRecords bool

	records          map[recordID]*Record
	usedBytes, limit int64
	// added holds the records that the current Read has added.
	added []recordID
	// onSkipped, if not nil, receives the records that SkipRecords omits.
	onSkipped func(position Position, encoded []byte)
}

type recordID struct {
	Position
	hash uint64
}

// NewPool returns a pool for a process that may use memoryLimit bytes. The pool
// takes about two thirds, and leaves the rest for buffers and garbage.
func NewPool(memoryLimit int64) *Pool {
	return &Pool{records: map[recordID]*Record{}, limit: memoryLimit}
}

// ForValues returns a pool for reading a database a second time, to recover the values that
// the first read replaced with hashes. Reading into the new pool calls visit for each record
// that p already has. visit can be called more than once for a record, and must not retain
// the value.
//
// The new pool stores no records, so a database that has fit into p also fits into it.
func (p *Pool) ForValues(visit func(record *Record, value []byte)) *Pool {
	second := NewPool(p.limit)
	second.SkipRecords = true
	second.onSkipped = func(position Position, encoded []byte) {
		if known := p.records[recordID{position, hashBytes(encoded)}]; known != nil {
			var key, value []byte
			var unused int64
			Decode(encoded, &key, &unused, &unused, &unused, &value) // intern has validated it
			visit(known, value)
		}
	}
	return second
}

func (p *Pool) isFull() bool { return p.usedBytes > p.limit/3*2 }

// maxPageBytes limits a page with its overflow, which must be buffered as a whole.
func (p *Pool) maxPageBytes() int64 { return p.limit / 12 }

// LimitMemory makes the garbage collector keep the process within the limit of p,
// and close to what it needs: records never become garbage. It returns a function
// that restores the settings.
func (p *Pool) LimitMemory() (restore func()) {
	const gcPercent, minLimit = 50, 64 << 20
	oldPercent := debug.SetGCPercent(gcPercent)
	oldLimit := debug.SetMemoryLimit(max(p.limit, minLimit))
	return func() {
		debug.SetGCPercent(oldPercent)
		debug.SetMemoryLimit(oldLimit)
	}
}

// intern returns the record for an encoded mvccpb.KeyValue, or nil if that is malformed.
func (p *Pool) intern(position Position, encoded []byte) *Record {
	id := recordID{position, hashBytes(encoded)}
	if known := p.records[id]; known != nil {
		return known
	}

	var key, value []byte
	r := &Record{Position: position}
	if !Decode(encoded, &key, &r.CreateRevision, &r.ModRevision, &r.Version, &value, &r.Lease) {
		return nil
	}

	r.Key = string(key)
	r.ValueHash = hashBytes(value)
	r.ValueSize = len(value)
	p.records[id], p.added = r, append(p.added, id)
	p.usedBytes += bytesPerRecord + int64(len(key))
	return r
}

const bytesPerRecord = 176

// dropUnused forgets the records that were added from free pages. used must be in the
// order of writing.
func (p *Pool) dropUnused(used []*Record) {
	for _, id := range p.added {
		i := sort.Search(len(used), func(i int) bool { return used[i].Compare(id.Position) >= 0 })
		if r := p.records[id]; i == len(used) || used[i] != r {
			p.usedBytes -= bytesPerRecord + int64(len(r.Key))
			delete(p.records, id)
		}
	}
	p.added = nil
}

// Decode parses a protobuf message without copying. It stores field number i+1 in
// fields[i], which is an *int64, a *[]byte, or a func([]byte) bool for a repeated
// or nested field. Like the decoder of etcd 3.5, and unlike package proto, it
// rejects a known field that has the wrong wire type. The fields that precede a
// malformed one are still stored.
func Decode(message []byte, fields ...any) (isValid bool) {
	for len(message) > 0 {
		number, wireType, size := protowire.ConsumeField(message)
		if size < 0 || !number.IsValid() {
			return false
		}
		_, _, tagSize := protowire.ConsumeTag(message)
		encoded := message[tagSize:size]
		message = message[size:]
		if int(number) > len(fields) {
			continue
		}

		integer, _ := protowire.ConsumeVarint(encoded)
		data, _ := protowire.ConsumeBytes(encoded)
		switch field := fields[number-1].(type) {
		case *int64:
			*field, isValid = int64(integer), wireType == protowire.VarintType
		case *[]byte:
			*field, isValid = data, wireType == protowire.BytesType
		case func([]byte) bool:
			isValid = wireType == protowire.BytesType && field(data)
		}
		if !isValid {
			return false
		}
	}
	return true
}
