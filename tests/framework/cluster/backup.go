package cluster

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
)

// Backup stops all members, copies their data directories into dir, which must
// be empty, and restarts them.
func (c *Cluster) Backup(ctx context.Context, dir string) error {
	if err := c.StopAll(); err != nil {
		return err
	}
	for _, m := range c.Members {
		if err := os.CopyFS(filepath.Join(dir, m.Name), os.DirFS(m.DataDir)); err != nil {
			return err
		}
	}
	return c.StartAll(ctx)
}

// Restore kills all members and restarts them from the data directories that
// [Cluster.Backup] saved in dir. Later writes are lost, and the members get
// back the IDs that they had at the time of the backup.
//
// Members may have been replaced since the backup, but not added or removed.
func (c *Cluster) Restore(ctx context.Context, dir string) error {
	for _, m := range c.Members {
		if err := m.Kill(); err != nil {
			return err
		}
	}
	for _, m := range c.Members {
		if err := os.RemoveAll(m.DataDir); err != nil {
			return err
		}
		if err := os.CopyFS(m.DataDir, os.DirFS(filepath.Join(dir, m.Name))); err != nil {
			return err
		}
		// A member that was replaced after the backup reverts to its old ID, so
		// let WaitReady discover the ID again.
		m.ID = 0
	}
	return c.StartAll(ctx)
}

// RunbookRestoreFlags returns the flags of "etcdutl snapshot restore" that the
// runbook prescribes. They give the cluster and its members new IDs, and move
// the revision past highestRevision, the highest revision of any old member.
func RunbookRestoreFlags(highestRevision int64) []string {
	bump := highestRevision + 1_000_000_000
	return []string{
		fmt.Sprint("--initial-cluster-token=restored-", bump),
		fmt.Sprint("--bump-revision=", bump),
		"--mark-compacted",
	}
}

// RestoreSnapshot kills all members, restores each of them from the snapshot
// file at path, and waits until the new cluster is ready. The flags are passed
// to "etcdutl snapshot restore". Without any, the restore uses the original
// cluster token, so a cluster that was never reconfigured keeps its IDs.
func (c *Cluster) RestoreSnapshot(ctx context.Context, path string, flags ...string) error {
	for _, m := range c.Members {
		if err := errors.Join(m.Kill(), os.RemoveAll(m.DataDir)); err != nil {
			return err
		}
	}
	for _, m := range c.Members {
		m.ID = 0
		m.initialCluster = formatInitialCluster(c.Members)
		m.initialClusterState = "new"
		if err := m.restoreDataDir(ctx, path, flags...); err != nil {
			return err
		}
	}
	return c.StartAll(ctx)
}

// restoreDataDir creates the member's data directory from a snapshot file. The
// flags are passed to etcdutl, and override the defaults.
func (m *Member) restoreDataDir(ctx context.Context, snapshotPath string, flags ...string) error {
	etcdutl, err := binary.Etcdutl(ctx)
	if err != nil {
		return err
	}
	args := []string{
		"snapshot", "restore", snapshotPath,
		"--data-dir=" + m.DataDir,
		"--name=" + m.Name,
		"--initial-cluster=" + m.initialCluster,
		"--initial-advertise-peer-urls=" + m.PeerURL,
		"--initial-cluster-token=" + m.cluster.ip,
	}
	if out, err := exec.CommandContext(ctx, etcdutl, append(args, flags...)...).CombinedOutput(); err != nil {
		return fmt.Errorf("restore %s: %w: %s", m.Name, err, out)
	}
	return nil
}
