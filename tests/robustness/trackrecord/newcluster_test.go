package trackrecord

import (
	"context"
	"errors"
	"time"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/inject"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// reproduce14009 reproduces etcd issue 14009 (k3s issue 11992), which affects
// --force-new-cluster up to etcd 3.5.21.
//
// A member persists its commit index only together with the next raft entry. If
// it is killed after applying its last entry, --force-new-cluster discards that
// entry as uncommitted, although its effect is already in the database. The
// next entry then reuses the index. Members that join later apply the new
// entry, but the original member skips it as already applied.
func reproduce14009(ctx context.Context, t *trial) error {
	t.startProxy()
	if err := t.startTraffic(ctx, trafficPrefix); err != nil {
		return err
	}

	survivor, err := crashAndForceNewCluster(ctx, t)
	if err != nil {
		return err
	}
	truth, err := inject.ReadGroundTruth(ctx, t.Cluster, trafficPrefix)
	if err != nil {
		return err
	}
	newMember := t.Cluster.OtherMembers(survivor)[0]
	if truth.Revisions[survivor.Name] == truth.Revisions[newMember.Name] && !t.isControl {
		return errors.New("not reproduced: the members of the new cluster are at the same revision")
	}

	if err := t.startTraffic(ctx, trafficPrefix); err != nil {
		return err
	}
	t.markDetectable(survivor)
	return t.verifyReports(ctx)
}

// crashAndForceNewCluster kills the members around a final write, restarts a
// former follower with --force-new-cluster, and adds two new members. It
// returns the restarted member. All traffic has been stopped when it returns.
func crashAndForceNewCluster(ctx context.Context, t *trial) (*cluster.Member, error) {
	leader, err := t.Cluster.Leader(ctx)
	if err != nil {
		return nil, err
	}
	survivor := t.Cluster.OtherMembers(leader)[testutil.Seed(0)%2]
	lostMembers := t.Cluster.OtherMembers(survivor)
	if err := t.traffic.WaitForRequests(ctx, 20); err != nil {
		return nil, err
	}

	// The bug requires that the survivor has applied the last entry in its log.
	// If another entry followed, the survivor would write the commit index to
	// its WAL together with that entry.
	t.stopTraffic()
	// Kill the other follower first, so that the write cannot be committed until
	// the survivor has saved it. Otherwise a slow survivor could receive the entry
	// and its commit index together, and save both.
	otherFollower := t.Cluster.OtherMembers(leader)[(testutil.Seed(0)+1)%2]
	if err := otherFollower.Kill(); err != nil {
		return nil, err
	}
	if _, err := survivor.Client().Put(ctx, trafficPrefix+"last", "v"); err != nil {
		return nil, err
	}
	killErr := leader.Kill()
	// Let the survivor commit the write to its database, which etcd does every
	// 100 ms.
	wait.Sleep(ctx, 300*time.Millisecond)
	if err := errors.Join(killErr, survivor.Kill()); err != nil {
		return nil, err
	}

	survivor.Flags = []string{"--force-new-cluster"}
	err = survivor.Start(ctx)
	survivor.Flags = nil
	if err != nil {
		return nil, err
	}

	for _, m := range lostMembers {
		if err := t.Cluster.Remove(ctx, m); err != nil {
			return nil, err
		}
	}
	for range lostMembers {
		if _, err := t.Cluster.Add(ctx, false); err != nil {
			return nil, err
		}
	}
	return survivor, t.Cluster.WaitApplied(ctx)
}
