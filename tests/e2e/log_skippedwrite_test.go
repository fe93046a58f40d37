package e2e

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/process"
)

// TestSkippedWrite_IsReportedWithoutNoise follows one skipped write from the log to the member's removal.
func TestSkippedWrite_IsReportedWithoutNoise(t *testing.T) {
	t.Parallel()
	const numLater = 40
	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd36, ExtraFlags: []string{noReconfigCheck}})
	ctx, m1, client := t.Context(), c.Members[0], c.Members[1].Client()
	require.NoError(t, fault.ReproduceIssue18667(ctx, m1.Client(), "/read", "/skipped", "v"))

	// m1 gives these keys another revision, so it rejects their update. The scan finds them before the skipped key.
	created, err := client.Txn(ctx).Then(putAll("/later/", numLater, "created")...).Commit()
	require.NoError(t, err)
	isUnchanged := clientv3.Compare(clientv3.ModRevision(numberedKey("/later/", 0)), "=", created.Header.Revision)
	_, err = client.Txn(ctx).If(isUnchanged).Then(putAll("/later/", numLater, "updated")...).Commit()
	require.NoError(t, err)
	// Keys are compared at a revision that m1 has reached.
	for range 2 {
		_, err = client.Put(ctx, "/padding", "v")
		require.NoError(t, err)
	}

	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), NoClientListener: true})
	admin, followed := "--admin="+p.AdminURL, new(testutil.LogBuffer)
	follower, err := process.Start(process.Spec{
		Path: harness.ParallaxPath(t), Args: []string{"log", "--follow", admin}, Stdout: followed, Stderr: t.Output(),
	})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, follower.Kill()) })
	harness.Eventually(t, "all keys and the offset to be attributed to m1", func() bool {
		return harness.SumMetric(t, p, "parallax_member_divergent_keys") == numLater+1 &&
			harness.SumMetric(t, p, "parallax_member_revision_offset") < 0
	})

	t.Run("the log leads with the cause", func(t *testing.T) {
		text, _ := harness.RunParallax(t, "log", admin)
		t.Log(text)
		var findings []string
		for line := range strings.Lines(text) {
			// While a member is slow, the others can tie.
			if strings.Contains(line, "  divergence  ") && !strings.Contains(line, "no majority") {
				findings = append(findings, line)
			}
		}
		require.NotEmpty(t, findings)
		assert.Contains(t, findings[0], "/skipped: the key is missing on "+m1.Name)
		assert.Less(t, len(findings), numLater/2)
		require.Contains(t, text, "later differences on "+m1.Name)

		for _, flag := range []string{"--output=json", "--verbose"} {
			all, _ := harness.RunParallax(t, "log", admin, flag)
			for i := range numLater {
				require.Contains(t, all, numberedKey("/later/", i), flag)
			}
		}
		harness.Eventually(t, "the follower to print the cause", func() bool { return followed.Count("/skipped") > 0 })
	})

	t.Run("the removal fires no second alert", func(t *testing.T) {
		var removal errgroup.Group
		id := m1.HexID()
		removal.Go(func() error { return c.Remove(t.Context(), m1) })
		defer func() { assert.NoError(t, removal.Wait()) }()

		// The member list changes only a moment before the incident does, so scrape without a pause.
		for deadline := time.Now().Add(harness.WaitTimeout); ; {
			metrics := string(harness.HTTPGet(t, p.AdminURL+"/metrics", nil))
			require.NotContains(t, metrics, `member_name="`+id, "the member's name has become its ID")
			if !strings.Contains(metrics, `member_name="`+m1.Name+`"`) {
				break
			}
			require.True(t, time.Now().Before(deadline), "the removed member still has metrics")
		}
	})
}

// putAll returns the operations that give n numbered keys the same value.
func putAll(prefix string, n int, value string) (ops []clientv3.Op) {
	for i := range n {
		ops = append(ops, clientv3.OpPut(numberedKey(prefix, i), value))
	}
	return ops
}
