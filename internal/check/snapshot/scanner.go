package snapshot

import (
	"context"
	"math"
	"os"

	"github.com/etcd-parallax/parallax/shadow/kvcheck"
)

// A Record is one revision of one key, or the tombstone that marks its
// deletion. A tombstone has only a Key and a ModRevision.
type Record struct {
	kvcheck.KV
	IsTombstone bool
}

// A Scanner reads every record of a snapshot or database file, including those
// that later writes have superseded. Unlike a [File], it keeps no keys in
// memory. It is not safe for concurrent use.
type Scanner struct {
	// Revision, CompactRevision and Metadata have the same meaning as in a
	// [File]. They are set by a successful call to Scan.
	Revision, CompactRevision int64
	Metadata

	file File
}

// NewScanner verifies the format and checksum of file, which must stay open for
// as long as the Scanner is used. The error is an [*Error] unless ctx ended.
func NewScanner(ctx context.Context, file *os.File) (*Scanner, error) {
	s := &Scanner{file: File{file: file}}
	if err := s.file.verify(ctx); err != nil {
		return nil, err
	}
	return s, nil
}

// Scan calls visit for each record, in the order in which they were written.
// The key and value of a record are valid only until visit returns. The error
// is an [*Error] unless ctx ended.
func (s *Scanner) Scan(ctx context.Context, visit func(Record)) error {
	s.file.visitRecord = visit
	if err := s.file.buildIndex(ctx, math.MaxInt64); err != nil {
		return err
	}
	s.Revision, s.CompactRevision, s.Metadata = s.file.Revision, s.file.CompactRevision, s.file.Metadata
	return nil
}
