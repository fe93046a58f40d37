package e2e

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// fatalKeys are keys that crash any member that reads them. The tests write
// enough keys between the two that they fall into different pages.
var fatalKeys = []string{"/a/fatal", "/z/fatal"}

// TestFatalRead_QuorumStaysUp runs each kind of reader against a cluster in
// which reading a key makes etcd exit (etcd issue 22376). At most one member may
// be down at any time.
func TestFatalRead_QuorumStaysUp(t *testing.T) {
	t.Parallel()
	readers := map[string]func(*testing.T, *cluster.Cluster){
		"read-keys":  readWithCheck,
		"snapshots":  readWithSnapshots,
		"instances":  readWithThreeInstances,
		"supervised": readUnderSupervisor,
		"sampled":    readWithSampler,
	}
	for _, version := range binary.EtcdVersions() {
		for name, read := range readers {
			t.Run(version+"/"+name, func(t *testing.T) {
				t.Parallel()
				read(t, startWithFatalKeys(t, version))
			})
		}
	}
}

func startWithFatalKeys(t *testing.T, version string) *cluster.Cluster {
	t.Helper()
	c := cluster.StartT(t, cluster.Options{Version: version})
	require.NoError(t, fault.ReproduceIssue22376(t.Context(), c.Client(), fatalKeys...))
	for _, m := range c.Members {
		harness.Eventually(t, m.Name+" to finish the compaction", func() bool {
			return logContains(t, m, "finished scheduled compaction")
		})
	}
	populateKeys(t, c, "/m/", 2000, 10)
	return c
}

// readWithCheck runs "check --read-keys", which stops one member, and then runs
// further checks while that member is down.
func readWithCheck(t *testing.T, c *cluster.Cluster) {
	r, code := harness.RunReport(t, "check", "--read-keys", endpointsFlag(c), "--wait=5s")
	crashed := requireOneCrash(t, c)
	if facts := reporttest.Facts(r); code != 3 || slices.Contains(facts, crashed.Name+" ok") {
		t.Errorf("got exit code %d and %q, want 3 and that %s is not ok", code, facts, crashed.Name)
	}
	if r.Cause != report.CauseMemberLost || r.NextSteps[0].Command != "parallax runbook member-lost" {
		t.Errorf("got cause %q and the steps %+v, want a lost member and its runbook", r.Cause, r.NextSteps)
	}

	args := []string{"check", endpointsFlag(c), "--wait=2s"}
	harness.ExpectReport(t, append(args, "--read-keys"), 3, "no_spare_voter")
	others := c.OtherMembers(crashed)
	harness.ExpectReport(t, args, 1, "missing_record "+fatalKeys[0]+" on "+others[0].Name+","+others[1].Name)
	requireOneCrash(t, c)

	harness.ExpectReport(t, append(args, "--read-keys", "--force"), 3)
	harness.Eventually(t, "the forced check to stop another member", func() bool { return len(exitedMembers(c)) == 2 })
}

// readWithSnapshots runs the commands that read databases, which name the keys and
// stop no member. It then follows their advice, and heals the keys with a put.
func readWithSnapshots(t *testing.T, c *cluster.Cluster) {
	facts := []string{"m1 damaged", "m2 damaged", "m3 damaged"}
	for _, key := range fatalKeys {
		facts = append(facts, "missing_record "+key+" on m1,m2,m3")
	}
	files := checkAndSave(t, c, facts...)
	harness.ExpectReport(t, []string{"check-snapshot", files[0], endpointsFlag(c)}, 1, facts...)
	r := expectCause(t, c, 1, report.CauseIndex)
	reporttest.ExpectFacts(t, r, facts...)
	if !suggestsOnly(r, "parallax runbook index") {
		t.Errorf("got the steps %+v, want only the one that heals the keys", r.NextSteps)
	}

	for _, key := range fatalKeys {
		_, err := c.Put(t.Context(), key, "healed")
		require.NoError(t, err)
	}
	require.NoError(t, c.WaitApplied(t.Context()))
	require.NoError(t, c.Members[2].Restart(t.Context()))
	harness.ExpectReport(t, []string{"check", endpointsFlag(c)}, 0, "keys_compared=2002")
	harness.ExpectReport(t, []string{"check", "--read-keys", endpointsFlag(c)}, 0, "keys_compared=2002")
}

