package database

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"hash/fnv"
	"io"
	"math"
)

// The format is defined in go.etcd.io/bbolt/internal/common.
const (
	// headerSize is the size of the header of a page, an element and a bucket.
	headerSize = 16

	branchPageFlag   = 0x01
	leafPageFlag     = 0x02
	metaPageFlag     = 0x04
	freelistPageFlag = 0x10
	bucketFlag       = 0x01

	boltMagic   = 0xED0CDAED
	boltVersion = 2
	noFreelist  = math.MaxUint64

	minPageSize  = 512
	maxPageSize  = 64 << 10
	numMetaPages = 2
	maxTreeDepth = 64
)

var byteOrder = binary.LittleEndian

// A meta is the content of a meta page. The zero value stands for an invalid one.
type meta struct{ pageSize, root, freelist, numPages, txID uint64 }

func parseMeta(data []byte, id uint64) meta {
	const checksumOffset = 56
	if len(data) < minPageSize || byteOrder.Uint64(data) != id || byteOrder.Uint16(data[8:]) != metaPageFlag {
		return meta{}
	}
	body := data[headerSize:]
	checksum := fnv.New64a()
	_, _ = checksum.Write(body[:checksumOffset])
	m := meta{
		pageSize: uint64(byteOrder.Uint32(body[8:])),
		root:     byteOrder.Uint64(body[16:]),
		freelist: byteOrder.Uint64(body[32:]),
		numPages: byteOrder.Uint64(body[40:]),
		txID:     byteOrder.Uint64(body[48:]),
	}
	if byteOrder.Uint32(body) != boltMagic || byteOrder.Uint32(body[4:]) != boltVersion ||
		byteOrder.Uint64(body[checksumOffset:]) != checksum.Sum64() ||
		m.pageSize == 0 || m.pageSize%minPageSize != 0 || m.pageSize > maxPageSize {
		return meta{}
	}
	return m
}

// A tree holds a summary of every page that may be part of the B+ tree.
type tree struct {
	meta
	pool *Pool
	// usedBytes is the part of the pool's memory that is released with the tree.
	usedBytes   int64
	size        int64
	hasChecksum bool
	pages       map[uint64]*page
	// isTaken marks the pages that are listed as free or have been walked.
	isTaken []bool
	freeIDs []uint64
}

// A page summarizes a branch page, which has children, or a leaf page.
type page struct {
	// span is the number of pages that it occupies.
	span         uint64
	firstKeyHash uint64
	children     []child
	records      []*Record
	// entries holds the elements of a leaf that are not records.
	entries []entry
	// err matters only if the page turns out to be in use.
	err error
}

type child struct{ pageID, firstKeyHash uint64 }

type entry struct {
	key, value []byte
	isBucket   bool
}

func (t *tree) charge(n int) {
	t.usedBytes += int64(n)
	t.pool.usedBytes += int64(n)
}

// read summarizes the pages in the order in which they arrive.
func (t *tree) read(r io.Reader) error {
	in := newInput(r)
	start, err := in.peek(numMetaPages * maxPageSize)
	if err != nil && (!errors.Is(err, ErrTruncated) || len(start) == 0) {
		return err
	}
	first := parseMeta(start, 0)
	second := meta{}
	for size := minPageSize; size < len(start) && second.pageSize == 0; size *= 2 {
		second = parseMeta(start[size:], 1)
	}
	t.meta = first
	if second.txID > first.txID {
		t.meta = second
	}
	if t.pageSize == 0 {
		if bytes.Index(start, byteOrder.AppendUint32(nil, boltMagic)) != headerSize {
			return ErrNotDatabase
		}
		return damagef("both meta pages are malformed")
	}

	if err := t.readPages(in); err != nil {
		return err
	}
	if t.hasChecksum, err = in.finish(); err != nil {
		return err
	}
	t.size = in.size
	// A crash can tear one meta page of a database file, but not of a snapshot.
	if t.hasChecksum && first.pageSize != second.pageSize {
		return damagef("a meta page is malformed")
	}
	return nil
}

