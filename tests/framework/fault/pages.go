package fault

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"os"

	"go.etcd.io/bbolt"
)

// editPage calls edit with the only page of a database that contains text, and with
// the offset of text in that page. It returns the ID of the page.
//
// It ignores bbolt's lock, as a failing disk would, so the member may be running.
// Defragment it first, because free pages can hold earlier copies of text.
func editPage(dbPath, text string, edit func(page []byte, offset int)) (pageID int, err error) {
	data, err := os.ReadFile(dbPath)
	if err != nil {
		return 0, err
	}
	if n := bytes.Count(data, []byte(text)); n != 1 {
		return 0, fmt.Errorf("%s contains %q %d times, want once", dbPath, text, n)
	}
	offset, size := bytes.Index(data, []byte(text)), os.Getpagesize()
	pageID = offset / size
	page := data[pageID*size:][:size]
	edit(page, offset%size)

	file, err := os.OpenFile(dbPath, os.O_WRONLY, 0)
	if err != nil {
		return 0, err
	}
	_, err = file.WriteAt(page, int64(pageID*size))
	return pageID, errors.Join(err, file.Close())
}

// ZeroPage clears the page that holds the only record of key, and returns its ID.
// The member must have been defragmented, and may be running.
func ZeroPage(dbPath, key string) (pageID int, err error) {
	return editPage(dbPath, key, func(page []byte, _ int) { clear(page) })
}

// GarbleRecord is like [ZeroPage], but only makes the record undecodable.
func GarbleRecord(dbPath, key string) (pageID int, err error) {
	// The byte before a short key is its length.
	return editPage(dbPath, key, func(page []byte, offset int) { page[offset-1] = 0xff })
}

// RenameRecord is like [ZeroPage], but only replaces the key in the record by another
// of the same length. The index of a running member keeps the old one.
func RenameRecord(dbPath, key, newKey string) (pageID int, err error) {
	return Overwrite(dbPath, key, newKey)
}

// Overwrite is like [ZeroPage], but only replaces text, such as a part of a value, by
// another of the same length.
func Overwrite(dbPath, text, newText string) (pageID int, err error) {
	return editPage(dbPath, text, func(page []byte, offset int) { copy(page[offset:], newText) })
}

// FlipBranchKey flips a bit of a key in the root page of the "key" bucket, which must
// have more than one page of records.
func FlipBranchKey(dbPath string) error {
	const headerSize, elementSize, flagsOffset, branchFlag = 16, 16, 8, 0x01
	var root int
	if err := editBucket(dbPath, "key", func(b *bbolt.Bucket) error {
		root = int(b.Root())
		return nil
	}); err != nil {
		return err
	}
	data, err := os.ReadFile(dbPath)
	if err != nil {
		return err
	}
	page := data[root*os.Getpagesize():]
	if binary.NativeEndian.Uint16(page[flagsOffset:]) != branchFlag {
		return fmt.Errorf("page %d is not a branch page", root)
	}
	// An element starts with the distance to its key.
	second := page[headerSize+elementSize:]
	second[binary.NativeEndian.Uint32(second)] ^= 1
	return os.WriteFile(dbPath, data, 0o600)
}

// EditSnapshot calls edit on the database in a snapshot file, and gives the result a
// valid checksum, as if the member had already had the damage.
func EditSnapshot(path string, edit func(dbPath string) error) error {
	info, err := os.Stat(path)
	if err != nil {
		return err
	}
	if err := errors.Join(os.Truncate(path, info.Size()-sha256.Size), edit(path)); err != nil {
		return err
	}
	data, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	sum := sha256.Sum256(data)
	return os.WriteFile(path, append(data, sum[:]...), 0o600)
}