func readWithThreeInstances(t *testing.T, c *cluster.Cluster) {
	instances := startThreeInstances(t, c)
	requireOneCrash(t, c)
	for _, p := range instances {
		harness.Eventually(t, "the scan to wait for the member", func() bool {
			requireQuorumRunning(t, c)
			return harness.StatusReport(t, p).HasNotice("no_spare_voter")
		})
	}
	waitForMonitorPolls(t, instances[0])
	requireOneCrash(t, c)
}

// readUnderSupervisor restarts the member that exits, as systemd or the kubelet would. That member no
// longer has the fatal keys, so a scan that resumed would crash the next member.
func readUnderSupervisor(t *testing.T, c *cluster.Cluster) {
	stateDir := t.TempDir()
	opts := parallax.Options{
		Endpoints: c.Endpoints(), NoClientListener: true, SkipReadyWait: true,
		Flags: []string{"--state-dir=" + stateDir},
	}
	p := parallax.StartT(t, opts)
	crashed := requireOneCrash(t, c)
	waitForLogLine(t, p, crashed.Name+" disconnected while reading the keys from")
	require.NoError(t, crashed.Start(t.Context()))

	// The incident asks for a scan, which the pause after a broken read alone would delay by five seconds.
	requireHold := func() {
		harness.Eventually(t, "the lost keys to open an incident, and the scan to be on hold", func() bool {
			require.Empty(t, exitedMembers(c))
			r := harness.StatusReport(t, p)
			return r.Incident != nil && slices.ContainsFunc(r.Warnings, func(n report.Notice) bool {
				return strings.Contains(n.Message, "key reads are suspended")
			})
		})
		for range 3 {
			waitForMonitorPolls(t, p)
		}
		require.Empty(t, exitedMembers(c))
	}
	requireHold()
	require.NoError(t, p.Close())
	opts.SkipReadyWait = false
	p = parallax.StartT(t, opts)
	requireHold()

	others := c.OtherMembers(crashed)
	harness.ExpectReport(t, []string{"check", endpointsFlag(c)}, 1,
		"missing_record "+fatalKeys[0]+" on "+others[0].Name+","+others[1].Name)
}

// TestFatalRead_ScanResumesAfterOrdinaryCrash kills a member while the scan is waiting for its response.
func TestFatalRead_ScanResumesAfterOrdinaryCrash(t *testing.T) {
	t.Parallel()
	harness.RepeatIfSkipped(t, func(t *testing.T) {
		c := cluster.StartT(t, cluster.Options{})
		// The scan takes over four seconds, so it is still running when the member hangs, even on a busy host.
		populateKeys(t, c, "/m/", 20_000, 10)
		p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), NoClientListener: true})

		// A member gets one request at a time, and at startup that is often the monitor's.
		harness.Eventually(t, "the scan to be under way", func() bool {
			return harness.SumMetric(t, p, "parallax_member_requests_total", `component="scan"`) > 300
		})
		m := c.Members[1]
		require.NoError(t, m.Pause())
		wait.Sleep(t.Context(), 700*time.Millisecond) // the length of the hang, which is shorter than a read's timeout
		require.NoError(t, m.Kill())
		require.NoError(t, m.Start(t.Context()))

		harness.Eventually(t, "the scan to finish", func() bool { return hasVerifiedAllKeys(t, p) })
		if harness.SumMetric(t, p, parallax.MemberRequestsMetric, parallax.ScanLabel, `code="Unavailable"`) == 0 {
			t.Skip("no read was in flight when the member died")
		}
	})
}

// startThreeInstances starts three instances at nearly the same time.
func startThreeInstances(t *testing.T, c *cluster.Cluster) []*parallax.Process {
	t.Helper()
	var instances []*parallax.Process
	for range 3 {
		p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), SkipReadyWait: true})
		harness.Metrics(t, p) // waits for the admin listener
		instances = append(instances, p)
	}
	return instances
}

