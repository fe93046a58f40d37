package lostkeys

import (
	"bufio"
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
)

// A LostWriteExportRecord is one line of the file that --save-values writes. It
// describes a write that the replaced member applied, and that was not found on
// the members whose data is kept. The fields up to Lease are encoded as in the
// output of "etcdctl get -w json", so the key and the value are in base64. The
// revisions are those of the replaced member.
type LostWriteExportRecord struct {
	Key            []byte `json:"key"`
	CreateRevision int64  `json:"create_revision,omitempty"`
	ModRevision    int64  `json:"mod_revision,omitempty"`
	Version        int64  `json:"version,omitempty"`
	Value          []byte `json:"value,omitempty"`
	Lease          int64  `json:"lease,omitempty"`
	// Deleted is true if the write is a deletion.
	Deleted bool `json:"deleted,omitempty"`
	// LossConfirmed is false if a compaction has removed the history that would
	// show whether the write is lost.
	LossConfirmed bool `json:"confirmed"`
	// KeptMemberValue is what the kept members had for the key at the time of the
	// comparison, or nil if they did not have the key.
	KeptMemberValue *KeptMemberValue `json:"kept"`
}

// A KeptMemberValue is the current value of a key on the members whose data the
// repair keeps.
type KeptMemberValue struct {
	ModRevision int64  `json:"mod_revision"`
	Value       []byte `json:"value,omitempty"`
}

// A valuesExportFile is the file to which --save-values writes the lost writes.
// It is written as a temporary file with mode 0600, which receives its final
// name only once it is complete.
type valuesExportFile struct {
	path string
	temp *os.File
	// buffer remembers the first write error until commit.
	buffer *bufio.Writer
}

// createValuesFile prepares to write a new file at path. It fails if anything
// exists there, even a dangling symbolic link. The caller must call close.
func createValuesFile(path string) (*valuesExportFile, error) {
	if _, err := os.Lstat(path); err == nil {
		return nil, &fs.PathError{Op: "create", Path: path, Err: fs.ErrExist}
	} else if !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	temp, err := os.CreateTemp(filepath.Dir(path), ".parallax-partial-")
	if err != nil {
		return nil, err
	}
	return &valuesExportFile{path: path, temp: temp, buffer: bufio.NewWriter(temp)}, nil
}

func (f *valuesExportFile) add(w LostWriteExportRecord) {
	_ = json.NewEncoder(f.buffer).Encode(w) // Only writing can fail, which commit reports.
}

// commit flushes the file to disk, and gives it its final name, f.path.
func (f *valuesExportFile) commit() error {
	if err := f.buffer.Flush(); err != nil {
		return err
	}
	if err := f.temp.Sync(); err != nil {
		return err
	}
	// Unlike a rename, a link fails if the name has been taken in the meantime.
	return os.Link(f.temp.Name(), f.path)
}

// close closes the file and removes its temporary name. That deletes the file
// unless commit has succeeded.
func (f *valuesExportFile) close() {
	_ = f.temp.Close()
	_ = os.Remove(f.temp.Name())
}
