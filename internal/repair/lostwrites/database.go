package lostwrites

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"os"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/database"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/pkg/escape"
)

// readFile reads the database at path into pool. Its error is a [codedError].
func (r *run) readFile(ctx context.Context, path string, pool *database.Pool) (*database.DB, error) {
	db, err := database.ReadFile(ctx, path, pool, r.progress.Reading(path))
	if err == nil {
		return db, nil
	}

	code := report.CodeSnapshotUnreadable
	if _, isDamaged := errors.AsType[database.DamageError](err); isDamaged {
		code = report.CodeSnapshotDamaged
	}
	return nil, withCode(code, fmt.Errorf("%s: %w", escape.Text(path), err))
}

// download reads a snapshot of m into r.pool. If spool is not nil, it also keeps a copy there.
func (r *run) download(ctx context.Context, m *cluster.Member, spool *os.File) (*database.DB, error) {
	d := database.Download{
		Member: m, BytesPerSecond: r.MaxReadBytesPerSecond, Timeout: r.WaitTimeout,
		OnProgress: r.progress.Reading("a snapshot of " + etcdclient.MemberName(r.client.View(), m.ID)),
	}
	if spool == nil {
		return d.Read(ctx, r.pool)
	}
	if err := d.Copy(ctx, spool); err != nil {
		return nil, err
	}
	return readSpool(spool, r.pool)
}

// readSpool reads the snapshot in spool from the beginning, whatever the file's current offset.
func readSpool(spool *os.File, pool *database.Pool) (*database.DB, error) {
	return database.Read(io.NewSectionReader(spool, 0, math.MaxInt64), pool)
}

// TempDir returns the directory for temporary files, given the environment in the format of
// [os.Environ]. Without TMPDIR, it prefers /var/tmp to /tmp, which is often kept in memory.
func TempDir(environ []string) string {
	const onDisk = "/var/tmp"
	dir, _ := config.LookupEnv(environ, "TMPDIR")
	if _, err := os.Stat(onDisk); err == nil {
		return cmp.Or(dir, onDisk)
	}
	return cmp.Or(dir, os.TempDir())
}

// createUnlinkedFile creates a temporary file in dir and unlinks it at once. The file will hold
// etcd's data, including any secrets, and this way it disappears even if the process is killed.
func createUnlinkedFile(dir string) (*os.File, error) {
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
