package e2e

import (
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// TestStall_DefragmentationCancelsNoWatch compacts and then defragments each member, as
// routine maintenance does. Requests must move, but quiet watches must stay, because
// the revision from which they would resume is gone.
func TestStall_DefragmentationCancelsNoWatch(t *testing.T) {
	t.Parallel()
	minDuration := time.Duration(testSize(5, 15)) * time.Second
	c := startPatientCluster(t)
	populateKeys(t, c, "/large/", 32, 64<<10)
	p := startVerified(t, c.Endpoints())
	l := startEvenLoad(t, c, p, c.Members[0], load.ConditionalOptions{Clients: 6, Caches: 6})

	putNumberedKeys(t, c, "/unwatched/", 2)
	revision, err := c.Put(t.Context(), "/last", "v")
	harness.Must(t, err)
	_, err = c.Client().Compact(t.Context(), revision, clientv3.WithCompactPhysical())
	harness.Must(t, err, c.WaitApplied(t.Context()))

	for _, m := range c.Members {
		client := connectToMember(t, p, m)
		finish, startedAt := startBlockedDefrag(t, m), time.Now()
		harness.Eventually(t, "requests to leave "+m.Name, func() bool {
			id, err := servingMemberID(t.Context(), client)
			return err == nil && id != m.ID
		})
		wait.Sleep(t.Context(), minDuration-time.Since(startedAt))
		finish()
	}
	if harm := finishLoad(t, l); harm.CanceledWatches > 0 || harm.StaleEntries > 0 {
		t.Errorf("%d watches were canceled, and %d cache entries are stale", harm.CanceledWatches, harm.StaleEntries)
	}
}

// leaseOutage returns the duration of a fault that outlasts a lease of ten seconds.
func leaseOutage() time.Duration { return time.Duration(testSize(15, 30)) * time.Second }

// TestStall_DefragmentationExpiresNoLease checks that keepalive streams, unlike
// watches, leave a member that is stalled.
func TestStall_DefragmentationExpiresNoLease(t *testing.T) {
	t.Parallel()
	c := startPatientCluster(t)
	populateKeys(t, c, "/large/", 32, 64<<10)
	p := startVerified(t, c.Endpoints())
	m := pickFollower(t, c)
	l := startEvenLoad(t, c, p, c.OtherMembers(m)[0], load.ConditionalOptions{
		Clients: 12, Leases: 12, Caches: 12, ListsPerSecond: 12, Timeout: 10 * time.Second,
	})

	finish := startBlockedDefrag(t, m)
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

	harness.Must(t, m.Pause())
	wait.Sleep(t.Context(), leaseOutage())
	if harm := finishLoad(t, l); harm.LostLeases > 0 {
		t.Errorf("%d leases are lost", harm.LostLeases)
	}
}
