package trackrecord

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/load"
)

// stressPrefix is the prefix of the keys that are being written when a member is
// killed.
const stressPrefix = "/stress/"

// A trigger has a chance of leaving a member at the wrong revision.
type trigger struct {
	filler  load.KeySet // must be written before the first attempt
	attempt func(context.Context, *trial, *cluster.Member) error
}

// reproduce applies the trigger to a member while Parallax is running, and verifies
// the reports.
func (tr trigger) reproduce(ctx context.Context, t *trial) error {
	m := t.chosenMember()
	if err := tr.filler.Populate(ctx, m.Client()); err != nil {
		return err
	}
	t.startProxy(t.Cluster.OtherMembers(m)...)
	if err := t.startTraffic(ctx, stressPrefix); err != nil {
		return err
	}
	if err := tr.repeatUntilDivergent(ctx, t, m); err != nil {
		return err
	}
	if err := t.startTraffic(ctx, stressPrefix); err != nil {
		return err
	}
	return t.verifyReports(ctx)
}

// repeatUntilDivergent makes attempts until the revision of m is wrong. A control
// makes a few, after which the revision must still be correct.
func (tr trigger) repeatUntilDivergent(ctx context.Context, t *trial, m *cluster.Member) error {
	const maxAttempts, controlAttempts = 20, 2
	for n := 1; n <= maxAttempts; n++ {
		if err := tr.attempt(ctx, t, m); err != nil {
			return err
		}
		offset, err := revisionOffset(ctx, t.Cluster, m)
		if err != nil {
			return err
		}
		t.test.Logf("after attempt %d, the revision offset of %s is %d", n, m.Name, offset)
		if t.isControl && offset != 0 {
			return errors.New("the member diverged in the control")
		}
		if offset != 0 || (t.isControl && n == controlAttempts) {
			return nil
		}
	}
	return fmt.Errorf("not reproduced: the revision of %s is still correct after %d attempts", m.Name, maxAttempts)
}

// revisionOffset returns by how many revisions m is ahead of a peer. It compares the
// revisions that they assign to one write, so other clients need not pause.
func revisionOffset(ctx context.Context, c *cluster.Cluster, m *cluster.Member) (int64, error) {
	key := fmt.Sprint("/offset/", rand.Uint64())
	if _, err := c.Put(ctx, key, "v"); err != nil {
		return 0, err
	}
	if err := c.WaitApplied(ctx); err != nil {
		return 0, err
	}
	got, err := m.Get(ctx, key, 0)
	want, peerErr := c.OtherMembers(m)[0].Get(ctx, key, 0)
	if err := errors.Join(err, peerErr); err != nil {
		return 0, err
	}
	if len(got.Kvs) == 0 || len(want.Kvs) == 0 {
		return 0, fmt.Errorf("a member has not applied the put of %s", key)
	}
	return got.Kvs[0].CreateRevision - want.Kvs[0].CreateRevision, nil
}

// restartAfterCrash stops the background traffic, and starts the killed member m.
func (t *trial) restartAfterCrash(ctx context.Context, m *cluster.Member) error {
	t.stopTraffic()
	if t.onCrash != nil {
		t.onCrash()
	}
	if err := m.Start(ctx); err != nil {
		return err
	}
	t.markDetectable(m)
	return t.Cluster.WaitApplied(ctx)
}

// restartAndVerify starts Parallax, restarts m, which must make it diverge, and
// verifies the reports and the diagnosis.
func (t *trial) restartAndVerify(ctx context.Context, m *cluster.Member) error {
	t.startProxy(t.Cluster.OtherMembers(m)...)
	if err := m.Restart(ctx); err != nil {
		return err
	}
	t.markDetectable(m)
	if err := t.startTraffic(ctx, trafficPrefix); err != nil {
		return err
	}
	if err := t.verifyReports(ctx); err != nil {
		return err
	}
	return t.verifyDiagnosis(ctx, m)
}

// comparedKeys are numerous enough that comparing them takes far longer than a put.
var comparedKeys = load.KeySet{Prefix: "/fill/", Count: 20_000}

// trigger13766 triggers etcd issue 13766. etcd 3.5.2 advances the consistent index
// before it applies an entry, so a periodic commit can save the index without the
// entry's writes. A member that is killed before the next commit skips that entry.
var trigger13766 = trigger{filler: comparedKeys, attempt: crashDuringSlowTxns}

// crashDuringSlowTxns kills and restarts m while it spends most of its time on the
// comparisons of transactions, which come between the new index and the write.
func crashDuringSlowTxns(ctx context.Context, t *trial, m *cluster.Member) error {
	const numWriters, numTxns = 2, 20
	allExist := clientv3.Compare(clientv3.ModRevision(comparedKeys.Prefix), ">", 0).WithPrefix()
	stress := load.Start(ctx)
	defer stress.Stop()
	stress.Timeout = load.RequestTimeout
	for range numWriters {
		stress.Go(0, func(ctx context.Context, _ int) error {
			put := clientv3.OpPut(fmt.Sprint(stressPrefix, rand.Uint64()), "v")
			_, err := m.Client().Txn(ctx).If(allExist).Then(put).Commit()
			return err
		})
	}
	if err := errors.Join(stress.WaitForRequests(ctx, numTxns), m.Kill()); err != nil {
		return err
	}
	stress.Stop()
	return t.restartAfterCrash(ctx, m)
}

// reproduce17780 reproduces etcd issue 17780. A member derives its revision at startup
// from its newest record and its last finished compaction. If it is killed after a
// compaction has removed the newest records, but before that compaction is saved as
// finished, its revision goes back.
func reproduce17780(ctx context.Context, t *trial) error {
	// The end of a compaction is saved by the next periodic commit. Postpone that,
	// so that the kill does not have to come within 100 ms.
	m := t.chosenMember()
	m.Flags = []string{"--backend-batch-interval=1h"}
	if err := m.Restart(ctx); err != nil {
		return err
	}
	m.Flags = nil
	t.startProxy()

	// Together with the tombstones, these are 1,000 records. They exactly fill one
	// batch of the compaction, which is committed at once.
	kept, deleted := load.KeySet{Prefix: "/kept/", Count: 20}, load.KeySet{Prefix: "/deleted/", Count: 490}
	if err := errors.Join(kept.Populate(ctx, m.Client()), deleted.Populate(ctx, m.Client())); err != nil {
		return err
	}
	resp, err := m.Client().Delete(ctx, deleted.Prefix, clientv3.WithPrefix())
	if err != nil {
		return err
	}
	if _, err := m.Client().Compact(ctx, resp.Header.Revision); err != nil {
		return err
	}
	if err := errors.Join(waitForCompaction(ctx, m), m.Kill()); err != nil {
		return err
	}
	if err := t.restartAfterCrash(ctx, m); err != nil {
		return err
	}

	// As long as nobody writes, the others have compacted the member's revision.
	if err := t.verifyReports(ctx); err != nil || t.isControl {
		return err
	}
	return t.startTraffic(ctx, kept.Prefix)
}
