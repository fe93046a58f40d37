package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// TestLostWrites_ListsWritesThatOnlyDivergentMemberAcknowledged reproduces etcd
// issue 18667. The client retries on the same member, which is the only one to
// accept the retry, so all members are at the same revision again.
func TestLostWrites_ListsWritesThatOnlyDivergentMemberAcknowledged(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{})
	ctx, m1, m2 := t.Context(), c.Members[0], c.Members[1]
	args := []string{
		"repair", "lost-writes", "--wait=1s", "--endpoints=" + m2.ClientURL,
		"--file=" + m1.DataDir, "--keep=" + m2.Name,
	}
	expect := func(wantKeys []string, flags ...string) {
		t.Helper()
		r, code := harness.RunReport(t, slices.Concat(args, flags)...)
		if r.LostWrites == nil {
			t.Fatalf("%q: the comparison failed: %+v", flags, r.InconclusiveReasons)
		}
		var keys []string
		for _, key := range r.LostWrites.Keys {
			keys = append(keys, fmt.Sprintf("%s %s confirmed=%t", key.Key, key.Kind, key.LossConfirmed))
		}
		assert.Equal(t, 1, code, "%q: %+v", flags, r.LostWrites)
		assert.True(t, r.LostWrites.IsListFinal, "%q: %+v", flags, r.LostWrites)
		assert.Equal(t, wantKeys, keys, "%q: %+v", flags, r.LostWrites)
		assert.Equal(t, m1.HexID(), r.LostWrites.ReplacedMemberID, "%q: %+v", flags, r.LostWrites)
		assert.Equal(t, m2.HexID(), r.LostWrites.ReferenceMemberID, "%q: %+v", flags, r.LostWrites)
	}

	for _, key := range []string{"/deleted", "/overwritten", "/updated-later"} {
		_, err := c.Put(ctx, key, "initial")
		require.NoError(t, err)
	}
	require.NoError(t, fault.ReproduceIssue18667(ctx, m1.Client(), "/deleted", "/retried", "first attempt"))
	_, err := m1.Client().Txn(ctx).If(clientv3.Compare(clientv3.CreateRevision("/retried"), "=", 0)).
		Then(clientv3.OpPut("/retried", "second attempt")).Commit()
	require.NoError(t, err)
	require.NoError(t, c.WaitApplied(ctx))

	// Each of these transactions succeeds only on m1, and adds to its offset.
	for _, op := range []clientv3.Op{clientv3.OpDelete("/deleted"), clientv3.OpPut("/overwritten", "only on m1")} {
		_, err := m1.Client().Txn(ctx).If(clientv3.Compare(clientv3.Value("/retried"), "=", "second attempt")).
			Then(op).Commit()
		require.NoError(t, err)
	}
	_, err = c.Put(ctx, "/overwritten", "everywhere")
	require.NoError(t, err)
	_, err = c.Put(ctx, "/other-revision", "everywhere")
	require.NoError(t, err)
	require.NoError(t, c.WaitApplied(ctx))
	earlier, values := filepath.Join(t.TempDir(), "m2.db"), filepath.Join(t.TempDir(), "lost.jsonl")
	require.NoError(t, m2.SaveSnapshot(ctx, earlier))
	require.NoError(t, m1.Stop())
	require.NoError(t, c.WaitReady(ctx)) // m2 must not forward the next write to m1
	_, err = m2.Client().Put(ctx, "/updated-later", "after the stop")
	require.NoError(t, err)
	lost := []string{
		"/deleted deletion confirmed=true",
		"/retried different_value confirmed=true",
		"/overwritten overwritten_value confirmed=true",
	}
	expect(lost, "--save-values="+values)
	saved, err := os.ReadFile(values)
	if err != nil || !strings.Contains(string(saved), `"value":"c2Vjb25kIGF0dGVtcHQ="`) {
		t.Errorf("saved values = %s, %v; want them to include the second attempt", saved, err)
	}

	// After a compaction, only the earlier snapshot shows that m2 had the values
	// that it has overwritten.
	resp, err := m2.Client().Put(ctx, "/other-revision", "after the stop")
	require.NoError(t, err)
	_, err = m2.Client().Compact(ctx, resp.Header.Revision, clientv3.WithCompactPhysical())
	require.NoError(t, err)
	expect(lost, "--snapshot="+earlier)

	// With this flag, etcd does not commit the put to its database in time.
	m1.Flags = []string{"--backend-batch-interval=1h"}
	require.NoError(t, m1.Start(ctx))
	_, err = m1.Client().Put(ctx, "/only-in-wal", "v")
	require.NoError(t, err)
	require.NoError(t, m1.Kill())
	r, code := harness.RunReport(t, args...)
	assert.Equal(t, 3, code, "after a kill: %+v", r.InconclusiveReasons)
	assert.True(t, r.HasNotice(report.CodeWALNotCompared), "after a kill: %+v", r.InconclusiveReasons)
	assert.Contains(t, fmt.Sprint(r.InconclusiveReasons), "did not shut down cleanly")
}

