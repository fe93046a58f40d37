package trackrecord

import (
	"context"

	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// These are the keys of the transaction that triggers etcd issue 18667.
const (
	txnPrefix = "/18667/"
	txnGetKey = txnPrefix + "get"
	txnPutKey = txnPrefix + "put"
)

// reproduce18667UnderLoad sends the transaction from etcd issue 18667 to a
// member while other clients are writing to it through Parallax, which would
// itself refuse the transaction. The member fails to apply the put.
func reproduce18667UnderLoad(ctx context.Context, t *trial) error {
	m := t.chosenMember()
	if _, err := t.Cluster.Put(ctx, txnGetKey, "v"); err != nil {
		return err
	}
	t.startProxy(m)
	if err := t.startTraffic(ctx, txnPrefix); err != nil {
		return err
	}
	if err := t.traffic.WaitForRequests(ctx, 20); err != nil {
		return err
	}

	if err := fault.ReproduceIssue18667(ctx, m.Client(), txnGetKey, txnPutKey, "v"); err != nil {
		return err
	}
	t.markDetectable(m)
	if err := t.Cluster.WaitApplied(ctx); err != nil {
		return err
	}
	return t.verifyReports(ctx)
}

// reproduce18667OnIdleCluster sends the transaction from etcd issue 18667
// directly to a member. Parallax is started afterwards, and has to find the
// divergence without seeing any write.
func reproduce18667OnIdleCluster(ctx context.Context, t *trial) error {
	m := t.chosenMember()
	if _, err := t.Cluster.Put(ctx, txnGetKey, "v"); err != nil {
		return err
	}
	if err := fault.ReproduceIssue18667(ctx, m.Client(), txnGetKey, txnPutKey, "v"); err != nil {
		return err
	}
	if err := t.Cluster.WaitApplied(ctx); err != nil {
		return err
	}

	t.StartParallax(t.test, parallax.Options{NoClientListener: true})
	t.markDetectable(m)
	return t.verifyReports(ctx)
}