func readWithSampler(t *testing.T, c *cluster.Cluster) {
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Flags: []string{"--scan-interval=0"}})
	harness.WaitForMembers(t, p, 3)

	// Parallax samples the keys in the branch of a transaction that was not
	// taken. etcd does not read them, so only Parallax can make a member exit.
	client := harness.Connect(t, p.ClientURL)
	numDropped := func() float64 {
		return harness.SumMetric(t, p, "parallax_shadow_samples_dropped_total", `reason="unsafe"`)
	}
	hasCrashed := func() bool { return len(exitedMembers(c)) > 0 }
	// The keys are dropped unread if a probe has just failed.
	harness.Eventually(t, "a sampled key to stop a member", func() bool {
		before := numDropped()
		_, err := client.Txn(t.Context()).
			If(clientv3.Compare(clientv3.Version("/absent"), ">", 0)).
			Then(clientv3.OpPut(fatalKeys[0], "v"), clientv3.OpPut(fatalKeys[1], "v")).
			Commit()
		require.NoError(t, err)
		harness.Eventually(t, "a crash or a dropped key", func() bool { return hasCrashed() || numDropped() > before })
		return hasCrashed()
	})
	requireOneCrash(t, c)
	waitForMonitorPolls(t, p) // a retry would stop another member
	requireOneCrash(t, c)
}

// requireOneCrash waits until a member has exited on a fatal read, verifies that
// the other members accept writes, and returns that member.
func requireOneCrash(t *testing.T, c *cluster.Cluster) *cluster.Member {
	t.Helper()
	harness.Eventually(t, "a member to exit", func() bool { return len(exitedMembers(c)) > 0 })
	harness.Eventually(t, "the remaining members to accept a write", func() bool {
		requireQuorumRunning(t, c)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := c.Client().Put(ctx, "/quorum", "up")
		return err == nil
	})
	crashed := exitedMembers(c)[0]
	if !logContains(t, crashed, "range failed to find revision pair") {
		t.Fatalf("%s did not exit because of the missing record", crashed.Name)
	}
	return crashed
}

func requireQuorumRunning(t *testing.T, c *cluster.Cluster) {
	t.Helper()
	if exited := exitedMembers(c); len(exited) > 1 {
		t.Fatalf("quorum is lost: %s and %s have exited", exited[0].Name, exited[1].Name)
	}
}

func exitedMembers(c *cluster.Cluster) []*cluster.Member {
	return slices.DeleteFunc(slices.Clone(c.Members), (*cluster.Member).Running)
}

// TestSampling_ContinuesAfterMemberDiesDuringRead kills a member while Parallax
// is waiting for its response, which looks like a fatal read. The keys that
// clients write must still be compared on the other members, also the second time.
func TestSampling_ContinuesAfterMemberDiesDuringRead(t *testing.T) {
	t.Parallel()
	const numKeys, hangDuration = 20, 700 * time.Millisecond
	env := harness.Start(t, harness.Options{})
	c, p := env.Cluster, env.Parallax
	leader, damaged, killed := c.Members[0], c.Members[1], c.Members[2]
	populateKeys(t, c, "/used/", numKeys, 10)

	for round := range 2 {
		require.NoError(t, c.StartAll(t.Context()))
		require.NoError(t, c.MoveLeader(t.Context(), leader))
		harness.WaitForMembers(t, p, 3)
		writers := load.Start(t.Context())
		t.Cleanup(writers.Stop)
		for range c.Members {
			client := harness.Connect(t, p.ClientURL)
			writers.Go(10*time.Millisecond, func(ctx context.Context, n int) error {
				_, err := client.Put(ctx, numberedKey("/used/", n%numKeys), "v")
				return err
			})
		}
		require.NoError(t, writers.WaitForRequests(t.Context(), 200))
		require.NoError(t, killed.Pause())
		wait.Sleep(t.Context(), hangDuration)
		require.NoError(t, killed.Kill())
		require.NoError(t, c.WaitReady(t.Context()))
		writers.Stop()

		key := numberedKey("/used/", round)
		_, err := c.Put(t.Context(), "/last", "v") // keeps the member's revision when it loses the key
		require.NoError(t, err)
		harness.EditDB(t, c, damaged, func(db string) error { return fault.DeleteKey(db, key) })
		writer := harness.Connect(t, p.ClientURL)
		harness.Eventually(t, key+" to be reported", func() bool {
			_, _ = writer.Put(t.Context(), key, "v") // gives the key another version on the damaged member
			return slices.ContainsFunc(harness.StatusReport(t, p).Differences, func(d report.Difference) bool {
				return d.Key == key
			})
		})
	}
}
