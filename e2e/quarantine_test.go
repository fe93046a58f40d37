package e2e

import (
	"bytes"
	"cmp"
	"os"
	"slices"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/e2e/binary"
	"github.com/etcd-parallax/parallax/e2e/cluster"
	"github.com/etcd-parallax/parallax/e2e/fault"
	"github.com/etcd-parallax/parallax/e2e/harness"
	"github.com/etcd-parallax/parallax/e2e/parallax"
	"github.com/etcd-parallax/parallax/internal/report"
)

// fatalKeys are keys that crash any member that reads them. The tests write
// enough keys between the two that they fall into different pages.
var fatalKeys = []string{"/a/fatal", "/z/fatal"}

// TestFatalRead_QuorumStaysUp runs each kind of reader against a cluster in
// which reading a key makes etcd exit (etcd issue 22376). Exactly one member
// may exit, and Parallax must report that member and the range.
func TestFatalRead_QuorumStaysUp(t *testing.T) {
	t.Parallel()
	readers := map[string]func(*testing.T, *cluster.Cluster) (report string){
		"check":    readWithCommand("check"),
		"diagnose": readWithCommand("diagnose", "--duration=1s"),
		"scrub":    readWithScrub,
		"sampled":  readWithSampler,
	}
	for _, version := range binary.EtcdVersions() {
		for name, read := range readers {
			t.Run(version+"/"+name, func(t *testing.T) {
				t.Parallel()
				c := startWithFatalKeys(t, version)
				members := sortedByID(c.Members)
				requireOnlyExited(t, c, members[0], read(t, c))

				// After a restart the member no longer has the keys, so it
				// survives the read and the next member in order exits.
				if err := members[0].Start(t.Context()); err != nil {
					t.Fatal(err)
				}
				requireOnlyExited(t, c, members[1], read(t, c))
			})
		}
	}
}

func startWithFatalKeys(t *testing.T, version string) *cluster.Cluster {
	t.Helper()
	c := cluster.StartT(t, cluster.Options{Version: version})
	if err := fault.ReproduceIssue22376(t.Context(), c.Client(), fatalKeys...); err != nil {
		t.Fatal(err)
	}
	for _, m := range c.Members {
		harness.Eventually(t, m.Name+" to finish the compaction", func() bool {
			return logContains(t, m, "finished scheduled compaction")
		})
	}
	populateKeys(t, c, "/m/", 2000, 10)
	return c
}

func readWithCommand(args ...string) func(*testing.T, *cluster.Cluster) string {
	return func(t *testing.T, c *cluster.Cluster) string {
		t.Helper()
		endpoints := "--endpoints=" + strings.Join(c.Endpoints(), ",")
		out, code := harness.RunParallax(t, slices.Concat(args, []string{endpoints, "--wait=2s"})...)
		if code != 3 {
			t.Errorf("exit code = %d, want 3 (inconclusive)\n%s", code, out)
		}
		if strings.Contains(out, "--from-key") {
			t.Errorf("the output suggests resuming the scan, which would stop another member:\n%s", out)
		}
		return out
	}
}

func readWithScrub(t *testing.T, c *cluster.Cluster) string {
	t.Helper()
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), NoClientListener: true})
	harness.Eventually(t, "the scrub to suspend its reads", func() bool {
		return harness.StatusReport(t, p).HasNotice(report.CodeScanOnHold)
	})
	return closeAndReport(t, p)
}

func readWithSampler(t *testing.T, c *cluster.Cluster) string {
	t.Helper()
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Flags: []string{"--scrub-interval=0"}})
	harness.WaitForMembers(t, p, 3)

	// Parallax samples the keys in the branch of a transaction that was not
	// taken. etcd does not read them, so only Parallax can make a member exit.
	client := harness.Connect(t, p.ClientURL)
	_, err := client.Txn(t.Context()).
		If(clientv3.Compare(clientv3.Version("/absent"), ">", 0)).
		Then(clientv3.OpPut(fatalKeys[0], "v"), clientv3.OpPut(fatalKeys[1], "v")).
		Commit()
	if err != nil {
		t.Fatal(err)
	}
	harness.Eventually(t, "the checks of both keys to end", func() bool {
		return harness.SumMetric(t, p, "parallax_shadow_checks_total", `verdict="inconclusive"`) >= 2
	})
	return closeAndReport(t, p)
}

func readyz(t *testing.T, p *parallax.Process) string {
	t.Helper()
	return string(harness.HTTPGet(t, p.AdminURL+"/readyz?verbose", nil))
}

// closeAndReport returns what a running Parallax reports, and stops it.
func closeAndReport(t *testing.T, p *parallax.Process) string {
	t.Helper()
	report := readyz(t, p)
	harness.AssertNoDivergence(t, p)
	if err := p.Close(); err != nil {
		t.Fatal(err)
	}
	return report
}

// requireOnlyExited verifies that want exited on a fatal read, that the other
// members still accept writes, and that report names the member and the range.
func requireOnlyExited(t *testing.T, c *cluster.Cluster, want *cluster.Member, report string) {
	t.Helper()
	for _, m := range c.OtherMembers(want) {
		if !m.Running() {
			t.Fatalf("%s exited, want only %s to exit\n%s", m.Name, want.Name, report)
		}
	}
	harness.Eventually(t, want.Name+" to exit", func() bool { return !want.Running() })
	if !logContains(t, want, "range failed to find revision pair") {
		t.Errorf("%s did not exit because of the missing record", want.Name)
	}
	if err := want.Kill(); err != nil { // marks the exit as expected
		t.Fatal(err)
	}
	harness.Eventually(t, "the remaining members to accept a write", func() bool {
		_, err := c.Put(t.Context(), "/quorum", "up")
		return err == nil
	})
	unwrapped := strings.Join(strings.Fields(report), " ") // diagnose wraps its lines.
	if !strings.Contains(unwrapped, want.Name+" disconnected while reading ") {
		t.Errorf("the report does not name %s and the range:\n%s", want.Name, report)
	}
	t.Log(report)
}

func sortedByID(members []*cluster.Member) []*cluster.Member {
	return slices.SortedFunc(slices.Values(members), func(a, b *cluster.Member) int { return cmp.Compare(a.ID, b.ID) })
}

func logContains(t *testing.T, m *cluster.Member, text string) bool {
	t.Helper()
	log, err := os.ReadFile(m.LogPath)
	if err != nil {
		t.Fatal(err)
	}
	return bytes.Contains(log, []byte(text))
}
