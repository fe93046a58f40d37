package lostkeys

import (
	"context"
	"path/filepath"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// A movedDatabase is the database in a data directory that "parallax repair
// stop-member" has moved aside.
type movedDatabase struct {
	memberID quorum.MemberID
	path     string
}

func (r *run) findMovedDatabases(context.Context) ([]movedDatabase, error) { return nil, nil }

// walDir returns the directory of the write-ahead log that belongs to r.path.
func (r *run) walDir() string {
	return filepath.Join(filepath.Dir(r.path), "..", "wal")
}

// A repairInProgress holds what "parallax repair next" has recorded.
type repairInProgress struct {
	toReplace    []quorum.MemberID
	snapshotPath string
}

func (r *run) loadRepair() {}
