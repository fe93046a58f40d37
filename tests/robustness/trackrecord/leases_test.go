package trackrecord

import (
	"context"
	"errors"
	"fmt"
	"os/exec"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// expiredPrefix is the prefix of the key whose lease expires in expireKey.
const expiredPrefix = "/expired/"

// reproduce11689 reproduces etcd issue 11689, which occurs during an upgrade
// from 3.2 to 3.3 with authentication enabled. A 3.3 member revokes a lease
// only for a user that may write the lease's keys. Before 3.2.31, a 3.2 leader
// attaches no user when it revokes an expired lease, so the upgraded member
// rejects the revocation and keeps the keys.
//
// Parallax is only expected to report the keys. Before etcd 3.4, the Status RPC
// does not return the applied index, which Parallax needs to compare revisions
// and leases.
func reproduce11689(ctx context.Context, t *trial) error {
	leader, upgraded, err := upgradeFollower(ctx, t)
	if err != nil {
		return err
	}

	t.startProxy()
	// Surround the leased key with other keys, because Parallax does not compare
	// a range read that returned no keys.
	for _, neighbor := range []string{"a", "z"} {
		if _, err := t.Cluster.Put(ctx, expiredPrefix+neighbor, "v"); err != nil {
			return err
		}
	}
	if err := t.startTraffic(ctx, expiredPrefix); err != nil {
		return err
	}
	if err := expireKey(ctx, leader); err != nil {
		return err
	}

	t.markDetectable(upgraded)
	return t.verifyReports(ctx)
}

// reproduce11689BeforeStart starts Parallax after the lease has expired. These versions
// allow no restart check, so the first clients must not wait for one. Their few writes take the
// upgraded member past the revision of the deletion, which reveals the key.
func reproduce11689BeforeStart(ctx context.Context, t *trial) error {
	etcdctl, err := binary.Etcdctl(ctx)
	if err != nil {
		return err
	}
	leader, upgraded, err := upgradeFollower(ctx, t)
	if err != nil {
		return err
	}
	if err := expireKey(ctx, leader); err != nil {
		return err
	}

	t.startProxy()
	for _, key := range []string{"/a", "/b", "/c"} {
		for _, args := range [][]string{{"put", key, "v"}, {"get", key}} {
			args = append(args, "--endpoints="+t.Parallax.ClientURL, "--dial-timeout=1m", "--command-timeout=1m")
			if output, err := exec.CommandContext(ctx, etcdctl, args...).CombinedOutput(); err != nil {
				return fmt.Errorf("etcdctl %v: %w: %s", args, err, output)
			}
		}
	}
	if waits := harness.SumMetric(t.test, t.Parallax, parallax.RestartCheckWaitsMetric); waits > 0 {
		t.test.Errorf("%v connections waited for a check that etcd %s does not allow", waits, t.testCase.version)
	}

	t.markDetectable(upgraded)
	return t.verifyReports(ctx)
}

// upgradeFollower restarts one follower with the test case's upgradeVersion.
func upgradeFollower(ctx context.Context, t *trial) (leader, upgraded *cluster.Member, err error) {
	leader, err = t.Cluster.Leader(ctx)
	if err != nil {
		return nil, nil, err
	}
	upgraded = t.Cluster.OtherMembers(leader)[testutil.Seed(0)%2]
	if err := upgraded.Stop(); err != nil {
		return nil, nil, err
	}
	upgraded.Version = t.testCase.upgradeVersion
	return leader, upgraded, upgraded.Start(ctx)
}

// expireKey writes a key with a short lease, and waits until the leader has deleted it.
func expireKey(ctx context.Context, leader *cluster.Member) error {
	const (
		leasedKey       = expiredPrefix + "key"
		leaseTTLSeconds = 2
	)
	lease, err := leader.Client().Grant(ctx, leaseTTLSeconds)
	if err != nil {
		return err
	}
	if _, err := leader.Client().Put(ctx, leasedKey, "v", clientv3.WithLease(lease.ID)); err != nil {
		return err
	}
	return wait.Until(ctx, "the lease to expire", func() error {
		resp, err := leader.Get(ctx, leasedKey, 0)
		if err == nil && resp.Count > 0 {
			return errors.New("the leased key still exists")
		}
		return err
	})
}

// revokedPrefix is the prefix of the key whose lease is revoked in reproduce12535.
const revokedPrefix = "/revoked/"

// reproduce12535 reproduces etcd issue 12535. Up to etcd 3.5.2, a member does not
// load leases with negative IDs when it starts. It therefore keeps their keys when
// they are revoked.
func reproduce12535(ctx context.Context, t *trial) error {
	const leaseID, leaseTTLSeconds = -7, 600
	m := t.chosenMember()
	client := t.Cluster.OtherMembers(m)[0].Client()
	grant := &pb.LeaseGrantRequest{ID: leaseID, TTL: leaseTTLSeconds}
	if _, err := pb.NewLeaseClient(client.ActiveConnection()).LeaseGrant(ctx, grant); err != nil {
		return err
	}
	if _, err := client.Put(ctx, revokedPrefix+"key", "v", clientv3.WithLease(leaseID)); err != nil {
		return err
	}
	if err := errors.Join(t.Cluster.WaitApplied(ctx), m.Restart(ctx)); err != nil {
		return err
	}

	t.startProxy()
	if err := t.startTraffic(ctx, revokedPrefix); err != nil {
		return err
	}
	if _, err := client.Revoke(ctx, leaseID); err != nil {
		return err
	}
	t.markDetectable(m)
	return t.verifyReports(ctx)
}

// reproduce11613 reproduces etcd issue 11613. Up to etcd 3.4.3, a
// defragmentation reuses the temporary file that an interrupted one left
// behind. Leases that were revoked in between are still in that file, and
// reappear when the member next loads its database.
func reproduce11613(ctx context.Context, t *trial) error {
	m := t.chosenMember()
	// Defragmentation commits its copy every 10,000 records, and copies leases
	// after keys. With 9,600 keys and 1,000 leases, the first commit therefore
	// contains some of the leases.
	filler := load.KeySet{Prefix: "/fill/", Count: 9_600, ValueSize: 100}
	if err := filler.Populate(ctx, m.Client()); err != nil {
		return err
	}
	const numLeases, leaseTTLSeconds = 1000, 600
	leaseIDs := make([]clientv3.LeaseID, numLeases)
	err := runConcurrently(numLeases, func(i int) error {
		lease, err := m.Client().Grant(ctx, leaseTTLSeconds)
		if err == nil {
			leaseIDs[i] = lease.ID
		}
		return err
	})
	if err != nil {
		return err
	}

	if err := leaveDefragTempFile(ctx, m); err != nil {
		return err
	}
	err = runConcurrently(numLeases, func(i int) error {
		_, err := m.Client().Revoke(ctx, leaseIDs[i])
		return err
	})
	if err != nil {
		return err
	}
	// Write a key to persist the consistent index. Otherwise the member would
	// apply the revocations again after its restart.
	if _, err := t.Cluster.Put(ctx, "/last", "v"); err != nil {
		return err
	}
	if err := t.Cluster.WaitApplied(ctx); err != nil {
		return err
	}

	if _, err := m.Client().Defragment(ctx, m.ClientURL); err != nil {
		return err
	}
	if err := m.Restart(ctx); err != nil {
		return err
	}
	resp, err := m.Client().Leases(ctx)
	if err != nil {
		return err
	}
	if len(resp.Leases) == 0 && !t.isControl {
		return fmt.Errorf("not reproduced: no revoked lease reappeared on %s", m.Name)
	}

	t.startProxy()
	t.markDetectable(m)
	if err := t.startTraffic(ctx, trafficPrefix); err != nil {
		return err
	}
	return t.verifyReports(ctx)
}

// leaveDefragTempFile kills m during a defragmentation and restarts it. It
// retries until the interrupted defragmentation has left its temporary database
// file behind.
func leaveDefragTempFile(ctx context.Context, m *cluster.Member) error {
	const maxAttempts = 5
	for range maxAttempts {
		if err := killDuringDefrag(ctx, m); err != nil {
			return err
		}
		tempFiles, err := defragTempFiles(m)
		if err != nil {
			return err
		}
		if err := m.Start(ctx); err != nil {
			return err
		}
		if len(tempFiles) > 0 {
			return nil
		}
	}
	return fmt.Errorf("not reproduced: all %d defragmentations finished before the member was killed", maxAttempts)
}

// runConcurrently calls f for each index from 0 to n-1, with limited
// concurrency, and returns the first error.
func runConcurrently(n int, f func(i int) error) error {
	const maxConcurrency = 64
	var group errgroup.Group
	group.SetLimit(maxConcurrency)
	for i := range n {
		group.Go(func() error { return f(i) })
	}
	return group.Wait()
}
