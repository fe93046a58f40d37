package e2e

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// stalledGrace is how long Parallax leaves watches on a stalled member.
const stalledGrace = 10 * time.Second

// TestStall_DefragmentationCancelsNoWatch compacts and then defragments each member, as
// routine maintenance does. Requests must move, but quiet watches must stay, because
// the revision from which they would resume is gone.
func TestStall_DefragmentationCancelsNoWatch(t *testing.T) {
	t.Parallel()
	harness.RepeatIfSkipped(t, testDefragmentationCancelsNoWatch)
}

func testDefragmentationCancelsNoWatch(t *testing.T) {
	c := startPatientCluster(t)
	populateKeys(t, c, "/large/", 32, 64<<10)
	p := startVerified(t, c.Endpoints())
	l := startEvenLoad(t, c, p, c.Members[0], load.ConditionalOptions{Clients: 6, Caches: 6})

	compactPastQuietWatches(t, c)
	for _, m := range c.Members {
		defragmentBriefly(t, c, p, m, 4*time.Second)
	}
	if harm := finishLoad(t, l); harm.CanceledWatches > 0 || harm.StaleEntries > 0 {
		t.Errorf("%d watches were canceled, and %d cache entries are stale", harm.CanceledWatches, harm.StaleEntries)
	}
}

// TestStall_DefragmentationEndsNoCampaign stalls a member between two renewals of a session.
// The idle keepalive stream must not take the candidate's quiet watch to another member.
func TestStall_DefragmentationEndsNoCampaign(t *testing.T) {
	t.Parallel()
	harness.RepeatIfSkipped(t, testDefragmentationEndsNoCampaign)
}

func testDefragmentationEndsNoCampaign(t *testing.T) {
	const renewalInterval = 20 * time.Second
	c := startPatientCluster(t)
	populateKeys(t, c, "/large/", 32, 64<<10)
	p := startVerified(t, c.Endpoints())
	m := pickFollower(t, c)
	client, startedAt := connectToMember(t, p, m), time.Now()
	campaign, err := load.StartCampaign(t.Context(), client, c.Client(), "/election")
	require.NoError(t, err)

	compactPastQuietWatches(t, c)
	defragmentBriefly(t, c, p, m, 4*time.Second)
	if time.Since(startedAt) >= renewalInterval {
		t.Skip("the steps took so long that a renewal may have fallen into the stall")
	}
	if err := campaign.Finish(t.Context()); err != nil {
		t.Errorf("the campaign failed: %v", err)
	}
}

// TestStall_DefragmentationLeavesNoLockBehind has three clients contend for locks while their member
// stalls. The proxy must not close their connections, even if they ask for progress and their watches move.
// A Lock whose transaction fails in flight leaves a key that holds the lock until the session ends.
func TestStall_DefragmentationLeavesNoLockBehind(t *testing.T) {
	t.Parallel()
	for _, asksForProgress := range []bool{false, true} {
		t.Run(fmt.Sprint("progress=", asksForProgress), func(t *testing.T) {
			t.Parallel()
			harness.RepeatIfSkipped(t, func(t *testing.T) { testDefragmentationLeavesNoLockBehind(t, asksForProgress) })
		})
	}
}

func testDefragmentationLeavesNoLockBehind(t *testing.T, asksForProgress bool) {
	// The lease is so long that no renewal falls into the stall. An unanswered renewal would
	// close the connection.
	const numClients, leaseSeconds, locksPerSecond = 3, 3600, 5
	ctx := t.Context()
	c := startPatientCluster(t)
	populateKeys(t, c, "/large/", 32, 64<<10)
	p := startVerified(t, c.Endpoints())
	m := pickFollower(t, c)
	var sessions []*concurrency.Session
	for range numClients {
		client := connectToMember(t, p, m)
		session, err := concurrency.NewSession(client, concurrency.WithTTL(leaseSeconds))
		require.NoError(t, err)
		sessions = append(sessions, session)
		// This watch keeps the client's Watch stream on m, so the watches of Lock go there too.
		created := <-client.Watch(ctx, "/config", clientv3.WithCreatedNotify())
		require.True(t, created.Created)
		if asksForProgress {
			keepAskingForProgress(t, client)
		}
	}

	locks := load.Start(ctx)
	defer locks.Stop()
	locks.Timeout = harness.WaitTimeout
	locks.GoAtRate(locksPerSecond, load.Forever, func(ctx context.Context, n int) error {
		var contenders errgroup.Group
		for _, session := range sessions {
			contenders.Go(func() error {
				mutex := concurrency.NewMutex(session, fmt.Sprint("/locks/", n))
				if err := mutex.Lock(ctx); err != nil {
					return err
				}
				return mutex.Unlock(ctx)
			})
		}
		return contenders.Wait()
	})
	require.NoError(t, locks.WaitForRequests(ctx, locksPerSecond))
	defragmentBriefly(t, c, p, m, 5*time.Second)
	locks.Finish()

	left, err := c.Client().Get(ctx, "/locks/", clientv3.WithPrefix(), clientv3.WithCountOnly())
	require.NoError(t, err)
	assert.Zero(t, left.Count, "lock keys were left behind")
	assert.NoError(t, locks.Err())
}

