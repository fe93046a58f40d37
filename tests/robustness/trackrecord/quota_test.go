package trackrecord

import (
	"context"
	"fmt"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// nestedPrefix is where reproduce22134 writes.
const nestedPrefix = "/22134/"

// reproduce22134 reproduces the bug that etcd pull request 22134 fixed. During a NOSPACE alarm,
// each member decides for itself whether a transaction needs space, and old versions overlook the
// puts of a nested transaction. In the middle of an upgrade, only the old member applies such a put.
func reproduce22134(ctx context.Context, t *trial) error {
	old := t.chosenMember()
	for _, m := range t.Cluster.OtherMembers(old) {
		if m.Version == t.testCase.upgradeVersion {
			continue // in the control, all members have the fix from the start
		}
		m.Version = t.testCase.upgradeVersion
		if err := m.Restart(ctx); err != nil {
			return err
		}
	}
	if err := t.Cluster.WaitReady(ctx); err != nil {
		return err
	}
	t.startProxy(old)
	if err := t.WaitMembersUp(ctx); err != nil {
		return err
	}

	// This is the request that a member proposes when its database reaches the quota.
	alarm := &etcdserverpb.AlarmRequest{
		Action: etcdserverpb.AlarmRequest_ACTIVATE, MemberID: old.ID, Alarm: etcdserverpb.AlarmType_NOSPACE,
	}
	if _, err := etcdserverpb.NewMaintenanceClient(old.Client().ActiveConnection()).Alarm(ctx, alarm); err != nil {
		return fmt.Errorf("raise the alarm: %w", err)
	}

	nested := clientv3.OpTxn(nil, []clientv3.Op{clientv3.OpPut(nestedPrefix+"key", "v")}, nil)
	_, err := t.proxyClient.Txn(ctx).Then(nested).Commit()
	if t.isControl {
		require.ErrorIs(t.test, err, rpctypes.ErrNoSpace)
	} else if status.Code(err) != codes.Unavailable { // Parallax withholds the response if it can
		require.NoError(t.test, err, "the old member must accept the transaction")
	}
	t.markDetectable(old)
	if err := t.Cluster.WaitApplied(ctx); err != nil {
		return err
	}
	if err := t.verifyDiagnosis(ctx, old); err != nil {
		return err
	}

	if _, err := old.Client().AlarmDisarm(ctx, &clientv3.AlarmMember{}); err != nil {
		return fmt.Errorf("disarm the alarm: %w", err)
	}
	if err := t.startTraffic(ctx, nestedPrefix); err != nil {
		return err
	}
	return t.verifyReports(ctx)
}