// readPages tries every page as the start of a node. etcd does not store its list
// of free pages, and a free page can contain anything, such as an old header whose
// overflow now covers pages that are in use.
func (t *tree) readPages(in *input) error {
	// A hostile file could otherwise have each page parsed with all that follow it.
	const maxOverlap, overlapAllowance = 16, 1 << 30
	var parsedBytes int64
	for id := range t.numPages {
		data, err := in.peek(t.pageSize)
		if err != nil {
			return err
		}
		span := 1 + uint64(byteOrder.Uint32(data[12:]))
		switch size := int64(span * t.pageSize); {
		case id < numMetaPages || byteOrder.Uint64(data) != id || id+span > t.numPages:
		case size > t.pool.maxPageBytes():
			t.addPage(id, span, &page{err: ErrTooLarge})
		case parsedBytes > maxOverlap*in.size+overlapAllowance:
			return errors.New("too many of its pages overlap; defragment it")
		default:
			if data, err = in.peek(uint64(size)); err != nil {
				return err
			}
			parsedBytes += size
			if id == t.freelist {
				t.addPage(id, span, t.parseFreelist(data))
			} else {
				t.addPage(id, span, t.parsePage(data))
			}
		}
		t.charge(1) // for t.isTaken
		if t.pool.isFull() {
			return ErrTooLarge
		}
		in.consume(int(t.pageSize))
	}
	return nil
}

func (t *tree) addPage(id, span uint64, p *page) {
	const bytesPerPage = 160
	if p != nil {
		p.span = span
		t.pages[id] = p
		t.charge(bytesPerPage)
	}
}

// parseFreelist sets t.freeIDs. It returns nil if the page is malformed.
func (t *tree) parseFreelist(data []byte) *page {
	const idSize = 8
	count := uint64(byteOrder.Uint16(data[10:]))
	ids := data[headerSize:]
	if count == math.MaxUint16 {
		count = byteOrder.Uint64(ids)
		ids = ids[idSize:]
	}
	if byteOrder.Uint16(data[8:]) != freelistPageFlag || count > uint64(len(ids)/idSize) {
		return nil
	}
	for i := range count {
		t.freeIDs = append(t.freeIDs, byteOrder.Uint64(ids[i*idSize:]))
	}
	t.charge(len(ids))
	return &page{}
}

// parsePage returns nil unless data is a well-formed branch or leaf page. data
// must be at least as long as a header.
func (t *tree) parsePage(data []byte) *page {
	flags := byteOrder.Uint16(data[8:])
	count := int(byteOrder.Uint16(data[10:]))
	isBranch := flags == branchPageFlag && count > 0
	end := headerSize * (1 + count)
	if (!isBranch && flags != leafPageFlag) || end > len(data) {
		return nil
	}

	p := new(page)
	for i := range count {
		offset := headerSize * (1 + i)
		word := func(n int) int { return int(byteOrder.Uint32(data[offset+4*n:])) }
		start := offset + word(1)
		keyLen := word(2)
		valueLen := word(3)
		if isBranch {
			start = offset + word(0)
			keyLen = word(1)
			valueLen = 0
		}
		// bbolt leaves no gaps between elements.
		if start != end || keyLen == 0 || start+keyLen+valueLen > len(data) {
			return nil
		}
		end = start + keyLen + valueLen
		key, value := data[start:start+keyLen], data[start+keyLen:end]

		t.charge(headerSize)
		if i == 0 {
			p.firstKeyHash = hashBytes(key)
		}
		if isBranch {
			p.children = append(p.children, child{byteOrder.Uint64(data[offset+8:]), hashBytes(key)})
		} else {
			t.addLeafElement(p, entry{key, value, word(0)&bucketFlag != 0})
		}
	}
	return p
}

