package lostkeys

import (
	"encoding/json"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/database"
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

// requireNewFile returns an error unless a file can be created at path. It fails if
// anything exists there, even a dangling symbolic link.
func requireNewFile(path string) error {
	_, err := os.Lstat(path)
	switch {
	case err == nil:
		err = fs.ErrExist
	case errors.Is(err, fs.ErrNotExist):
		err = unix.Access(filepath.Dir(path), unix.W_OK)
	}
	if err != nil {
		return cli.UsageErrorf("the lost values need a new file in a writable directory: %s: %w", path, err)
	}
	return nil
}

// writeValues writes one line for each loss. values holds the value of each record.
func writeValues(w io.Writer, losses []lostWrite, values map[*database.Record][]byte) error {
	encoder := json.NewEncoder(w)
	for _, l := range losses {
		rec := l.record
		if len(values[rec]) != rec.ValueSize {
			return errors.New("the old database has changed while it was read")
		}
		line := LostWriteExportRecord{
			Key: []byte(rec.Key), CreateRevision: rec.CreateRevision, ModRevision: rec.Revision, Version: rec.Version,
			Value: values[rec], Lease: rec.Lease, Deleted: rec.IsTombstone, LossConfirmed: l.isLossConfirmed,
		}
		if l.kept != nil {
			line.KeptMemberValue = &KeptMemberValue{ModRevision: l.kept.ModRevision, Value: values[l.kept]}
		}
		if err := encoder.Encode(line); err != nil {
			return err
		}
	}
	return nil
}
