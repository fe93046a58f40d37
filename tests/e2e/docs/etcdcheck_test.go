package docs

import (
	"bytes"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// TestEtcdCorruptionChecks verifies what docs/how-it-works.md says about etcd's
// own corruption checks. It enables all of them and has a follower skip a write.
func TestEtcdCorruptionChecks(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{
		// The leader performs the checks, so it must not change even on a busy
		// machine.
		ElectionTimeout: 3 * time.Second,
		ExtraFlags: []string{
			"--feature-gates=InitialCorruptCheck=true,CompactHashCheck=true", "--compact-hash-check-time=1s",
			"--corrupt-check-time=1s",
		},
	})
	leader, err := c.Leader(t.Context())
	require.NoError(t, err)
	divergent := c.Members[0]
	if divergent == leader {
		divergent = c.Members[1]
	}

	put := func() int64 {
		t.Helper()
		resp, err := leader.Client().Put(t.Context(), "/k", "v")
		require.NoError(t, err)
		return resp.Header.Revision
	}
	put()
	require.NoError(t, fault.ReproduceIssue18667(t.Context(), divergent.Client(), "/k", "/skipped", "v"))

	// The periodic check ignores a follower whose revision is behind.
	waitForPeriodicChecks(t, c, leader, 3)
	put() // would fail if an alarm had been raised

	// The hash check after a compaction detects the divergence, and its alarm
	// blocks all writes. Do not compact at the divergent member's current
	// revision: peers would return the compaction hash for that revision, which
	// the initial check below does not compare.
	compactRevision := put() - 1
	put()
	_, err = leader.Client().Compact(t.Context(), compactRevision)
	require.NoError(t, err)
	harness.Eventually(t, "the leader to detect the mismatch", func() bool {
		return slices.ContainsFunc(c.Members, func(m *cluster.Member) bool {
			return countInLog(t, m, "Detected compaction hash mismatch") > 0
		})
	})
	harness.Eventually(t, "writes to fail", func() bool {
		_, err = leader.Client().Put(t.Context(), "/k", "v")
		return err != nil
	})
	require.ErrorIs(t, err, rpctypes.ErrCorrupt, "write to a healthy member")

	// The initial check prevents the member from starting.
	require.NoError(t, divergent.Stop())
	err = divergent.Start(t.Context())
	if err == nil || countInLog(t, divergent, "found data inconsistency with peers") == 0 {
		t.Errorf("the initial check did not stop the divergent member: %v", err)
	}
}

// countInLog returns the number of times that text occurs in the log of m.
func countInLog(t *testing.T, m *cluster.Member, text string) int {
	t.Helper()
	log, err := os.ReadFile(m.LogPath)
	require.NoError(t, err)
	return bytes.Count(log, []byte(text))
}

// waitForPeriodicChecks makes the given member the leader, and waits until it has finished n more
// of etcd's periodic corruption checks.
func waitForPeriodicChecks(t *testing.T, c *cluster.Cluster, leader *cluster.Member, n int) {
	t.Helper()
	const message = "finished peer corruption check"
	want := countInLog(t, leader, message) + n
	harness.Eventually(t, "etcd's periodic corruption checks", func() bool {
		// Only the leader runs the check, so undo any election that has happened in the meantime.
		require.NoError(t, c.MoveLeader(t.Context(), leader))
		return countInLog(t, leader, message) >= want
	})
}
