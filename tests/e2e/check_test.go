package e2e

import (
	"fmt"
	"regexp"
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

// TestCheck_FailsOnLeaseOrMembershipMismatch uses "parallax check" as a gate
// after an upgrade. It must fail if a member has lost a lease (etcd issue
// 12535) or lists a member that was removed (etcd issue 20967).
func TestCheck_FailsOnLeaseOrMembershipMismatch(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd36})
	grant, err := c.Client().Grant(t.Context(), 3600)
	require.NoError(t, err)
	args := []string{"check", "--wait=1m", "--endpoints=" + strings.Join(c.Endpoints(), ",")}
	assertConsistent := func(want string) {
		t.Helper()
		if out, exitCode := harness.RunParallax(t, args...); exitCode != 0 || !strings.Contains(out, want) {
			t.Errorf("exit %d, want 0 and %q in\n%s", exitCode, want, out)
		}
	}
	assertConsistent("; revisions, leases, member lists, users and roles also match")

	// Grant and revoke leases so quickly that no two members are ever observed
	// with the same set. This must not cause a false positive.
	leaseClients := harness.NewStrictClients(t)
	for range 16 {
		leaseClients.Go(func(n int) error {
			client := c.Members[n%3].Client()
			lease, err := client.Grant(t.Context(), 60)
			if err == nil {
				_, err = client.Put(t.Context(), fmt.Sprint("/events/", n%1000), "v", clientv3.WithLease(lease.ID))
			}
			if err == nil && n%2 == 0 {
				_, err = client.Revoke(t.Context(), lease.ID)
			}
			return err
		})
	}
	leaseClients.WaitForRounds(t, 1000)
	assertConsistent("leases, member lists, users and roles also match")
	leaseClients.Stop(t)

	m := c.Members[1]
	harness.EditDB(t, c, m, func(db string) error { return fault.DeleteLease(db, int64(grant.ID)) })
	harness.ExpectReport(t, args, 1, fmt.Sprintf("lease_mismatch %x on %s", grant.ID, m.Name), "divergent_keys=0")

	harness.EditDB(t, c, m, fault.AddZombieMember)
	writer := harness.StartWriter(t, c.Endpoints()[0], 100)
	harness.ExpectReport(t, args, 1, "member_list_mismatch deadbeef on "+m.Name)
	writer.Stop(t)
}

// TestCheck_ShowsLostKeyOnOneScreen reproduces etcd issue 18667, after which
// every write has a different revision on one member. These keys must not bury
// the one that was lost.
func TestCheck_ShowsLostKeyOnOneScreen(t *testing.T) {
	t.Parallel()
	const lostKey, maxLines = "/registry/pods/default/lost", 25
	b := &backupFixture{t: t, c: cluster.StartT(t, cluster.Options{})}
	populateKeys(t, b.c, "/quiet/", 20, 10)
	m1 := b.c.Members[0]
	require.NoError(t, fault.ReproduceIssue18667(t.Context(), m1.Client(), numberedKey("/quiet/", 1), lostKey, "v"))
	for i := range 40 {
		b.put(numberedKey("/later/", i), "v")
	}

	args := []string{"check", "--endpoints=" + m1.ClientURL}
	out, code := harness.RunParallax(t, args...)
	t.Log("\n" + out)
	assert.Equal(t, 1, code, "exit code")
	assert.LessOrEqual(t, strings.Count(out, "\n"), maxLines, "lines of output")
	assert.Contains(t, out, "\n"+lostKey+" ")
	assert.Contains(t, out, "\nDIVERGENT: "+m1.Name)
	wantSteps := regexp.MustCompile(`\n1\. .*"future revision".* stop that client first(?s:.*) clients off m1`)
	if !wantSteps.MatchString(out) {
		t.Error("want the advice to stop the client that triggers the bug before moving it to another member")
	}
	harness.ExpectReport(t, args, 1, "missing_key "+lostKey+" on m1", "divergent_keys=41", "m1 revision_offset=-1",
		"key_revision_mismatch "+numberedKey("/later/", 39)+" on m1")
}

// TestCheck_EndsWithoutCommonRevision makes a member lose so many revisions that
// the others have compacted all that it has. Clients keep writing, so the member
// appears to be catching up.
func TestCheck_EndsWithoutCommonRevision(t *testing.T) {
	t.Parallel()
	const numLost = 300
	c := cluster.StartT(t, cluster.Options{})
	for i := range 3 * numLost {
		_, err := c.Put(t.Context(), numberedKey("/k/", i), "v")
		require.NoError(t, err)
	}
	harness.EditDB(t, c, c.Members[2], func(db string) error { return fault.DropLatestRevisions(db, numLost) })
	m1 := c.Members[0]
	put, err := m1.Client().Put(t.Context(), "/compacted", "v")
	require.NoError(t, err)
	_, err = m1.Client().Compact(t.Context(), put.Header.Revision, clientv3.WithCompactPhysical())
	require.NoError(t, err)

	writer := harness.StartWriter(t, m1.ClientURL, 1)
	harness.ExpectReport(t, []string{"check", endpointsFlag(c)}, 1,
		"m3 divergent", fmt.Sprint("m3 revision_offset=", -numLost))
	writer.Stop(t)
}

// TestCheck_NamesMemberOnEtcd34 checks a small cluster that has no linearizable
// member list. Confirming its voters can take longer than comparing its keys.
func TestCheck_NamesMemberOnEtcd34(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd34})
	populateKeys(t, c, "/k/", 300, 10)
	corruptValue(t, c, c.Members[2], numberedKey("/k/", 7))
	harness.ExpectReport(t, []string{"check", endpointsFlag(c)}, 1, "m1 ok", "m2 ok", "m3 divergent")
}

// TestCheck_CallsNoKeyEarliest repeats a put that one member has skipped. That member then has the
// first write too, so the key sorts after the keys that only differ as a consequence.
func TestCheck_CallsNoKeyEarliest(t *testing.T) {
	t.Parallel()
	c := startPatientCluster(t)
	skipWrite(t, pickFollower(t, c))
	putIfSkippedKey(t, c.Client(), ">", "/innocent/", 11)
	_, err := c.Put(t.Context(), skippedKey, "v")
	require.NoError(t, err)
	require.NoError(t, c.WaitApplied(t.Context()))

	var out string
	harness.Eventually(t, "the check to list the keys", func() bool {
		out, _ = harness.RunParallax(t, "check", "--endpoints="+strings.Join(c.Endpoints(), ","))
		return strings.Contains(out, "Not shown in this table")
	})
	assert.Regexp(t, `PROBLEM\n/innocent/`, out)
	assert.NotContains(t, out, "earliest")
}
