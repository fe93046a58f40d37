package snapshot

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/fnv"
	"io"
	"math"
)

// A boltReader reads a possibly corrupt file in the format of bbolt, which is
// etcd's storage backend.
//
// The bbolt library maps the file into memory and trusts its contents, so a
// corrupt page can cause a memory fault, a panic on another goroutine, or an
// infinite loop. This reader checks the bounds of every page instead. It visits
// no page twice, so it terminates on any input.
//
// The format is defined in go.etcd.io/bbolt/internal/common (page.go, meta.go
// and bucket.go). Only little-endian files, as written on amd64 and arm64, are
// supported.
type boltReader struct {
	file     io.ReaderAt
	pageSize int64
	// numPages is the number of pages in use. All valid page IDs are below it.
	numPages uint64
	// rootPageID is the root page of the bucket that contains all other buckets.
	rootPageID uint64
	// visitedPages records, by page ID, which pages the current walk has read.
	visitedPages []bool
}

// A leafElement is a key-value pair on a bbolt leaf page. Its key and value are
// valid only until the next element is visited.
type leafElement struct {
	key, value []byte
	// valueOffset is the position of the value in the file.
	valueOffset int64
	// isBucket reports whether the value is the header of a nested bucket.
	isBucket bool
}

const (
	pageHeaderSize    = 16
	bucketHeaderSize  = 16
	elementHeaderSize = 16
	metaSize          = 64

	branchPageFlag = 1
	leafPageFlag   = 2

	boltMagic         = 0xED0CDAED
	boltFormatVersion = 2

	// maxTreeDepth is the depth of a tree of 2^64 pages in which each branch
	// page has only two children.
	maxTreeDepth = 64
	// maxPageWithOverflowSize limits the size of a page together with its
	// overflow pages. It is generous because a leaf page holds at least two
	// records, and etcd accepts requests of several megabytes.
	maxPageWithOverflowSize = 256 << 20

	// minPageSize and maxPageSize bound the page size of a database, which is
	// the memory page size of the host that created it.
	minPageSize = 512
	maxPageSize = 64 << 10
)

var (
	byteOrder      = binary.LittleEndian
	errNotBoltFile = errors.New("not a bbolt database")
)

// newBoltReader returns a reader for the last transaction committed to file.
// bbolt writes its two meta pages alternately, so the valid one with the higher
// transaction ID is used. It returns errNotBoltFile if it finds neither.
func newBoltReader(file io.ReaderAt) (*boltReader, error) {
	var (
		latest         *boltReader
		latestTxID     uint64
		sawCorruptMeta bool
	)
	tryMetaPage := func(offset int64) bool {
		page := make([]byte, pageHeaderSize+metaSize)
		if _, err := file.ReadAt(page, offset); err != nil {
			return false
		}
		meta := page[pageHeaderSize:]
		if byteOrder.Uint32(meta) != boltMagic || byteOrder.Uint32(meta[4:]) != boltFormatVersion {
			return false
		}

		r := &boltReader{
			file:       file,
			pageSize:   int64(byteOrder.Uint32(meta[8:])),
			rootPageID: byteOrder.Uint64(meta[16:]),
			numPages:   byteOrder.Uint64(meta[40:]),
		}
		checksum := fnv.New64a()
		_, _ = checksum.Write(meta[:metaSize-8]) // Writing to a hash never fails.
		if checksum.Sum64() != byteOrder.Uint64(meta[metaSize-8:]) || !r.hasPlausibleSize() {
			sawCorruptMeta = true
			return false
		}

		if txID := byteOrder.Uint64(meta[48:]); latest == nil || txID > latestTxID {
			latest, latestTxID = r, txID
		}
		return true
	}

	tryMetaPage(0)
	// The second meta page follows the first. The page size is unknown if the
	// first one is corrupt, so try each power of two.
	for pageSize := int64(1 << 10); pageSize <= maxPageSize; pageSize *= 2 {
		if tryMetaPage(pageSize) {
			break
		}
	}

	switch {
	case latest != nil:
		return latest, nil
	case sawCorruptMeta:
		return nil, errors.New("both metadata pages of the database are invalid")
	}
	return nil, errNotBoltFile
}

// hasPlausibleSize reports whether the page size is supported and the number of
// pages is small enough that file offsets cannot overflow an int64.
func (r *boltReader) hasPlausibleSize() bool {
	return minPageSize <= r.pageSize && r.pageSize <= maxPageSize &&
		r.numPages <= math.MaxUint64/uint64(r.pageSize)/4
}

// minFileSize returns the size that the file needs to hold all pages in use.
func (r *boltReader) minFileSize() int64 { return int64(r.numPages) * r.pageSize }

// walkBuckets calls visit for each element of each top-level bucket, and
// returns the names of the buckets.
func (r *boltReader) walkBuckets(
	ctx context.Context, visit func(bucket string, elem leafElement) error,
) (names []string, err error) {
	r.visitedPages = make([]bool, r.numPages)

	type bucketRoot struct {
		name string
		// pageID is 0 for an inline bucket, which is small enough to store its
		// only page directly after the bucket header.
		pageID           uint64
		inlinePage       []byte
		inlinePageOffset int64
	}
	var buckets []bucketRoot
	err = r.walkTree(ctx, r.rootPageID, func(elem leafElement) error {
		if !elem.isBucket || len(elem.value) < bucketHeaderSize {
			return errors.New("a bucket has an invalid header")
		}
		bucket := bucketRoot{name: string(elem.key), pageID: byteOrder.Uint64(elem.value)}
		if bucket.pageID == 0 {
			bucket.inlinePage = bytes.Clone(elem.value[bucketHeaderSize:])
			bucket.inlinePageOffset = elem.valueOffset + bucketHeaderSize
		}
		buckets = append(buckets, bucket)
		names = append(names, bucket.name)
		return nil
	})
	if err != nil {
		return nil, err
	}

	for _, bucket := range buckets {
		visitElement := func(elem leafElement) error { return visit(bucket.name, elem) }
		if bucket.pageID == 0 {
			err = walkLeafPage(bucket.inlinePage, bucket.inlinePageOffset, new([]byte), visitElement)
		} else {
			err = r.walkTree(ctx, bucket.pageID, visitElement)
		}
		if err != nil {
			return nil, err
		}
	}
	return names, nil
}

