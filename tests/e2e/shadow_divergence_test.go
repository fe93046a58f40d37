package e2e

import (
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestServe_ChecksKeysOfRangeStream checks that a divergent key is found in the
// middle of a range that a client reads with the RangeStream RPC of etcd 3.7.
func TestServe_ChecksKeysOfRangeStream(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd37})
	populateKeys(t, c, "/list/", 20, 10)
	corruptValue(t, c, c.Members[0], numberedKey("/list/", 10))

	// A healthy member serves the clients, and Parallax discovers the other two
	// through it.
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints()[1:2], Race: true,
		Flags: []string{"--scan-interval=0"}})
	harness.WaitForMembers(t, p, 3)
	kv := pb.NewKVClient(harness.Connect(t, p.ClientURL).ActiveConnection())
	harness.Eventually(t, "the divergence to be detected", func() bool {
		stream, err := kv.RangeStream(t.Context(), &pb.RangeRequest{Key: []byte("/list/"), RangeEnd: []byte("/list0")})
		for err == nil {
			_, err = stream.Recv()
		}
		if !errors.Is(err, io.EOF) {
			t.Fatal(err)
		}
		return harness.SumMetric(t, p, "parallax_member_divergent") > 0
	})
	assertKeyReported(t, p, numberedKey("/list/", 10), divergence.ChangedKey, c.Members[0])
}

// TestScan_FindsColdKeysAfterMemberRestart checks that the scan finds
// divergent keys that no client reads or writes once the corrupted member has
// restarted.
func TestScan_FindsColdKeysAfterMemberRestart(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd36})
	populateKeys(t, c, "/cold/", 3000, 500)
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true, NoClientListener: true})
	harness.Eventually(t, "the first scan round", func() bool {
		return harness.SumMetric(t, p, "parallax_scan_passes_total", `result="complete"`) == 1
	})
	harness.AssertNoDivergence(t, p)

	missing, changed := numberedKey("/cold/", 7), numberedKey("/cold/", 2999)
	harness.EditDB(t, c, c.Members[2], func(db string) error {
		return errors.Join(fault.DeleteKey(db, missing), fault.ChangeValue(db, changed, "other"))
	})
	restartedAt := time.Now()
	assertKeyReported(t, p, missing, divergence.MissingKey, c.Members[2])
	assertKeyReported(t, p, changed, divergence.ChangedKey, c.Members[2])
	t.Logf("reported %v after the restart", time.Since(restartedAt).Round(time.Millisecond))
	if keys := p.DivergentKeys(); len(keys) != 2 {
		t.Errorf("got divergent keys %+v, want 2 keys", keys)
	}

	// More of its keys diverge while all members are running, through requests that
	// bypass Parallax.
	require.NoError(t, fault.ReproduceIssue18667(t.Context(), c.Members[2].Client(), changed, "/quiet", "v"))

	// This transaction succeeds only on the divergent member, which brings its
	// revision level with the others. After that, only the keys themselves
	// reveal the divergence.
	keyIsMissing := clientv3.Compare(clientv3.Version("/quiet"), "=", 0)
	_, err := c.Client().Txn(t.Context()).If(keyIsMissing).Then(clientv3.OpPut("/extra", "v")).Commit()
	require.NoError(t, err)
	assertKeyReported(t, p, "/quiet", divergence.MissingKey, c.Members[2])
	assertKeyReported(t, p, "/extra", divergence.ExtraKey, c.Members[2])
	if n := harness.SumMetric(t, p, "parallax_shadow_client_requests_total"); n != 0 {
		t.Errorf("the shadow observed %v client requests, want 0", n)
	}
}

// TestServe_FindsSkippedWriteOnIdleCluster reproduces etcd issue 18667 with no
// later write. In that case the members do not differ at any revision that all
// of them have.
func TestServe_FindsSkippedWriteOnIdleCluster(t *testing.T) {
	t.Parallel()
	for name, bypass := range map[string]bool{"through Parallax": false, "bypassing Parallax": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := cluster.StartT(t, cluster.Options{Version: binary.Etcd36})
			divergent := c.Members[0]
			opts := parallax.Options{Endpoints: c.Endpoints()[:1], Race: true, NoClientListener: bypass}
			if !bypass {
				opts.Flags = []string{noWaitFlag} // otherwise, Parallax refuses the transaction
			}
			p := parallax.StartT(t, opts)
			harness.WaitForMembers(t, p, 3)

			client := divergent.Client()
			if !bypass {
				client = harness.Connect(t, p.ClientURL)
			}
			_, err := client.Put(t.Context(), "/read", "v")
			require.NoError(t, err)
			require.NoError(t, fault.ReproduceIssue18667(t.Context(), client, "/read", "/refused", "x"))

			assertKeyReported(t, p, "/refused", divergence.MissingKey, divergent)
			if out, code := harness.RunParallax(t, "check", "--endpoints="+divergent.ClientURL); code != 1 ||
				!strings.Contains(out, "/refused") {
				t.Errorf("exit %d\n%s", code, out)
			}
		})
	}
}

