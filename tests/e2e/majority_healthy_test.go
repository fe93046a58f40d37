package e2e

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestMajority_WithholdsNothingOnHealthyCluster sends unusual requests, which must be
// protected. It then interrupts the comparison in several ways while clients write, and
// the protection must return each time.
func TestMajority_WithholdsNothingOnHealthyCluster(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	c := cluster.StartT(t, cluster.Options{
		Version: binary.Etcd37, ElectionTimeout: time.Second,
		// The strict check would delay each membership change by five seconds.
		ExtraFlags: append(shortLogFlags(binary.Etcd37), "--strict-reconfig-check=false"),
	})
	populateKeys(t, c, "/list/", 100, 10)
	outgrowEmptyCluster(t, c)
	snapshot := filepath.Join(t.TempDir(), "snapshot.db")
	require.NoError(t, c.Members[0].SaveSnapshot(ctx, snapshot))
	p := startWaitingProxy(t, c.Endpoints())

	waitForProtected(t, p, "a value of 1.5 MB", 2, func(ctx context.Context, client *clientv3.Client) error {
		_, putErr := client.Put(ctx, "/large", strings.Repeat("v", 1_500_000))
		_, getErr := client.Get(ctx, "/large")
		return errors.Join(putErr, getErr)
	})
	waitForProtected(t, p, "a lock and an election", 6, lockAndCampaign)
	numParts, err := streamList(ctx, c.Client())
	require.NoError(t, err)
	waitForProtected(t, p, "a RangeStream", numParts, func(ctx context.Context, client *clientv3.Client) error {
		_, err := streamList(ctx, client)
		return err
	})

	for _, event := range []struct {
		name string
		run  func()
	}{
		{"a raft snapshot", func() { transferSnapshot(t, c, c.Members[0], c.Members[1]) }},
		{"a large range deletion", func() { deleteLargeRange(t, c) }},
		{"a restore with the same IDs", func() { require.NoError(t, c.RestoreSnapshot(ctx, snapshot)) }},
		{"a replacement", func() {
			m := pickFollower(t, c)
			require.NoError(t, c.Replace(ctx, m, true))
			require.NoError(t, c.Promote(ctx, m))
		}},
		{"a removal", func() { require.NoError(t, c.Remove(ctx, pickFollower(t, c))) }},
	} {
		writeDuring(t, p, event.run)
		harness.WaitForMembers(t, p, len(c.Members))
		waitForProtectedWrite(t, p)
		got := majorityOf(t, p)
		t.Logf("after %s: %d protected and %d unprotected in total", event.name, got.Protected, got.Unprotected)
		assertNothingWithheld(t, p)
	}
	harness.AssertNoDivergence(t, p)
}

// writeDuring lets three clients write through p before, during and after an event.
func writeDuring(t *testing.T, p *parallax.Process, event func()) {
	t.Helper()
	traffic := load.Start(t.Context())
	defer traffic.Stop()
	for range 3 {
		client, err := cluster.Connect([]string{p.ClientURL}, nil)
		require.NoError(t, err)
		t.Cleanup(func() { _ = client.Close() })
		traffic.Go(50*time.Millisecond, load.Put(client, "/keys/", 10))
	}
	waitForWrites := func() {
		target := traffic.Succeeded.Load() + 20
		harness.Eventually(t, "writes to succeed", func() bool { return traffic.Succeeded.Load() >= target })
	}
	waitForWrites()
	event()
	waitForWrites()
}

// waitForProtected repeats send until it adds numResponses protected responses and no
// unprotected one, and the protection is active. p must have no other busy clients.
func waitForProtected(
	t *testing.T, p *parallax.Process, subject string, numResponses int64,
	send func(context.Context, *clientv3.Client) error,
) {
	t.Helper()
	client := harness.Connect(t, p.ClientURL)
	defer func() { _ = client.Close() }()
	harness.Eventually(t, subject+" to be protected", func() bool {
		before := majorityOf(t, p)
		if before.State != report.MajorityActive {
			return false
		}
		ctx, cancel := context.WithTimeout(t.Context(), harness.RequestTimeout)
		defer cancel()
		if err := send(ctx, client); err != nil {
			t.Logf("%s: %v", subject, err)
			return false
		}
		after := majorityOf(t, p)
		return after.Protected == before.Protected+numResponses && after.Unprotected == before.Unprotected
	})
}

func waitForProtectedWrite(t *testing.T, p *parallax.Process) {
	t.Helper()
	waitForProtected(t, p, "a write", 1, func(ctx context.Context, client *clientv3.Client) error {
		_, err := client.Put(ctx, "/k", "v")
		return err
	})
}

// lockAndCampaign calls the unary methods of the lock and election services. Their types are
// in etcd's server module, so it uses others whose first two fields have the same encoding.
func lockAndCampaign(ctx context.Context, client *clientv3.Client) error {
	lease, err := client.Grant(ctx, 600)
	if err != nil {
		return err
	}
	invoke := func(method string, request any) (secondField []byte) {
		var resp pb.PutRequest
		err = errors.Join(err, client.ActiveConnection().Invoke(ctx, method, request, &resp))
		return resp.Value
	}
	name := fmt.Append(nil, "/name/", lease.ID)
	nameAndLease := &mvccpb.KeyValue{Key: name, CreateRevision: int64(lease.ID)}

	key := invoke("/v3lockpb.Lock/Lock", nameAndLease)
	invoke("/v3lockpb.Lock/Unlock", &pb.PutRequest{Key: key})
	leader := invoke("/v3electionpb.Election/Campaign", nameAndLease)
	invoke("/v3electionpb.Election/Proclaim", &pb.PutRequest{Key: leader, Value: []byte("v")})
	invoke("/v3electionpb.Election/Leader", &pb.PutRequest{Key: name})
	invoke("/v3electionpb.Election/Resign", &pb.PutRequest{Key: leader})
	return err
}

// streamList reads a range in several parts, of which only the last has a header.
func streamList(ctx context.Context, client *clientv3.Client) (numParts int64, _ error) {
	parts, err := client.GetStream(ctx, "/list/", clientv3.WithPrefix())
	if err != nil {
		return 0, err
	}
	for part := range parts {
		numParts++
		err = errors.Join(err, part.Err())
	}
	return numParts, err
}

// deleteLargeRange makes one revision whose events exceed the 8 MiB that Parallax accepts
// in a response. Long keys achieve that with few writes.
func deleteLargeRange(t *testing.T, c *cluster.Cluster) {
	t.Helper()
	populateKeys(t, c, "/long/"+strings.Repeat("k", 9000), 1000, 1)
	harness.Eventually(t, "the deletion to succeed", func() bool {
		_, err := c.Client().Delete(t.Context(), "/long/", clientv3.WithPrefix())
		return err == nil
	})
}
