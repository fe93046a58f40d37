package checksums

import (
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// TestFailedTxn_IsProtectedIfItComparesOneKeyTwice sends what the STM of npm's etcd3 sends after a conflict. It
// compares a key once because it has read the key, and again because it writes the key.
func TestFailedTxn_IsProtectedIfItComparesOneKeyTwice(t *testing.T) {
	t.Parallel()
	s := startSite(t, cluster.Options{})
	outdated := s.put(t, damagedKey, "older value")
	s.put(t, damagedKey, goodValue)
	p := startProxy(t, s.m1.ClientURL)
	client := connect(t, p.ClientURL)

	// On a busy host, the peers can be too slow for one call.
	protected := countResponses(t, p, protectedLabel)
	harness.Eventually(t, "a protected response", func() bool {
		modRevision := clientv3.ModRevision(damagedKey)
		resp, err := client.Txn(testContext(t)).
			If(clientv3.Compare(modRevision, "=", outdated), clientv3.Compare(modRevision, "<", outdated+1)).
			Then(clientv3.OpPut(damagedKey, "lost update")).
			Commit()
		require.NoError(t, err)
		require.False(t, resp.Succeeded)
		require.Zero(t, countResponses(t, p, `reason="unverifiable"`), "unverifiable responses")
		return countResponses(t, p, protectedLabel) > protected
	})
	logResponses(t, p)
}

// TestFailedTxn_IsWithheldIfOnlyDamageFailsIt passes the first comparison of a key, and fails the second on m1.
func TestFailedTxn_IsWithheldIfOnlyDamageFailsIt(t *testing.T) {
	harness.SkipUnlessFull(t)
	t.Parallel()
	forEachRoute(t, func(t *testing.T, r route) {
		harness.RepeatIfSkipped(t, func(t *testing.T) {
			s := startSite(t, cluster.Options{})
			revision := s.put(t, damagedKey, goodValue)
			url, p := r.open(t, s)
			client := connect(t, url)
			corrupt(t, s.m1)
			stalls := harness.MonitorStalls(t, s.Members...)

			var resp *clientv3.TxnResponse
			harness.Eventually(t, "a response", func() bool {
				var err error
				resp, err = client.Txn(testContext(t)).If(
					clientv3.Compare(clientv3.ModRevision(damagedKey), "=", revision),
					clientv3.Compare(clientv3.Value(damagedKey), "=", goodValue),
				).Commit()
				return err == nil
			})
			if r == defaultProxy && !resp.Succeeded {
				// The response shows no record, so only a peer's timely answer can reveal the damage.
				harness.SkipIfStallCovered(t, stalls, p, harness.JustNow())
			}
			assert.Equal(t, r == defaultProxy, resp.Succeeded, "the result of the comparisons")
		})
	})
}