// TestServe_ReportsRevisionOffsetOfEachMember makes one member run ahead of the
// majority and another fall behind it, and checks that the offset of each is
// reported.
func TestServe_ReportsRevisionOffsetOfEachMember(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd36, Size: 5})
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true, NoClientListener: true})
	harness.WaitForMembers(t, p, 5)
	ahead, behind := c.Members[3], c.Members[4]
	for m, skippedKey := range map[*cluster.Member]string{ahead: "/lacks", behind: "/lost"} {
		require.NoError(t, fault.ReproduceIssue18667(t.Context(), m.Client(), "/read", skippedKey, "x"))
	}

	// These writes apply only on the member that is missing /lacks. The first
	// makes up for the write that it skipped, and the others put it ahead.
	for i := range 3 {
		_, err := c.Client().Txn(t.Context()).
			If(clientv3.Compare(clientv3.Version("/lacks"), "=", 0)).
			Then(clientv3.OpPut(numberedKey("/extra/", i), "v")).
			Commit()
		require.NoError(t, err)
	}

	waitForEvent(t, p, func(e parallax.IncidentEvent) bool {
		return e.Kind == divergence.RevisionOffset && e.DivergentMemberNames() == ahead.Name+", "+behind.Name
	})
	// The log does not repeat a finding whose offsets change.
	harness.Eventually(t, "the status to show both offsets", func() bool {
		r := harness.StatusReport(t, p)
		return !r.HasNotice(report.CodeNoMajority) &&
			r.Member(ahead.HexID()).RevisionOffset == 2 && r.Member(behind.HexID()).RevisionOffset == -1
	})
}

// TestServe_FindsZombieMember checks that Parallax reports a member whose
// database lists a member that the others do not know, as old etcd bugs can
// leave behind. The entry becomes visible when the member restarts.
func TestServe_FindsZombieMember(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd36})
	divergent := c.Members[1]
	harness.EditDB(t, c, divergent, fault.AddZombieMember)
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true})
	harness.StartWriter(t, p.ClientURL, 20).AllowDisconnects(1)

	waitForEvent(t, p, func(e parallax.IncidentEvent) bool {
		return e.Kind == divergence.MemberListMismatch && e.DivergentMemberNames() == divergent.Name
	})
}

// TestAuth_ReadOnlyUserIsSufficient checks that, with authentication enabled,
// serve and "check --read-keys" need only a user with read access to all keys.
// Without that flag, check must suggest it.
func TestAuth_ReadOnlyUserIsSufficient(t *testing.T) {
	t.Parallel()
	for _, version := range binary.EtcdVersions() {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			c := cluster.StartT(t, cluster.Options{Version: version, ExtraFlags: cheapLogins})
			passwordFile := enableAuthWithReader(t, c, "/odd", "/last")
			p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true,
				NoClientListener: true,
				Flags:            []string{"--user=reader", "--password-file=" + passwordFile}})
			harness.WaitForMembers(t, p, 3)
			harness.Eventually(t, "every check to cover every member", func() bool {
				return harness.StatusReport(t, p).Status == report.StatusConsistent
			})

			args := []string{"check", "--endpoints=" + strings.Join(c.Endpoints(), ","), "--user=reader",
				"--password-file=" + passwordFile}
			out, code := harness.RunParallax(t, args...)
			assert.Equal(t, 3, code, out)
			assert.Contains(t, out, "root role")
			assert.Contains(t, out, " --user=root\n")
			if out, code := harness.RunParallax(t, append(args, "--read-keys")...); code != 0 ||
				!strings.Contains(out, "revisions, leases and member lists also match") {
				t.Errorf("exit %d\n%s", code, out)
			}

			divergent := c.Members[0]

			// The restart also invalidates the member's authentication tokens.
			editDBWithoutWaiting(t, divergent, func(db string) error { return fault.ChangeValue(db, "/odd", "other") })
			assertKeyReported(t, p, "/odd", divergence.ChangedKey, divergent) // found by the scan
		})
	}
}

