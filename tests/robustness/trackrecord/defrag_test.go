package trackrecord

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
)

// trigger14685 triggers etcd issue 14685. Before it defragments, etcd 3.5.5
// commits the applied entries to its database without saving the consistent
// index. A member that is killed during the defragmentation therefore applies
// those entries a second time. That affects only the entries since the last
// periodic commit, which is at most 100 ms old.
var trigger14685 = trigger{
	// Defragmentation commits its copy of the database every 10,000 keys. Write
	// enough keys for several commits, so that the member can be killed between
	// two of them.
	filler:  load.KeySet{Prefix: "/fill/", Count: 32_000, ValueSize: 100},
	attempt: crashDuringDefragUnderLoad,
}

// crashDuringDefragUnderLoad kills m during a defragmentation while clients
// write as fast as they can, and then restarts it.
func crashDuringDefragUnderLoad(ctx context.Context, t *trial, m *cluster.Member) error {
	const numWriters, keysPerWriter = 4, 5
	peerClient := t.Cluster.OtherMembers(m)[0].Client()
	stress := load.Start(ctx)
	defer stress.Stop()
	for i := range numWriters {
		stress.Go(0, load.Put(peerClient, fmt.Sprintf("%s%d/", stressPrefix, i), keysPerWriter))
	}
	if err := stress.WaitForRequests(ctx, 200); err != nil {
		return err
	}

	if err := killDuringDefrag(ctx, m); err != nil {
		return err
	}
	stress.Stop()
	return t.restartAfterCrash(ctx, m)
}

// missedPrefix is the prefix of the key that the member in reproduce20271 loses.
const missedPrefix = "/missed/"

// reproduce20271 reproduces etcd issue 20271. If a member installs a raft snapshot
// during a defragmentation, the copy of the old database then replaces the new file.
// The member serves correct data from the unlinked file until it restarts.
func reproduce20271(ctx context.Context, t *trial) error {
	m := t.chosenMember()
	filler := load.KeySet{Prefix: "/fill/", Count: 1000, ValueSize: 1000}
	if err := filler.Populate(ctx, m.Client()); err != nil {
		return err
	}
	if _, err := partitionAndTruncateLogs(ctx, t, m, missedPrefix+"key"); err != nil {
		return err
	}
	if err := installSnapshotDuringDefrag(ctx, t, m); err != nil {
		return err
	}
	if err := t.verifyDiagnosis(ctx, m); err != nil {
		return fmt.Errorf("before the restart: %w", err)
	}
	return t.restartAndVerify(ctx, m)
}

// installSnapshotDuringDefrag ends the partition of m while m is being defragmented.
func installSnapshotDuringDefrag(ctx context.Context, t *trial, m *cluster.Member) error {
	finishDefrag := harness.StartBlockedDefrag(t.test, m)
	if err := waitForDefragCommit(ctx, m, nil); err != nil {
		return err
	}
	t.peers.setLinksOf(t.Cluster, m, linkUp)
	lastStep := "restoring mvcc store"
	if t.isControl {
		lastStep = "applying snapshot" // a fixed member then waits for the defragmentation
	}
	if err := waitForLog(ctx, m, lastStep); err != nil {
		return err
	}
	finishDefrag()
	return errors.Join(waitForLog(ctx, m, "closed old backend file"), waitForSnapshot(ctx, t.Cluster, m))
}

// killDuringDefrag starts a defragmentation of m and kills m while it is in
// progress. If the defragmentation finishes too quickly, m is killed right
// after it instead.
func killDuringDefrag(ctx context.Context, m *cluster.Member) error {
	rpcCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	defragDone := make(chan struct{})
	go func() {
		defer close(defragDone)
		// The RPC is expected to fail when the member is killed. If it fails
		// for another reason, the caller notices that the bug was not
		// reproduced.
		_, _ = pb.NewMaintenanceClient(m.Client().ActiveConnection()).Defragment(rpcCtx, &pb.DefragmentRequest{})
	}()

	err := waitForDefragCommit(ctx, m, defragDone)
	err = errors.Join(err, m.Kill())
	cancel()
	<-defragDone
	return err
}

// waitForDefragCommit waits until the running defragmentation has committed
// part of the new database file, or until defragDone is closed.
func waitForDefragCommit(ctx context.Context, m *cluster.Member, defragDone <-chan struct{}) error {
	ticker := time.NewTicker(time.Millisecond)
	defer ticker.Stop()
	for {
		tempFiles, err := defragTempFiles(m)
		if err != nil {
			return err
		}
		for _, path := range tempFiles {
			if hasCommittedTxn(path) {
				return nil
			}
		}

		select {
		case <-defragDone:
			return nil
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-ticker.C:
		}
	}
}

// defragTempFiles returns the temporary database files of m's running or
// interrupted defragmentations. The file is named db.tmp, with an additional
// suffix since etcd 3.4.4.
func defragTempFiles(m *cluster.Member) ([]string, error) {
	return filepath.Glob(m.DBPath() + ".tmp*")
}

// hasCommittedTxn reports whether a write transaction has been committed to the
// newly created bbolt file at path. The first transaction has the ID 2 and is
// recorded in the first meta page.
func hasCommittedTxn(path string) bool {
	const (
		metaTxIDOffset = 64
		firstTxID      = 2
	)
	file, err := os.Open(path)
	if err != nil {
		return false
	}
	defer file.Close()

	txID := make([]byte, 8)
	_, err = file.ReadAt(txID, metaTxIDOffset)
	return err == nil && binary.LittleEndian.Uint64(txID) >= firstTxID
}
