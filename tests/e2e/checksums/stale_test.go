package checksums

import (
	"bytes"
	"fmt"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const numRewrittenKeys = 10

// writeKeys sets the first keys of otherKeys to value, directly on m, and returns the last revision.
func writeKeys(t *testing.T, m *cluster.Member, value string) (revision int64) {
	t.Helper()
	for i := range numRewrittenKeys {
		resp, err := m.Client().Put(testContext(t), otherKeys.Key(i), value)
		require.NoError(t, err)
		revision = resp.Header.Revision
	}
	return revision
}

// freeze suspends p until the result is called. p then finds the cluster at the revision at which it last saw
// the cluster, as after a network partition, and its watches have seen none of the new records.
func freeze(t *testing.T, p *parallax.Process) (thaw func()) {
	t.Helper()
	require.NoError(t, p.Signal(syscall.SIGSTOP))
	t.Cleanup(func() { _ = p.Signal(syscall.SIGCONT) })
	return func() { require.NoError(t, p.Signal(syscall.SIGCONT)) }
}

// TestStaleChecksum_HarmsNobodyAfterRestore restores a backup without --bump-revision, so the cluster keeps its
// IDs. It then writes other values at the keys and revisions that the proxy has scanned.
func TestStaleChecksum_HarmsNobodyAfterRestore(t *testing.T) {
	t.Parallel()
	for i, tc := range []struct {
		name     string
		isUnseen bool
		// With a member down, no scan can renew the checksums, and not all voters can refute one.
		isMemberDown bool
	}{
		{name: "unseen, with a member down", isUnseen: true, isMemberDown: true},
		{name: "unseen", isUnseen: true},
		{name: "seen"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			if i > 0 {
				harness.SkipUnlessFull(t)
			}
			t.Parallel()
			s := startSite(t, cluster.Options{})
			backup := filepath.Join(t.TempDir(), "backup.db")
			require.NoError(t, s.m2.SaveSnapshot(t.Context(), backup))
			revision := writeKeys(t, s.m2, "before the restore")
			require.NoError(t, s.WaitApplied(t.Context()))
			p := startProxy(t, s.m1.ClientURL)

			thaw := func() {}
			if tc.isUnseen {
				thaw = freeze(t, p)
			}
			require.NoError(t, s.RestoreSnapshot(t.Context(), backup))
			require.NoError(t, s.MoveLeader(t.Context(), s.m2))
			require.NoError(t, s.WaitReady(t.Context()))
			require.Equal(t, revision, writeKeys(t, s.m2, "after the restore"), "the last revision")
			if tc.isMemberDown {
				require.NoError(t, s.m3.Stop())
			}
			thaw()

			assertNobodyIsHarmed(t, p, "after the restore")
			if !tc.isMemberDown {
				waitForProtectedList(t, p)
			}
		})
	}
}

// TestStaleChecksum_HarmsNobodyAfterForcedCluster forces a new cluster from a member that has missed the last
// writes. That member then writes other values at the same keys and revisions.
func TestStaleChecksum_HarmsNobodyAfterForcedCluster(t *testing.T) {
	t.Parallel()
	s := startSite(t, cluster.Options{})
	require.NoError(t, s.WaitApplied(t.Context()))
	p := startProxy(t, s.Endpoints()...)
	stopMember(t, s.m1, p)
	revision := writeKeys(t, s.m2, "before the outage")
	s.updateAndWaitForWatches(t, p)

	thaw := freeze(t, p)
	require.NoError(t, s.m2.Kill())
	require.NoError(t, s.m3.Kill())
	s.m1.Flags = []string{"--force-new-cluster"}
	require.NoError(t, s.m1.Start(t.Context()))
	require.Equal(t, revision, writeKeys(t, s.m1, "after the outage"), "the last revision")
	thaw()

	// The switch closes the clients' connections, whatever the checksums say.
	harness.Eventually(t, "the switch to the new cluster", func() bool {
		return bytes.Contains(p.Log(), []byte("switched to another cluster"))
	})
	assertNobodyIsHarmed(t, p, "after the outage")
	waitForProtectedList(t, p)
}

