package trackrecord

import (
	"context"
	"fmt"
	"os"
	"path/filepath"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// reproduceRollback restarts all members from an older copy of their data
// directories. The members remain equal to each other, but acknowledged writes
// are lost. The control restarts them with their current data instead.
func reproduceRollback(ctx context.Context, t *trial) (string, error) {
	const key = "/rollback"
	if _, err := t.putRepeatedly(ctx, key, 10); err != nil {
		return "", err
	}
	backupDir := filepath.Join(t.test.TempDir(), "backup")
	if err := os.Mkdir(backupDir, 0o700); err != nil {
		return "", err
	}
	if err := t.Cluster.Backup(ctx, backupDir); err != nil {
		return "", err
	}
	acknowledged, err := t.writeAndWaitUntilRecorded(ctx, key)
	if err != nil {
		return "", err
	}

	if t.isControl {
		err = killAndRestartAll(ctx, t.Cluster)
	} else {
		err = t.Cluster.Restore(ctx, backupDir)
	}
	if err != nil {
		return "", err
	}
	return describeLostWrites(ctx, t.Cluster, acknowledged)
}

// writeAndWaitUntilRecorded writes key through Parallax after a restart of the
// members, and waits until Parallax has recorded that a quorum has the write, and
// has a record to verify after the next restart, unless there is only one member.
// It returns the revision of the write.
func (t *trial) writeAndWaitUntilRecorded(ctx context.Context, key string) (revision int64, err error) {
	// The client retries a get until it has reconnected, but not a put.
	if _, err := t.proxyClient.Get(ctx, key); err != nil {
		return 0, err
	}
	revision, err = t.putRepeatedly(ctx, key, 10)
	if err != nil {
		return 0, err
	}
	err = t.Parallax.WaitCheckpoint(ctx, t.parallaxStateDir(), func(c parallax.Checkpoint) bool {
		return c.QuorumRevision >= revision && (c.Record != nil || len(t.Cluster.Members) == 1)
	})
	return revision, err
}

// parallaxStateDir returns a directory that is removed together with the cluster.
func (t *trial) parallaxStateDir() string { return t.Cluster.Members[0].DataDir + "-parallax" }

// describeLostWrites describes a cluster whose revision is below an acknowledged
// one, and returns "" otherwise. It reads directly from the members, so that
// Parallax has to detect the loss without any further client request.
func describeLostWrites(ctx context.Context, c *cluster.Cluster, acknowledged int64) (string, error) {
	resp, err := c.Client().Get(ctx, "/unrelated")
	if err != nil || resp.Header.Revision >= acknowledged {
		return "", err
	}
	return fmt.Sprintf("revision %d, after a put at revision %d was acknowledged",
		resp.Header.Revision, acknowledged), nil
}

func killAndRestartAll(ctx context.Context, c *cluster.Cluster) error {
	for _, m := range c.Members {
		if err := m.Kill(); err != nil {
			return err
		}
	}
	return c.StartAll(ctx)
}
