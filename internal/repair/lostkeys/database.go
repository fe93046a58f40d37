package lostkeys

import (
	"cmp"
	"context"
	"fmt"
	"os"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/check/collect"
	"github.com/etcd-parallax/parallax/internal/check/snapshot"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/escape"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
)

// A databaseFile is an open etcd snapshot or database file, together with the
// hashes of the writes in it (see [history]).
type databaseFile struct {
	*snapshot.Scanner
	history history
	file    *os.File
	// displayName names the database at the start of error messages. It is the
	// file's path, or "the snapshot of" and a member's name.
	displayName string
}

// openDatabase reads the file at path. The caller must close the result.
func openDatabase(ctx context.Context, path string, progress *cli.Progress) (*databaseFile, error) {
	file, err := snapshot.OpenRegular(path)
	if err != nil {
		return nil, fmt.Errorf("%s %w", escape.Text(path), err)
	}
	return readDatabase(ctx, file, escape.Text(path), progress)
}

// readDatabase scans the etcd database in file, and indexes its writes in a
// [history]. name identifies the file in messages. readDatabase closes file if
// it fails.
func readDatabase(ctx context.Context, file *os.File, name string, progress *cli.Progress) (*databaseFile, error) {
	const minSizeToAnnounce = 256 << 20
	if info, err := file.Stat(); err == nil && info.Size() > minSizeToAnnounce {
		progress.PrintOnce(fmt.Sprintf("reading %s (%s)", name, cli.FormatSize(info.Size())))
	}

	db := &databaseFile{file: file, displayName: name}
	var err error
	db.Scanner, err = snapshot.NewScanner(ctx, file)
	if err == nil {
		err = db.Scan(ctx, db.history.add)
	}
	if err != nil {
		db.close()
		return nil, fmt.Errorf("%s %w", name, err)
	}
	db.history.sortAndSetRevisions(db.Revision, db.CompactRevision)
	return db, nil
}

func (db *databaseFile) close() { _ = db.file.Close() }

// downloadDatabase reads a snapshot of a running member. Unlike a range
// request, a snapshot cannot crash a member whose records are missing. The
// caller must close the result.
func (r *run) downloadDatabase(ctx context.Context, m *cluster.Member) (*databaseFile, error) {
	name := etcdclient.MemberName(r.client.View(), m.ID)
	size := m.LastProbe().Status.GetDbSize()
	file, err := createUnlinkedFile(r.tempDir(), size)
	if err != nil {
		return nil, fmt.Errorf("failed to store a temporary snapshot of %s (TMPDIR selects the directory): %w",
			name, err)
	}
	err = collect.DownloadSnapshot(ctx, m, file, r.MaxReadBytesPerSecond, func(received int64) {
		r.progress.Update(fmt.Sprintf("reading a snapshot of %s: received %s of %s",
			name, cli.FormatSize(received), cli.FormatSize(size)))
	})
	if err != nil {
		_ = file.Close()
		return nil, fmt.Errorf("failed to read %s: %s", name, escape.Text(err.Error()))
	}
	return readDatabase(ctx, file, "the snapshot of "+name, r.progress)
}

// tempDir returns the directory for snapshots. It prefers /var/tmp to /tmp,
// which is often kept in memory.
func (o *Options) tempDir() string {
	const onDisk = "/var/tmp"
	dir, _ := config.LookupEnv(o.Environ, "TMPDIR")
	if _, err := os.Stat(onDisk); err == nil {
		return cmp.Or(dir, onDisk)
	}
	return cmp.Or(dir, os.TempDir())
}

// createUnlinkedFile creates a file in dir that will receive size bytes. The
// file has no name, so it disappears even if the process is killed.
func createUnlinkedFile(dir string, size int64) (*os.File, error) {
	if err := collect.CheckFreeSpace(dir, size); err != nil {
		return nil, err
	}
	file, err := os.CreateTemp(dir, "parallax-snapshot-")
	if err != nil {
		return nil, err
	}
	if err := os.Remove(file.Name()); err != nil {
		_ = file.Close()
		return nil, err
	}
	return file, nil
}
