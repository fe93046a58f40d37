package e2e

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// A member that has skipped a write rejects a compaction at the others' revision, and so keeps every old value.
func TestLostWrites_CountsOnlyRealLossesAfterMissedCompaction(t *testing.T) {
	t.Parallel()
	const numKeys = 50
	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd36})
	ctx, m1, m2 := t.Context(), c.Members[0], c.Members[1]
	var revision int64
	commit := func(conditions []clientv3.Cmp, ops ...clientv3.Op) {
		resp, err := m2.Client().Txn(ctx).If(conditions...).Then(ops...).Commit()
		require.NoError(t, err)
		revision = resp.Header.Revision
	}
	compactAndList := func() (out string, exitCode int, saved string) {
		_, err := m2.Client().Compact(ctx, revision, clientv3.WithCompactPhysical())
		require.NoError(t, err)
		require.NoError(t, c.WaitApplied(ctx))
		snapshot, values := filepath.Join(t.TempDir(), "m1.db"), filepath.Join(t.TempDir(), "lost.jsonl")
		require.NoError(t, m1.SaveSnapshot(ctx, snapshot))
		out, exitCode = harness.RunParallax(t, "repair", "lost-writes", "--endpoints="+m2.ClientURL,
			"--keep="+m2.Name, "--file="+snapshot, "--save-values="+values)
		t.Log(out)
		file, err := os.ReadFile(values)
		require.NoError(t, err)
		return out, exitCode, string(file)
	}
	skipWrite := func(key string) {
		require.NoError(t, fault.ReproduceIssue18667(ctx, m1.Client(), "/read", key, "v"))
	}

	commit(nil, putAll("/old/", numKeys, "first")...)
	commit(nil, putAll("/old/", numKeys, "second")...)
	skipWrite("/skipped")
	commit(nil, putAll("/old/", numKeys/2, "third")...)
	out, code, saved := compactAndList()
	assert.Zero(t, code)
	assert.Contains(t, out, "Not counted: 75 old values")
	assert.Contains(t, out, "NO LOST WRITES")
	assert.Equal(t, 75, strings.Count(saved, "\n"), "the file keeps the old values")

	// Only m1 applies the transaction. One of its values is then overwritten on all members.
	skipWrite("/skipped-too")
	isMissing := []clientv3.Cmp{clientv3.Compare(clientv3.Version("/skipped"), "=", 0)}
	commit(isMissing, clientv3.OpPut("/lost/current", "lost"), clientv3.OpPut("/lost/overwritten", "lost"))
	commit(nil, clientv3.OpPut("/lost/overwritten", "everywhere"))
	out, code, _ = compactAndList()
	assert.Equal(t, 1, code)
	assert.Contains(t, out, "\n/lost/current ")
	assert.Contains(t, out, "\n/lost/overwritten ")
	assert.Contains(t, out, "LOSS UNKNOWN: for 2 keys")
}
