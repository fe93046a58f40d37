package trackrecord

import (
	"context"
	"errors"
	"fmt"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
)

const (
	// snapshotCountFlag makes members truncate their raft logs frequently.
	snapshotCountFlag = "--snapshot-count=250"

	// entriesToRequireSnapshot exceeds the sum of the snapshot count and the
	// 5,000 entries that etcd keeps for slow followers.
	entriesToRequireSnapshot = 5500

	// futureRevisionDistance is how far ahead of the cluster a watch on a
	// future revision starts.
	futureRevisionDistance = 10
)

// attempt15220 requests a progress notification for a watch that has not yet
// received its past events. An affected member responds immediately with its
// current revision. The attempt fails if the member, which serves such watches
// every 100 ms, sends the events before it receives the request.
func attempt15220(ctx context.Context, t *trial) (string, error) {
	const key = "/15220"
	revision, err := t.putRepeatedly(ctx, key, 1)
	if err != nil {
		return "", err
	}
	s, err := openWatch(ctx, t.proxyClient, key, revision)
	if err != nil {
		return "", err
	}
	if err := s.requestProgress(); err != nil {
		return "", err
	}

	first, err := s.Recv()
	if err != nil || !isProgressNotification(first) {
		return "", err
	}
	eventRevision, err := s.nextEventRevision()
	if err != nil || eventRevision > first.Header.Revision {
		return "", err
	}
	return fmt.Sprintf("a progress notification for revision %d, then an event at revision %d",
		first.Header.Revision, eventRevision), nil
}

// reproduce15271 makes a member install a snapshot while it serves a watch. An
// affected member does not record which events it has sent to an up-to-date
// watch, so it sends all of them again.
func reproduce15271(ctx context.Context, t *trial) (string, error) {
	const key = "/15271"
	s, err := openWatch(ctx, t.proxyClient, key, 0)
	if err != nil {
		return "", err
	}
	if _, err := t.putRepeatedly(ctx, key, 1); err != nil {
		return "", err
	}
	before, err := s.nextEventRevision()
	if err != nil {
		return "", err
	}

	if err := partitionUntilSnapshot(ctx, t, t.chosenMember(), key); err != nil {
		return "", err
	}
	after, err := s.nextEventRevision()
	if err != nil || after > before {
		return "", err
	}
	return fmt.Sprintf("the event at revision %d twice", after), nil
}

// reproduce20221Progress requests a progress notification for a watch that
// starts at a future revision. An affected member responds with its current
// revision. A client that resumes from there receives events that precede its
// start revision.
func reproduce20221Progress(ctx context.Context, t *trial) (string, error) {
	const key = "/20221"
	s, startRevision, err := openFutureWatch(ctx, t, key)
	if err != nil {
		return "", err
	}
	if err := s.requestProgress(); err != nil {
		return "", err
	}

	// A member handles the requests of a stream in order, so the confirmation
	// of another watch shows that it has handled the progress request. After
	// that, the writes give the stream a response on every etcd version.
	if err := s.requestWatch(key+"/unused", 0); err != nil {
		return "", err
	}
	resp, err := s.Recv()
	if err == nil && resp.Created {
		if _, err := t.putRepeatedly(ctx, key, futureRevisionDistance); err != nil {
			return "", err
		}
		resp, err = s.Recv()
	}
	if err != nil || !isProgressNotification(resp) || resp.Header.Revision >= startRevision-1 {
		return "", err
	}
	return fmt.Sprintf("a progress notification for revision %d, on a watch from revision %d",
		resp.Header.Revision, startRevision), nil
}

// reproduce20221Snapshot makes a member install a snapshot while it serves a
// watch that starts at a future revision. An affected member resets the start
// of the watch to its current revision.
func reproduce20221Snapshot(ctx context.Context, t *trial) (string, error) {
	const key = "/20221"
	s, startRevision, err := openFutureWatch(ctx, t, key)
	if err != nil {
		return "", err
	}
	if err := partitionUntilSnapshot(ctx, t, t.chosenMember(), key); err != nil {
		return "", err
	}
	if _, err := t.putRepeatedly(ctx, key, futureRevisionDistance); err != nil {
		return "", err
	}
	revision, err := s.nextEventRevision()
	if err != nil || revision >= startRevision {
		return "", err
	}
	return fmt.Sprintf("an event at revision %d, on a watch from revision %d", revision, startRevision), nil
}

func openFutureWatch(ctx context.Context, t *trial, key string) (s watchStream, startRevision int64, err error) {
	revision, err := t.putRepeatedly(ctx, key, 1)
	if err != nil {
		return s, 0, err
	}
	startRevision = revision + futureRevisionDistance
	s, err = openWatch(ctx, t.proxyClient, key, startRevision)
	return s, startRevision, err
}

// partitionUntilSnapshot partitions m until it needs a snapshot, and writes key
// once in that time. It returns when m has installed the snapshot and has resumed
// its watches.
func partitionUntilSnapshot(ctx context.Context, t *trial, m *cluster.Member, key string) error {
	revision, err := partitionAndTruncateLogs(ctx, t, m, key)
	if err != nil {
		return err
	}
	t.peers.setLinksOf(t.Cluster, m, linkUp)
	if err := waitForSnapshot(ctx, t.Cluster, m); err != nil {
		return err
	}
	return waitForWatchSync(ctx, m.Client(), key, revision)
}

// partitionAndTruncateLogs disconnects m from its peers, writes key, and makes the
// peers truncate their raft logs. It returns the revision of the write.
func partitionAndTruncateLogs(ctx context.Context, t *trial, m *cluster.Member, key string) (int64, error) {
	leader := t.Cluster.OtherMembers(m)[0]
	if err := errors.Join(t.Cluster.MoveLeader(ctx, leader), t.Cluster.WaitApplied(ctx)); err != nil {
		return 0, err
	}
	t.peers.setLinksOf(t.Cluster, m, linkDown)
	put, err := leader.Client().Put(ctx, key, "partitioned")
	if err != nil {
		return 0, err
	}

	const numWriters = 100
	return put.Header.Revision, runConcurrently(numWriters, func(int) error {
		for range entriesToRequireSnapshot / numWriters {
			if err := addRaftEntry(ctx, leader); err != nil {
				return err
			}
		}
		return nil
	})
}

// waitForSnapshot waits until m has installed a raft snapshot and accepts writes.
func waitForSnapshot(ctx context.Context, c *cluster.Cluster, m *cluster.Member) error {
	if err := waitForMemberMetric(ctx, m, "etcd_network_snapshot_receive_success"); err != nil {
		return err
	}
	// After a snapshot, a member rejects writes with "too many requests" until
	// it has applied another entry.
	return errors.Join(addRaftEntry(ctx, c.OtherMembers(m)[0]), c.WaitApplied(ctx))
}

// addRaftEntry deletes a missing key, which does not advance the revision.
func addRaftEntry(ctx context.Context, via *cluster.Member) error {
	_, err := via.Client().Delete(ctx, "/missing")
	return err
}