// addLeafElement recognizes a record by its key, because the bucket of p is not
// known yet.
func (t *tree) addLeafElement(p *page, e entry) {
	position, isRecord := parsePosition(e.key)
	if !isRecord {
		const bytesPerEntry = 96
		p.entries = append(p.entries, entry{bytes.Clone(e.key), bytes.Clone(e.value), e.isBucket})
		t.charge(bytesPerEntry + len(e.key) + len(e.value))
		return
	}
	if t.pool.SkipRecords {
		if t.pool.onSkipped != nil {
			t.pool.onSkipped(position, e.value)
		}
		return
	}
	if record := t.pool.intern(position, e.value); record != nil && !e.isBucket {
		p.records = append(p.records, record)
	} else if p.err == nil {
		p.err = damagef("the record at revision %d cannot be decoded", position.Revision)
	}
}

// walkBuckets calls visit, in key order, for each leaf page of each bucket.
func (t *tree) walkBuckets(visit func(bucket string, leaf *page) error) error {
	t.isTaken = make([]bool, t.numPages)
	for _, id := range t.freeIDs {
		if id < numMetaPages || id >= t.numPages || t.isTaken[id] {
			return damagef("the list of free pages is malformed")
		}
		t.isTaken[id] = true
	}
	if t.freelist != noFreelist {
		if _, err := t.take(t.freelist); err != nil {
			return err
		}
	}

	var headers []entry
	err := t.walk(child{pageID: t.root}, 0, inKeyOrder(func(leaf *page) error {
		headers = append(headers, leaf.entries...)
		return nil
	}))
	if err != nil {
		return err
	}
	for _, header := range headers {
		const maxNameLen = 64 // a hostile name must not be copied for each entry
		name := string(header.key[:min(len(header.key), maxNameLen)])
		visitLeaf := inKeyOrder(func(leaf *page) error { return visit(name, leaf) })
		if err := t.walkBucket(header, visitLeaf); err != nil {
			return err
		}
	}
	return nil
}

// inKeyOrder returns a visitor that also checks the order of the entries.
func inKeyOrder(visit func(leaf *page) error) func(leaf *page) error {
	var previous []byte
	return func(leaf *page) error {
		for _, e := range leaf.entries {
			if bytes.Compare(previous, e.key) >= 0 {
				return damagef("the entries of a bucket are out of order")
			}
			previous = e.key
		}
		return visit(leaf)
	}
}

func (t *tree) walkBucket(header entry, visit func(leaf *page) error) error {
	if header.isBucket && len(header.value) == headerSize {
		return t.walk(child{pageID: byteOrder.Uint64(header.value)}, 0, visit)
	}
	// A small bucket stores its only page directly after its header.
	if header.isBucket && len(header.value) >= 2*headerSize && byteOrder.Uint64(header.value) == 0 {
		leaf := t.parsePage(header.value[headerSize:])
		if t.pool.isFull() {
			return ErrTooLarge
		}
		if leaf != nil && leaf.children == nil {
			return cmp.Or(leaf.err, visit(leaf))
		}
	}
	return damagef("the header of a bucket in page %d is malformed", t.root)
}

// walk calls visit for each leaf below node.
func (t *tree) walk(node child, depth int, visit func(leaf *page) error) error {
	p, err := t.take(node.pageID)
	switch {
	case err != nil:
		return err
	case depth > maxTreeDepth || (depth > 0 && p.firstKeyHash != node.firstKeyHash):
		// etcd finds a record through these keys, and exits if they mislead it.
		return damagef("page %d does not start with the key that its parent lists", node.pageID)
	case p.children == nil:
		return inPage(node.pageID, visit(p))
	}
	for _, c := range p.children {
		if err := t.walk(c, depth+1, visit); err != nil {
			return err
		}
	}
	return nil
}

// take returns each page only once, so that a walk ends on any input.
func (t *tree) take(id uint64) (*page, error) {
	p := t.pages[id]
	if p == nil {
		return nil, damagef("page %d is malformed or missing", id)
	}
	for i := id; i < id+p.span; i++ {
		if t.isTaken[i] {
			return nil, damagef("page %d is used twice", i)
		}
		t.isTaken[i] = true
	}
	return p, inPage(id, p.err)
}

// inPage adds the page to a DamageError, and returns any other error unchanged.
func inPage(id uint64, err error) error {
	if damage, ok := errors.AsType[DamageError](err); ok {
		return damagef("in page %d, %s", id, damage)
	}
	return err
}