// TestScan_FindsDivergenceDespiteStuckMember reproduces the result of etcd
// issue 11651: one member rejects every write, so its revision never advances.
// This must not hide a divergent key on another member, even while clients are
// writing.
func TestScan_FindsDivergenceDespiteStuckMember(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd36, Size: 5, ExtraFlags: cheapLogins})
	passwordFile := enableAuthWithReader(t, c, "/first")
	divergent, rejecting := c.Members[3], c.Members[4]
	editDBWithoutWaiting(t, rejecting, fault.IncrementAuthRevision)
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true, NoClientListener: true,
		Flags: []string{
			"--user=reader", "--password-file=" + passwordFile,
		}})
	root, err := clientv3.New(clientv3.Config{Endpoints: c.Endpoints()[:1], Username: "root", Password: testPassword,
		Logger: zap.NewNop()})
	require.NoError(t, err)
	t.Cleanup(func() { _ = root.Close() })

	const writesPerSecond = 46
	ticks := time.Tick(time.Second / writesPerSecond)
	writer := load.Start(t.Context())
	writer.Timeout = 0
	t.Cleanup(writer.Stop)
	writer.Go(0, func(ctx context.Context, _ int) error {
		_, err := root.Put(ctx, "/busy", "v") // fails while there is no leader
		<-ticks
		return err
	})

	harness.Eventually(t, "the stuck member to fall behind", func() bool {
		m := harness.StatusReport(t, p).Member(rejecting.HexID())
		return m != nil && m.RevisionOffset < -10
	})

	// The stuck member never gets this key, so its finding can name both members.
	var written *clientv3.PutResponse
	harness.Eventually(t, "a key to be written", func() bool {
		written, err = root.Put(t.Context(), "/quiet", "v")
		return err == nil
	})
	harness.Eventually(t, divergent.Name+" to apply the write", func() bool {
		status, err := root.Status(t.Context(), divergent.ClientURL)
		return err == nil && status.Header.Revision >= written.Header.Revision
	})
	editDBWithoutWaiting(t, divergent, func(db string) error { return fault.ChangeValue(db, "/quiet", "other") })
	waitForEvent(t, p, func(e parallax.IncidentEvent) bool {
		return e.Key == "/quiet" && e.GroupOf(divergent.Name).ValueHash != "" &&
			slices.Contains(e.Divergent, divergent.Name)
	})
}

// testPassword is the password of the users that enableAuthWithReader creates.
const testPassword = "secret of all"

// enableAuthWithReader writes the keys and then enables authentication. It
// creates the users root and reader, of which the latter may read all keys, and
// returns the path of a file that contains their password.
func enableAuthWithReader(t *testing.T, c *cluster.Cluster, keys ...string) (passwordFile string) {
	t.Helper()
	const reader = "reader"
	ctx, admin := t.Context(), c.Client()
	for _, key := range keys {
		_, err := admin.Put(ctx, key, "v")
		require.NoError(t, err)
	}

	for _, step := range []func() (any, error){
		func() (any, error) { return admin.UserAdd(ctx, "root", testPassword) },
		func() (any, error) { return admin.UserGrantRole(ctx, "root", "root") },
		func() (any, error) { return admin.RoleAdd(ctx, reader) },
		func() (any, error) {
			return admin.RoleGrantPermission(ctx, reader, "\x00", "\x00", clientv3.PermissionType(clientv3.PermRead))
		},
		func() (any, error) { return admin.UserAdd(ctx, reader, testPassword) },
		func() (any, error) { return admin.UserGrantRole(ctx, reader, reader) },
		func() (any, error) { return nil, c.WaitApplied(ctx) },
		func() (any, error) { return admin.AuthEnable(ctx) },
	} {
		_, err := step()
		require.NoError(t, err)
	}

	passwordFile = filepath.Join(t.TempDir(), "password")
	require.NoError(t, os.WriteFile(passwordFile, []byte(testPassword+"\n"), 0o600))
	return passwordFile
}

// editDBWithoutWaiting stops m, edits its database and launches it again. It
// replaces harness.EditDB when authentication is enabled, because the cluster's
// client then has no credentials to write a key or find the leader.
func editDBWithoutWaiting(t *testing.T, m *cluster.Member, edit func(db string) error) {
	t.Helper()
	require.NoError(t, m.Stop())
	require.NoError(t, edit(m.DBPath()))
	require.NoError(t, m.Launch(t.Context()))
}

// assertKeyReported waits until Parallax reports the key as divergent, and
// checks the kind of mismatch and that it is attributed only to the given
// member.
func assertKeyReported(
	t *testing.T, p *parallax.Process, key string, want divergence.Kind, wantMember *cluster.Member,
) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	k, _, err := p.WaitDivergentKey(ctx, key)
	if err != nil {
		t.Fatalf("%v; %s", err, p.MetricsSummary())
	}
	if k.Kind != want || k.DivergentMemberNames() != wantMember.Name {
		t.Errorf("want %s to be %s on %s: %+v", key, want, wantMember.Name, k)
	}
}