// assertNobodyIsHarmed waits until p protects responses again. It then reads the keys of writeKeys and
// updates one of them, without retries.
func assertNobodyIsHarmed(t *testing.T, p *parallax.Process, want string) {
	t.Helper()
	client, protected := connect(t, p.ClientURL), countResponses(t, p, protectedLabel)
	harness.Eventually(t, "a protected write", func() bool {
		_, err := client.Put(testContext(t), "/ready", "v")
		return err == nil && countResponses(t, p, protectedLabel) > protected
	})

	ctx, kv := testContext(t), pb.NewKVClient(dial(t, p.ClientURL))
	for range 3 {
		list, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte(prefix), RangeEnd: []byte(prefixEnd)})
		require.NoError(t, err)
		for i := range numRewrittenKeys {
			key := otherKeys.Key(i)
			require.Equal(t, want, valuesOf(list.Kvs)[key])
			resp, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte(key)})
			require.NoError(t, err)
			require.Equal(t, want, valuesOf(resp.Kvs)[key])
		}
	}
	resp, err := kv.Put(ctx, &pb.PutRequest{Key: []byte(otherKeys.Key(0)), PrevKv: true})
	require.NoError(t, err)
	require.Equal(t, want, string(resp.PrevKv.GetValue()))

	logResponses(t, p)
	assert.Zero(t, countResponses(t, p, withheldLabel), "withheld responses")
	assert.Empty(t, drainedMembers(p), "the drained members")
	harness.AssertNoDivergence(t, p)
}

// waitForProtectedList waits until p has dropped the stale checksums, which all voters contradict.
func waitForProtectedList(t *testing.T, p *parallax.Process) {
	t.Helper()
	start, protected := time.Now(), countResponses(t, p, protectedLabel)
	kv := pb.NewKVClient(dial(t, p.ClientURL))
	harness.Eventually(t, "a protected list", func() bool {
		_, err := kv.Range(testContext(t), &pb.RangeRequest{Key: []byte(prefix), RangeEnd: []byte(prefixEnd)})
		require.NoError(t, err)
		return countResponses(t, p, protectedLabel) > protected
	})
	t.Logf("a list was protected again after %v", time.Since(start))
}

// TestStaleChecksum_HarmsNobodyIfKeyIsRecreated deletes a key and creates it again, with a member down. After
// each change, it reads all of the key's records so far, with and without their values.
func TestStaleChecksum_HarmsNobodyIfKeyIsRecreated(t *testing.T) {
	t.Parallel()
	s := startSite(t, cluster.Options{})
	history := map[int64]string{s.put(t, damagedKey, "first"): "first"} // the values by revision
	p := startProxy(t, s.m1.ClientURL)
	stopMember(t, s.m3, p)
	ctx, conn, key := testContext(t), dial(t, p.ClientURL), []byte(damagedKey)
	kv, watch := pb.NewKVClient(conn), watchPrefix(ctx, t, conn)

	for i := range 10 {
		_, err := kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: key, PrevKv: true})
		require.NoError(t, err)
		value := []string{"first", "", fmt.Sprint("value ", i)}[i%3]
		created, err := kv.Put(ctx, &pb.PutRequest{Key: key, Value: []byte(value)})
		require.NoError(t, err)
		history[created.Header.Revision] = value

		for revision, want := range history {
			resp, err := kv.Range(ctx, &pb.RangeRequest{Key: key, Revision: revision})
			require.NoError(t, err)
			require.Equal(t, map[string]string{damagedKey: want}, valuesOf(resp.Kvs))
			_, err = kv.Range(ctx, &pb.RangeRequest{Key: key, Revision: revision, KeysOnly: true})
			require.NoError(t, err)
		}

		var events []*mvccpb.Event
		for len(events) < 2 {
			resp, err := watch.Recv()
			require.NoError(t, err)
			require.False(t, resp.Canceled, resp.CancelReason)
			events = append(events, resp.Events...)
		}
		require.Equal(t, value, string(events[1].Kv.Value))
	}

	logResponses(t, p)
	assert.Zero(t, countResponses(t, p, withheldLabel), "withheld responses")
	harness.AssertNoDivergence(t, p)
}
