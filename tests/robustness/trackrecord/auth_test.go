package trackrecord

import (
	"context"
	"errors"
	"fmt"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/inject"
)

// This file reproduces etcd issue 11651. Up to etcd 3.4.7, changes to users and
// roles do not persist the consistent index. After a restart, a member
// therefore applies again all such changes that followed the last key write,
// and its auth revision gets ahead of its peers'.
//
// A write that is proposed through a peer then carries an outdated auth
// revision, so the peers apply it but the restarted member skips it. A write
// that is proposed through the restarted member is still applied everywhere.

const (
	// maskedPrefix and numMaskedKeys describe the keys that the stale member
	// fails to update in reproduce11651WithEqualRevisions.
	maskedPrefix  = "/masked/"
	numMaskedKeys = 5

	// viaStalePrefix and numViaStaleKeys describe the keys that are written
	// through the stale member, and which therefore reach all members.
	viaStalePrefix  = "/through/"
	numViaStaleKeys = 10
)

// reproduce11651 reproduces etcd issue 11651, in which a restarted member's
// auth revision gets ahead and it skips the writes that clients send through
// its peers.
func reproduce11651(ctx context.Context, t *trial) error {
	stale := t.chosenMember()
	peers := t.Cluster.OtherMembers(stale)
	t.startProxy(peers...)
	if err := t.startTraffic(ctx, viaStalePrefix); err != nil {
		return err
	}

	t.stopTraffic()
	if err := advanceAuthRevisionByRestart(ctx, t, peers[0], stale); err != nil {
		return err
	}
	if err := t.startTraffic(ctx, viaStalePrefix); err != nil {
		return err
	}
	t.markDetectable(stale)
	if err := t.verifyReports(ctx); err != nil {
		return err
	}
	if t.isControl {
		return nil
	}

	// Members are compared at their lowest revision. Write through the stale
	// member to move its revision past the writes that it skipped, so that the
	// divergent keys can be found.
	for i := range numViaStaleKeys {
		if _, err := stale.Client().Put(ctx, fmt.Sprintf("%s%02d", viaStalePrefix, i), "v"); err != nil {
			return err
		}
	}
	return nil
}

// reproduce11651WithEqualRevisions reproduces a variant of etcd issue 11651 in
// which the members have different data at equal revisions. One member first
// skips some writes, and then applies the same number of transactions that fail
// on its peers. Parallax is started only afterwards, so it never sees the
// revisions differ.
func reproduce11651WithEqualRevisions(ctx context.Context, t *trial) error {
	stale := t.chosenMember()
	peers := t.Cluster.OtherMembers(stale)
	if err := putMaskedKeys(ctx, peers[0].Client(), "old"); err != nil {
		return err
	}
	if err := advanceAuthRevisionByRestart(ctx, t, peers[0], stale); err != nil {
		return err
	}
	// The stale member skips these writes.
	if err := putMaskedKeys(ctx, peers[0].Client(), "new"); err != nil {
		return err
	}

	// Trigger the same bug on the peers, so that their auth revisions catch up.
	if err := advanceAuthRevisionByRestart(ctx, t, peers[0], peers...); err != nil {
		return err
	}
	if err := equalizeRevisions(ctx, t, stale); err != nil {
		return err
	}

	t.startProxy(peers...)
	t.markDetectable(stale)
	if err := t.startTraffic(ctx, maskedPrefix); err != nil {
		return err
	}
	return t.verifyReports(ctx)
}

// advanceAuthRevisionByRestart grants two permissions through the member via,
// and then restarts the given members. No key is written after the grants, so
// an affected etcd version applies them again on restart, which advances the
// auth revision of the restarted members.
func advanceAuthRevisionByRestart(
	ctx context.Context, t *trial, via *cluster.Member, toRestart ...*cluster.Member,
) error {
	client := via.Client()
	if len(toRestart) == 1 {
		// Write a key to persist the consistent index, so that only the two
		// grants below are applied twice, and not earlier auth changes as well.
		if _, err := client.Put(ctx, "/last", "v"); err != nil {
			return err
		}
	}
	for _, prefix := range []string{"/granted/a/", "/granted/b/"} {
		rangeEnd := clientv3.GetPrefixRangeEnd(prefix)
		permission := clientv3.PermissionType(clientv3.PermRead)
		if _, err := client.RoleGrantPermission(ctx, testRoleName, prefix, rangeEnd, permission); err != nil {
			return err
		}
	}
	if err := t.Cluster.WaitApplied(ctx); err != nil {
		return err
	}

	for _, m := range toRestart {
		if err := m.Restart(ctx); err != nil {
			return err
		}
		if err := t.Cluster.WaitApplied(ctx); err != nil {
			return err
		}
	}
	return nil
}

// equalizeRevisions closes the revision gap between the stale member and its
// peers. For each missing revision, it sends a transaction that is conditional
// on a value that only the stale member still has, so that only that member
// applies the write.
func equalizeRevisions(ctx context.Context, t *trial, stale *cluster.Member) error {
	peer := t.Cluster.OtherMembers(stale)[0]
	truth, err := inject.ReadGroundTruth(ctx, t.Cluster, maskedPrefix)
	if err != nil {
		return err
	}
	gap := truth.Revisions[peer.Name] - truth.Revisions[stale.Name]
	if !t.isControl && (gap < 1 || gap > numMaskedKeys) {
		return fmt.Errorf("not reproduced: %s is %d revisions behind, want 1 to %d", stale.Name, gap, numMaskedKeys)
	}

	for i := range int(max(gap, 1)) {
		resp, err := peer.Client().Txn(ctx).
			If(clientv3.Compare(clientv3.Value(maskedKey(i)), "=", "old")).
			Then(clientv3.OpPut(maskedKey(i), "newer")).
			Commit()
		if err != nil {
			return err
		}
		if resp.Succeeded {
			return errors.New("not reproduced: the transaction succeeded on a healthy member")
		}
	}
	if err := t.Cluster.WaitApplied(ctx); err != nil {
		return err
	}

	truth, err = inject.ReadGroundTruth(ctx, t.Cluster, maskedPrefix)
	if err != nil {
		return err
	}
	for name, revision := range truth.Revisions {
		if revision != truth.MinRevision {
			return fmt.Errorf("not reproduced: the revision of %s still differs: %v", name, truth.Revisions)
		}
	}
	return nil
}

func putMaskedKeys(ctx context.Context, c *clientv3.Client, value string) error {
	for i := range numMaskedKeys {
		if _, err := c.Put(ctx, maskedKey(i), value); err != nil {
			return err
		}
	}
	return nil
}

func maskedKey(i int) string { return fmt.Sprintf("%s%02d", maskedPrefix, i) }
