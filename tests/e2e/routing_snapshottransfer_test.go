package e2e

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestSnapshotTransfer_CheckWarnsOfDamagedMajority damages the leader, which then
// sends a snapshot to a follower. The two outvote the only good member. The proxy
// follows that majority, but check must add a warning.
func TestSnapshotTransfer_CheckWarnsOfDamagedMajority(t *testing.T) {
	t.Parallel()
	for _, version := range binary.EtcdVersions() {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			c := cluster.StartT(t, cluster.Options{Version: version, TLS: version == binary.Etcd37,
				ExtraFlags: shortLogFlags(version)})
			good, receiver, damaged := c.Members[0], c.Members[1], c.Members[2]
			key := numberedKey("/copied/", 7)
			populateKeys(t, c, "/copied/", 300, 10)
			harness.EditDB(t, c, damaged, func(db string) error { return fault.DeleteKey(db, key) })

			leaveBehind(t, c, damaged, receiver)
			p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true,
				Flags: append(c.ClientFlags(), "--allow-unauthenticated-clients")})
			require.NoError(t, receiver.Start(t.Context()))
			require.NoError(t, c.WaitApplied(t.Context()))

			facts := []string{"extra_key " + key + " on " + good.Name, "raft_snapshot_transfer"}
			harness.ExpectReport(t, append([]string{"check", endpointsFlag(c)}, c.ClientFlags()...), 1, facts...)
			waitForStatus(t, p, facts[0])
			assertDrainedWithoutWarning(t, p, good)
		})
	}
}

// connectToMember returns a client whose connection Parallax relays to m.
func connectToMember(t *testing.T, p *parallax.Process, m *cluster.Member) (client *clientv3.Client) {
	t.Helper()
	harness.Eventually(t, "a new connection to reach "+m.Name, func() bool {
		client = harness.Connect(t, p.ClientURL)
		if id, err := servingMemberID(t.Context(), client); err == nil && id == m.ID {
			return true
		}
		_ = client.Close()
		return false
	})
	return client
}

// shortLogFlags returns flags that make a leader discard its log early, so that
// it sends a snapshot to a member that missed a few dozen entries.
func shortLogFlags(version string) []string {
	if binary.IsBefore(version, "3.6.0") {
		return []string{"--snapshot-count=10", "--experimental-snapshot-catchup-entries=10"}
	}
	return []string{"--snapshot-count=10", "--snapshot-catchup-entries=10"}
}

// truncateLog writes enough for members with [shortLogFlags] to discard all
// earlier raft entries.
func truncateLog(t *testing.T, c *cluster.Cluster) {
	t.Helper()
	for range 40 {
		_, err := c.Put(t.Context(), "/filler", "v")
		require.NoError(t, err)
	}
}

// leaveBehind stops receiver, and arranges for sender to send it a snapshot
// when it starts again.
func leaveBehind(t *testing.T, c *cluster.Cluster, sender, receiver *cluster.Member) {
	t.Helper()
	require.NoError(t, c.MoveLeader(t.Context(), sender))
	require.NoError(t, receiver.Stop())
	require.NoError(t, c.WaitReady(t.Context()))
	truncateLog(t, c)
}

// transferSnapshot makes sender send a snapshot to receiver.
func transferSnapshot(t *testing.T, c *cluster.Cluster, sender, receiver *cluster.Member) {
	t.Helper()
	leaveBehind(t, c, sender, receiver)
	require.NoError(t, receiver.Start(t.Context()))
	require.NoError(t, c.WaitApplied(t.Context()))
}

// TestSnapshotTransfer_CheckWarnsOfCopiedRevisionOffset is like
// [TestSnapshotTransfer_CheckWarnsOfDamagedMajority], but the snapshot passes on
// a revision offset, and does so before Parallax starts.
func TestSnapshotTransfer_CheckWarnsOfCopiedRevisionOffset(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{ExtraFlags: shortLogFlags(binary.Etcd36)})
	damaged, receiver, good := c.Members[0], c.Members[1], c.Members[2]
	populateKeys(t, c, "/copied/", 10, 10)
	harness.EditDB(t, c, damaged, fault.DropLatestRevision)
	transferSnapshot(t, c, damaged, receiver)
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true})
	_, err := c.Put(t.Context(), "/new", "v")
	require.NoError(t, err)

	facts := []string{good.Name + " divergent", "raft_snapshot_transfer"}
	harness.ExpectReport(t, []string{"check", endpointsFlag(c)}, 1, facts...)
	assertDrainedWithoutWarning(t, p, good)
}

// TestSnapshotTransfer_CheckNamesMemberOfGrownCluster grows a cluster as
// "kubeadm join" does, so that m1 sends a snapshot to each of the other members.
// The warning applies only if m1 is part of the majority.
func TestSnapshotTransfer_CheckNamesMemberOfGrownCluster(t *testing.T) {
	t.Parallel()
	for i, name := range []string{"m1", "m2"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := startGrownCluster(t)
			populateKeys(t, c, "/copied/", 10, 10)
			key := numberedKey("/copied/", 7)
			corruptValue(t, c, c.Members[i], key)

			r, code := harness.RunReport(t, "check", endpointsFlag(c))
			reporttest.ExpectFacts(t, r, name+" divergent", "divergent_keys=1")
			assert.Equal(t, name != "m1", r.HasNotice(report.CodeRaftSnapshotTransfer), "whether the report warns")
			assert.Equal(t, 1, code, "exit code")
		})
	}
}

// TestSnapshotTransfer_CheckToleratesUnreadableCounters runs members with TLS and
// --listen-client-http-urls, as RKE2 does. Their client port then does not serve
// /metrics. TestRepair_NeedsKeepIfCountersAreUnreadable covers plaintext.
func TestSnapshotTransfer_CheckToleratesUnreadableCounters(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{TLS: true, Prepare: func(m *cluster.Member) error {
		httpURL := strings.TrimSuffix(m.ClientURL, "79") + "78"
		m.Flags = []string{"--listen-client-http-urls=" + httpURL}
		return nil
	}})
	populateKeys(t, c, "/k/", 10, 10)
	corruptValue(t, c, c.Members[2], numberedKey("/k/", 7))
	r, code := harness.RunReport(t, append([]string{"check", endpointsFlag(c)}, c.ClientFlags()...)...)
	reporttest.ExpectFacts(t, r, c.Members[2].Name+" divergent")
	if code != 1 || r.HasNotice(report.CodeRaftSnapshotTransfer) {
		t.Errorf("exit code = %d, warnings = %v; want 1 and no snapshot transfer", code, r.Warnings)
	}
}

func assertDrainedWithoutWarning(t *testing.T, p *parallax.Process, m *cluster.Member) {
	t.Helper()
	waitForStatus(t, p, m.Name+" divergent")
	waitForRoutingState(t, p, m, "divergent")
	harness.Eventually(t, "new connections to avoid "+m.Name, func() bool { return newConnsAvoidMember(t, p, m) })
	if r := harness.StatusReport(t, p); r.HasNotice(report.CodeRaftSnapshotTransfer) {
		t.Errorf("the status warns of a snapshot transfer: %v", r.Warnings)
	}
}