// TestLostWrites_ListsWritesThatRestoreDiscarded restores an older backup, and then the other
// side of a divergence. Neither compactions nor new writes may blur the list.
func TestLostWrites_ListsWritesThatRestoreDiscarded(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{})
	b := &backupFixture{t: t, c: c, dir: t.TempDir()}
	ctx, m1, m2 := t.Context(), c.Members[0], c.Members[1]
	save := func(m *cluster.Member, name string) string {
		require.NoError(t, c.WaitApplied(ctx))
		return b.saveSnapshot(m, name)
	}
	compact := func() {
		_, err := c.Client().Compact(ctx, b.put("/busy", "compacted"), clientv3.WithCompactPhysical())
		require.NoError(t, err)
	}
	expect := func(saved, restored string, want ...string) {
		t.Helper()
		require.NoError(t, c.RestoreSnapshot(ctx, restored, cluster.RunbookRestoreFlags(b.put("/unsaved", "v"))...))
		for _, key := range []string{"/same", "/changed", "/new"} {
			b.put(key, "after the restore")
		}
		r, code := harness.RunReport(t, "repair", "lost-writes", "--endpoints="+m2.ClientURL, "--keep="+m2.Name,
			"--file="+saved, "--snapshot="+restored, "--save-values="+saved+".jsonl")
		if code != 1 || r.HasNotice(report.CodeDifferentClusters, report.CodeHistoryForked) {
			t.Fatalf("exit %d with %+v, want 1 and no doubt about the files", code, r)
		}
		var keys []string
		for _, key := range r.LostWrites.Keys {
			keys = append(keys, fmt.Sprintf("%s %s %d %t", key.Key, key.Kind, key.NumLostWrites, key.LossConfirmed))
		}
		if !slices.Equal(keys, want) {
			t.Errorf("got %q, want %q", keys, want)
		}
	}

	for _, key := range []string{"/same", "/changed", "/deleted", "/reverted"} {
		b.put(key, "first")
	}
	compact()
	b.put("/reverted", "second")
	backup := save(m2, "backup.db")
	b.put("/reverted", "first")
	_, err := c.Client().Delete(ctx, "/deleted")
	require.NoError(t, err)
	compact()
	b.put("/changed", "lost")
	b.put("/changed", "lost too")
	b.put("/new", "lost")
	saved := save(m1, "saved.db")
	expect(saved, backup, "/changed different_value 2 true", "/deleted deletion 1 true", "/new extra_key 1 true",
		"/reverted different_value 1 true")
	values, err := os.ReadFile(saved + ".jsonl")
	if err != nil || !strings.Contains(string(values), `"value":"c2Vjb25k"`) {
		t.Errorf("saved values = %s, %v; want them to include the restored value of /reverted", values, err)
	}

	compact()
	b.put("/same", "before the divergence")
	require.NoError(t, fault.ReproduceIssue18667(ctx, m1.Client(), "/same", "/retried", "first attempt"))
	_, err = m1.Client().Txn(ctx).If(clientv3.Compare(clientv3.CreateRevision("/retried"), "=", 0)).
		Then(clientv3.OpPut("/retried", "second attempt"), clientv3.OpDelete("/changed")).Commit()
	require.NoError(t, err)
	b.put("/common", "v")
	majority := save(m2, "majority.db")
	b.put("/late", "v")
	expect(save(m1, "minority.db"), majority,
		"/changed deletion 1 true", "/late extra_key 1 true", "/retried different_value 1 true")
}