// walkTree calls visit, in key order, for each element of the B+ tree whose
// root page is rootID.
func (r *boltReader) walkTree(ctx context.Context, rootID uint64, visit func(leafElement) error) error {
	var (
		prevKey, buf []byte
		walk         func(id uint64, depth int) error
	)
	walk = func(id uint64, depth int) error {
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		page, err := r.readPage(id, &buf)
		if err != nil {
			return err
		}
		if depth == maxTreeDepth {
			return fmt.Errorf("page %d exceeds the maximum depth of the page tree", id)
		}

		flags := byteOrder.Uint16(page[8:])
		if flags == leafPageFlag {
			if err := walkLeafPage(page, int64(id)*r.pageSize, &prevKey, visit); err != nil {
				return fmt.Errorf("page %d: %w", id, err)
			}
			return nil
		}
		if flags != branchPageFlag {
			return fmt.Errorf("page %d is neither a branch page nor a leaf page", id)
		}

		count := int(byteOrder.Uint16(page[10:]))
		if pageHeaderSize+count*elementHeaderSize > len(page) {
			return fmt.Errorf("page %d is too small for the number of elements that it declares", id)
		}
		// Copy the IDs first, because reading a child overwrites the buffer.
		childIDs := make([]uint64, count)
		for i := range childIDs {
			childIDs[i] = byteOrder.Uint64(page[pageHeaderSize+i*elementHeaderSize+8:])
		}
		for _, childID := range childIDs {
			if err := walk(childID, depth+1); err != nil {
				return err
			}
		}
		return nil
	}
	return walk(rootID, 0)
}

// readPage reads a page and its overflow pages into *buf, which it grows if
// necessary. It fails if any of these pages has already been visited.
func (r *boltReader) readPage(id uint64, buf *[]byte) ([]byte, error) {
	const numMetaPages = 2
	if id < numMetaPages || id >= r.numPages {
		return nil, fmt.Errorf("the database refers to page %d, which does not exist", id)
	}
	read := func(size int64) error {
		if int64(cap(*buf)) < size {
			*buf = make([]byte, size)
		}
		*buf = (*buf)[:size]
		if _, err := r.file.ReadAt(*buf, int64(id)*r.pageSize); err != nil {
			return fmt.Errorf("page %d cannot be read: %w", id, err)
		}
		return nil
	}
	if err := read(r.pageSize); err != nil {
		return nil, err
	}

	storedID := byteOrder.Uint64(*buf)
	overflow := uint64(byteOrder.Uint32((*buf)[12:]))
	if storedID != id || id+overflow >= r.numPages || int64(overflow) >= maxPageWithOverflowSize/r.pageSize {
		return nil, fmt.Errorf("the header of page %d contains the wrong page ID", id)
	}
	for i := id; i <= id+overflow; i++ {
		if r.visitedPages[i] {
			return nil, fmt.Errorf("page %d is referenced more than once", i)
		}
		r.visitedPages[i] = true
	}

	if overflow > 0 {
		if err := read(int64(overflow+1) * r.pageSize); err != nil {
			return nil, err
		}
	}
	return *buf, nil
}

// walkLeafPage calls visit for each element of a leaf page that starts at
// pageOffset in the file. Each key must sort after *prevKey, which is nil
// before the first key of a bucket and is updated as the walk proceeds.
func walkLeafPage(page []byte, pageOffset int64, prevKey *[]byte, visit func(leafElement) error) error {
	if len(page) < pageHeaderSize {
		return errors.New("the page is shorter than a page header")
	}
	count := int(byteOrder.Uint16(page[10:]))
	if pageHeaderSize+count*elementHeaderSize > len(page) {
		return errors.New("the page is too small for the number of elements that it declares")
	}

	prevEnd := uint64(pageHeaderSize + count*elementHeaderSize)
	for i := range count {
		headerStart := pageHeaderSize + i*elementHeaderSize
		header := page[headerStart:]
		keyStart := uint64(headerStart) + uint64(byteOrder.Uint32(header[4:]))
		valueStart := keyStart + uint64(byteOrder.Uint32(header[8:]))
		end := valueStart + uint64(byteOrder.Uint32(header[12:]))
		if end > uint64(len(page)) {
			return errors.New("an element extends beyond the end of the page")
		}
		// Rejecting overlaps bounds the total size of all elements by the size
		// of the file.
		if keyStart < prevEnd {
			return errors.New("the elements of the page overlap")
		}
		prevEnd = end

		elem := leafElement{
			key:         page[keyStart:valueStart:valueStart],
			value:       page[valueStart:end:end],
			valueOffset: pageOffset + int64(valueStart),
			isBucket:    byteOrder.Uint32(header)&1 != 0,
		}
		if *prevKey != nil && bytes.Compare(*prevKey, elem.key) >= 0 {
			return errors.New("the keys of the page are out of order")
		}
		*prevKey = append((*prevKey)[:0], elem.key...)
		if *prevKey == nil {
			*prevKey = []byte{} // An empty key must not look like the start of the bucket.
		}

		if err := visit(elem); err != nil {
			return err
		}
	}
	return nil
}