// compactPastQuietWatches discards the revisions from which the open watches would resume.
func compactPastQuietWatches(t *testing.T, c *cluster.Cluster) {
	t.Helper()
	// etcd itself would cancel a new watch that has not caught up yet.
	for _, m := range c.Members {
		harness.Eventually(t, "the watches on "+m.Name+" to catch up", func() bool {
			return harness.MemberMetrics(t, c, m)["etcd_debugging_mvcc_slow_watcher_total"] == 0
		})
	}
	putNumberedKeys(t, c, "/unwatched/", 2)
	revision, err := c.Put(t.Context(), "/last", "v")
	require.NoError(t, err)
	_, err = c.Client().Compact(t.Context(), revision, clientv3.WithCompactPhysical())
	require.NoError(t, err)
	require.NoError(t, c.WaitApplied(t.Context()))
}

// defragmentBriefly defragments m for the given duration, or until requests have left it if that
// is later. It skips the test if a slow host has made that last long enough for watches to leave too.
func defragmentBriefly(
	t *testing.T, c *cluster.Cluster, p *parallax.Process, m *cluster.Member, duration time.Duration,
) {
	t.Helper()
	stalls := harness.MonitorStalls(t, c.OtherMembers(m)...)
	client, startedAt := connectToMember(t, p, m), time.Now()
	finish := harness.StartBlockedDefrag(t, m)
	waitForRequestsToLeave(t, client, m)
	wait.Sleep(t.Context(), duration-time.Since(startedAt))
	finish()
	harness.Eventually(t, m.Name+" to pass a probe", func() bool { return !isUnhealthy(t, p, m.ClientURL) })
	if time.Since(startedAt) >= stalledGrace {
		harness.SkipIfStalled(t, stalls, time.Second) // enough to fail a probe
	}
}

// leaseOutage returns the duration of a fault that outlasts a lease of ten seconds.
func leaseOutage() time.Duration { return time.Duration(testSize(15, 30)) * time.Second }

// TestStall_DefragmentationExpiresNoLease checks that a connection with an unanswered
// renewal leaves a stalled member before [stalledGrace] has passed.
func TestStall_DefragmentationExpiresNoLease(t *testing.T) {
	t.Parallel()
	c := startPatientCluster(t)
	populateKeys(t, c, "/large/", 32, 64<<10)
	p := startVerified(t, c.Endpoints())
	m := pickFollower(t, c)
	l := startEvenLoad(t, c, p, c.OtherMembers(m)[0], load.ConditionalOptions{
		Clients: 12, Leases: 12, Caches: 12, ListsPerSecond: 12, Timeout: 10 * time.Second,
	})

	finish := harness.StartBlockedDefrag(t, m)
	wait.Sleep(t.Context(), leaseOutage())
	finish()
	if harm := finishLoad(t, l); harm.LostLeases > 0 {
		t.Errorf("%d leases are lost", harm.LostLeases)
	}
}

// TestStall_SilentMemberExpiresNoLease pauses a follower, which then responds to neither
// clients nor peers. Reads that will never be answered must not keep the connections,
// and with them the keepalive streams, on that member.
func TestStall_SilentMemberExpiresNoLease(t *testing.T) {
	t.Parallel()
	const numClients = 24
	c := startPatientCluster(t)
	p := startVerified(t, c.Endpoints())
	m := pickFollower(t, c)
	l := startEvenLoad(t, c, p, c.OtherMembers(m)[0], load.ConditionalOptions{
		Clients: numClients, Leases: numClients, ListsPerSecond: numClients, Timeout: 10 * time.Second,
	})
	waitForResponses(t, l, numClients)

	require.NoError(t, m.Pause())
	wait.Sleep(t.Context(), leaseOutage())
	if harm := finishLoad(t, l); harm.LostLeases > 0 {
		t.Errorf("%d leases are lost", harm.LostLeases)
	}
}
