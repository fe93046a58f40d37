package trackrecord

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// reproduce18089 compacts at the revision of a deletion, and then watches from
// that revision. An affected member has removed the tombstone, so it omits the
// event.
func reproduce18089(ctx context.Context, t *trial) (string, error) {
	const key = "/18089"
	if _, err := t.putRepeatedly(ctx, key, 1); err != nil {
		return "", err
	}
	deletion, err := t.proxyClient.Delete(ctx, key)
	if err != nil {
		return "", err
	}
	revision := deletion.Header.Revision
	if _, err := t.putRepeatedly(ctx, key, 1); err != nil {
		return "", err
	}
	if _, err := t.proxyClient.Compact(ctx, revision, clientv3.WithCompactPhysical()); err != nil {
		return "", err
	}
	return t.watchForGap(ctx, key, revision)
}

// watchForGap watches key from the revision of one of its events, and describes the
// gap if the watch begins with a later event.
func (t *trial) watchForGap(ctx context.Context, key string, revision int64) (string, error) {
	s, err := openWatch(ctx, t.proxyClient, key, revision)
	if err != nil {
		return "", err
	}
	first, err := s.nextEventRevision()
	if err != nil {
		return "", err
	}
	return describeGap(revision, first), nil
}

// reproduce19179 kills a member after a compaction has removed all records of a key
// except for its tombstone. An affected member leaves such a key out of its index when
// it restarts, so the resumed compaction removes the tombstone too.
func reproduce19179(ctx context.Context, t *trial) (string, error) {
	const key = "/19179"
	m := t.chosenMember()
	// The compaction stalls after its first batch, which consists of the two puts.
	m.Flags = []string{"--experimental-compaction-batch-limit=2", "--experimental-compaction-sleep-interval=1h"}
	if err := errors.Join(t.Cluster.MoveLeader(ctx, t.Cluster.OtherMembers(m)[0]), m.Restart(ctx)); err != nil {
		return "", err
	}
	m.Flags = nil
	if err := t.WaitMembersUp(ctx); err != nil {
		return "", err
	}

	if _, err := t.putRepeatedly(ctx, key, 2); err != nil {
		return "", err
	}
	deletion, err := t.proxyClient.Delete(ctx, key)
	if err != nil {
		return "", err
	}
	revision := deletion.Header.Revision
	if err := t.waitForReferenceWatch(ctx, revision); err != nil {
		return "", err
	}
	if _, err := t.proxyClient.Compact(ctx, revision); err != nil {
		return "", err
	}
	const batchesMetric = "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds_count"
	if err := errors.Join(waitForMemberMetric(ctx, m, batchesMetric), m.Kill(), m.Start(ctx)); err != nil {
		return "", err
	}
	if err := errors.Join(waitForCompaction(ctx, m), t.waitUntilWatchesAreChecked(ctx)); err != nil {
		return "", err
	}
	if _, err := t.putRepeatedly(ctx, key, 1); err != nil {
		return "", err
	}
	return t.watchForGap(ctx, key, revision)
}

// waitUntilWatchesAreChecked opens watches until Parallax checks the completeness of
// one. It ignores those that begin before it has reconnected to a restarted member.
func (t *trial) waitUntilWatchesAreChecked(ctx context.Context) error {
	const key = "/checked"
	return t.Parallax.WaitMetrics(ctx, "Parallax to check a watch", func(samples map[string]float64) bool {
		if revision, err := t.putRepeatedly(ctx, key, 1); err == nil {
			_, _ = t.watchForGap(ctx, key, revision) // a failure only leads to another attempt
		}
		return parallax.CheckRulesRan(samples, parallax.WatchCompleteness) == nil
	})
}

// attempt17529 resumes a watch from a compacted revision, on a stream that the
// client has stopped reading. The member cannot queue the compaction error, and
// an affected member then continues the watch at its current revision.
func attempt17529(ctx context.Context, t *trial) (string, error) {
	const key, busyKey = "/17529", "/17529-busy"

	// A fixed flow control window limits how much the member can send.
	const windowSize = 64 << 10
	slowClient, err := cluster.Connect([]string{t.Parallax.ClientURL}, nil, grpc.WithStaticStreamWindowSize(windowSize))
	if err != nil {
		return "", err
	}
	defer closeClient(slowClient)
	s, err := openWatch(ctx, slowClient, busyKey, 0)
	if err != nil {
		return "", err
	}

	// The large values exhaust the window, and the small ones fill the member's
	// queue of 128 responses.
	for range 3 {
		if _, err := t.proxyClient.Put(ctx, busyKey, strings.Repeat("v", 3*windowSize)); err != nil {
			return "", err
		}
	}
	if _, err := t.putRepeatedly(ctx, busyKey, 150); err != nil {
		return "", err
	}

	compactRevision, err := t.putRepeatedly(ctx, key, 2)
	if err != nil {
		return "", err
	}
	if _, err := t.proxyClient.Compact(ctx, compactRevision); err != nil {
		return "", err
	}
	startRevision := compactRevision - 1
	if err := s.requestWatch(key, startRevision); err != nil {
		return "", err
	}
	if err := waitForWatchSync(ctx, slowClient, key, compactRevision); err != nil {
		return "", err
	}
	if _, err := t.putRepeatedly(ctx, key, 1); err != nil {
		return "", err
	}

	resp, err := s.receiveUntil(func(resp *pb.WatchResponse) bool {
		return resp.CompactRevision != 0 || (hasEvents(resp) && string(resp.Events[0].Kv.Key) == key)
	})
	if err != nil || resp.CompactRevision != 0 {
		return "", err
	}
	return describeGap(startRevision, resp.Events[0].Kv.ModRevision), nil
}

// attempt20693 watches from a past revision while another client watches from
// revision -1. An affected member that has never been compacted reads the past
// events for both watches from revision -1, and finds none. The attempt fails
// if the member, which serves such watches every 100 ms, does so between the
// two requests.
func attempt20693(ctx context.Context, t *trial) (string, error) {
	const key = "/20693"
	revision, err := t.putRepeatedly(ctx, key, 1)
	if err != nil {
		return "", err
	}
	// A reference watch that is still catching up would miss the same event.
	if err := t.waitForReferenceWatch(ctx, revision); err != nil {
		return "", err
	}
	if _, err := openWatch(ctx, t.Cluster.Client(), "/unrelated", -1); err != nil {
		return "", err
	}
	s, err := openWatch(ctx, t.proxyClient, key, revision)
	if err != nil {
		return "", err
	}

	// Only a later event shows the client that an event is missing.
	traffic := load.Start(ctx)
	defer traffic.Stop()
	traffic.Go(50*time.Millisecond, func(ctx context.Context, _ int) error {
		_, err := t.putRepeatedly(ctx, key, 1)
		return err
	})
	first, err := s.nextEventRevision()
	if err != nil {
		return "", err
	}
	return describeGap(revision, first), nil
}

func (t *trial) waitForReferenceWatch(ctx context.Context, revision int64) error {
	return t.Parallax.WaitMetrics(ctx, "the reference watch to catch up", func(samples map[string]float64) bool {
		return parallax.Sum(samples, "parallax_reference_watch_revision") >= float64(revision)
	})
}

// describeGap describes a watch whose first event was at revision got, although
// there was one at revision want. It returns "" if they are equal.
func describeGap(want, got int64) string {
	if got == want {
		return ""
	}
	return fmt.Sprintf("the event at revision %d, without the one at revision %d", got, want)
}
