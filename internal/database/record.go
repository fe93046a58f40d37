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

// seed is random and never leaves the process, so an etcd client can't craft values whose hashes
// collide.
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

// Content is the part of a record that does not depend on revision numbers. It is used to match up
// a write across members that assigned it different revisions. A tombstone has an empty value, and
// neither a version nor a lease.
type Content struct {
	// ValueHash is comparable only within one process.
	ValueHash      uint64
	ValueSize      int
	Version, Lease int64
}

// A Position is a record's decoded bbolt key: the revision of its transaction, its order within
// that transaction, and the tombstone mark.
type Position struct {
	Revision    int64
	subRevision uint32
	IsTombstone bool
}

// parsePosition decodes a key of the "key" bucket and reports whether it is well formed. The format
// is a big-endian 8-byte revision, '_', an 8-byte sub-revision, and a trailing 't' for a tombstone.
// The sub-revision counts the changes in one transaction, so its top four bytes must be zero.
func parsePosition(key []byte) (Position, bool) {
	const size = 17
	isTombstone := len(key) == size+1 && key[size] == 't'
	if (len(key) != size && !isTombstone) || string(key[8:13]) != "_\x00\x00\x00\x00" {
		return Position{}, false
	}

	p := Position{int64(binary.BigEndian.Uint64(key)), binary.BigEndian.Uint32(key[13:]), isTombstone}
	return p, p.Revision >= 0
}

// Compare returns -1 if p was written before other, +1 if it was written after, and 0 otherwise. It
// ignores IsTombstone.
func (p Position) Compare(other Position) int {
	return cmp.Or(cmp.Compare(p.Revision, other.Revision), cmp.Compare(p.subRevision, other.subRevision))
}

// equal reports whether two records of a key, which may be nil, look the same to
// a client.
func (r *Record) equal(other *Record) bool {
	if r == other || r == nil || other == nil {
		return r == other
	}

	// Ignore the sub-revision. It only orders the changes within a transaction, and is not part of
	// the KeyValue that a client reads.
	normalized := *other
	normalized.subRevision = r.subRevision
	return *r == normalized
}

// Records is a list of records sorted by key and then by position, oldest first. The one exception
// is internal to [Read], which collects DB.Records in revision order before sorting them.
type Records []*Record

// WithPrefix returns the subslice of rs whose keys start with prefix. An empty prefix matches all
// keys.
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

// Latest returns the newest record for key, or nil if the key is absent or deleted.
func (rs Records) Latest(key string) *Record {
	return rs.History(key).at(math.MaxInt64)
}

// History returns the subslice of rs that belongs to key, which may be empty.
func (rs Records) History(key string) History {
	rs = rs[sort.Search(len(rs), func(i int) bool { return rs[i].Key >= key }):]
	return History(rs[:sort.Search(len(rs), func(i int) bool { return rs[i].Key != key })])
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

// at returns the record that a read at revision would see, or nil if the key didn't exist then.
func (h History) at(revision int64) *Record {
	if n := h.CountUpTo(revision); n > 0 && !h[n-1].IsTombstone {
		return h[n-1]
	}
	return nil
}

// DefaultMemoryLimit is the recommended argument of [NewPool]. It is enough for
// a Kubernetes database of 8 GiB, which is the largest size that etcd recommends.
const DefaultMemoryLimit = 2 << 30

// A Pool interns records, so that the databases of healthy members share most of their memory. It
// also enforces one memory limit across all databases that are read into it. Use [NewPool] to
// create a Pool. It is not safe for concurrent use.
type Pool struct {
	// SkipRecords makes [Read] neither decode nor store records, for callers that need only
	// metadata such as the member list. The resulting DB has no Records, and its Revision is not
	// valid.
	SkipRecords bool

	records map[recordID]*Record
	// usedBytes estimates the live memory of all databases and of the Read in progress. limit is
	// the budget for the whole process, in bytes.
	usedBytes, limit int64
	// added lists the records that the Read in progress has added, for dropUnused.
	added []recordID
	// onSkipped, if not nil, receives the records that SkipRecords omits.
	onSkipped func(position Position, encoded []byte)
}

// A recordID identifies a record by its position and the hash of its encoded mvccpb.KeyValue, so
// that intern can find a known record without decoding it.
type recordID struct {
	Position
	hash uint64
}

// NewPool returns a pool for a process that may use memoryLimit bytes. [Read] fails with
// [ErrTooLarge] once the pool holds about two thirds of the limit, which leaves the rest for
// buffers and garbage. No memory is reserved up front.
func NewPool(memoryLimit int64) *Pool {
	return &Pool{records: map[recordID]*Record{}, limit: memoryLimit}
}

// ForValues returns a pool for reading a database a second time, to recover the values that the
// first read replaced with hashes. Reading into the new pool calls visit for each record that is
// also in p. visit must not retain the value. It may see a record more than once, because free
// pages can hold old copies.
//
// The new pool stores no records, so any database that fit in p fits in the new pool too.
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

// isFull reports whether the pool has exceeded its share of the limit. See NewPool.
func (p *Pool) isFull() bool { return p.usedBytes > p.limit/3*2 }

// maxPageBytes returns the size limit for a page including its overflow pages, all of which must be
// buffered at once. It is a quarter of the memory that isFull leaves for buffers and garbage.
func (p *Pool) maxPageBytes() int64 { return p.limit / 12 }

// LimitMemory sets the Go runtime's soft memory limit to p's limit, or to 64 MiB if that is higher.
// It also lowers GOGC: records stay live, so the default would let the heap grow to twice their
// size. Both settings are process-wide, and the returned function restores them.
func (p *Pool) LimitMemory() (restore func()) {
	const gcPercent, minLimit = 50, 64 << 20
	oldPercent := debug.SetGCPercent(gcPercent)
	oldLimit := debug.SetMemoryLimit(max(p.limit, minLimit))
	return func() {
		debug.SetGCPercent(oldPercent)
		debug.SetMemoryLimit(oldLimit)
	}
}

// intern returns the shared Record for an encoded mvccpb.KeyValue, adding it to the pool if it is
// new. It returns nil if the encoding is malformed.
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

// bytesPerRecord estimates the memory that a pooled record takes, excluding its key. Like the other
// bytesPer constants in this package, it is used only for memory accounting.
const bytesPerRecord = 176

// dropUnused removes the records that the current Read has added but that are not in used, such as
// leftovers in free pages. The other records become permanent. used must be sorted by position.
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

// Decode parses a protobuf message and reports whether it is well formed. It stores field number
// i+1 in fields[i], and skips higher-numbered fields. Each element of fields must be one of:
//
//   - *int64, for a varint;
//   - *[]byte, for bytes or a string, which will alias message;
//   - func([]byte) bool, which is called for each occurrence of a repeated or nested field and
//     reports whether it is valid.
//
// Like etcd 3.5's decoder, and unlike package proto, Decode rejects a known field with the wrong
// wire type. On failure, any of the fields may have been overwritten.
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

		// Decode the field both ways. ConsumeField has validated it for its own wire type, and the
		// switch rejects any other type, so the errors can be ignored.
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
