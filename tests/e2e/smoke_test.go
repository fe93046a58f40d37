package e2e

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// The smoke tests exercise each main feature once. "make test" selects them by name,
// and builds only the default version of etcd for them.

// smokeCluster keeps its leader on a busy machine, because an election fails requests.
var smokeCluster = cluster.Options{ElectionTimeout: patientElectionTimeout}

// TestSmoke_ReportsNothingOnHealthyCluster checks that there are no false
// positives under client load, both with the default limits and when the
// traffic far exceeds the shadow's rate limit.
func TestSmoke_ReportsNothingOnHealthyCluster(t *testing.T) {
	t.Parallel()
	env := harness.Start(t, harness.Options{Cluster: smokeCluster})
	throttled := parallax.StartT(t, parallax.Options{
		Endpoints: env.Cluster.Endpoints(), Race: true,
		Flags: []string{"--shadow-max-reads-per-second=1"},
	})

	for _, p := range []*parallax.Process{env.Parallax, throttled} {
		clients := harness.StartCheckingClients(t, p.ClientURL, "/healthy/"+fmt.Sprint(p.PID()), 3)
		if p == throttled {
			harness.Eventually(t, "requests to be skipped by the rate limit", func() bool {
				return harness.SumMetric(t, p, "parallax_shadow_client_requests_total", `decision="rate_limited"`) > 0
			})
		} else {
			harness.Eventually(t, "key comparisons and a scan round", func() bool {
				return harness.SumMetric(t, p, "parallax_shadow_comparisons_total", `verdict="consistent"`) > 100 &&
					harness.SumMetric(t, p, "parallax_scan_passes_total") > 0
			})
		}
		clients.WaitForRounds(t, 100)
		clients.Stop(t)
		harness.AssertNoDivergence(t, p)
	}
}

// TestSmoke_ReportsSkippedWrite reproduces etcd issue 18667, in which an
// ordinary transaction leaves a key missing on the member that received it. The
// divergence becomes visible with the next write.
func TestSmoke_ReportsSkippedWrite(t *testing.T) {
	t.Parallel()
	env := harness.Start(t, harness.Options{Cluster: smokeCluster})
	clients := harness.StartWriter(t, env.Parallax.ClientURL, 20)
	clients.WaitForRounds(t, 5)
	clients.AllowDisconnects(1)

	m := env.Cluster.Members[0] // Parallax would refuse the transaction
	require.NoError(t, fault.ReproduceIssue18667(t.Context(), m.Client(), "/known", "/refused", "v"))
	require.Equal(t, m.Name, waitForDivergentMember(t, env.Parallax, "/refused", divergence.MissingKey))
	clients.Stop(t)
}

// TestSmoke_ReportsAndPersistsMissingKey checks that a key that one member has
// lost is reported once a client reads it, that Parallax's log and /readyz
// mention it too, and that the incident is still open after Parallax is killed
// and restarted.
func TestSmoke_ReportsAndPersistsMissingKey(t *testing.T) {
	t.Parallel()
	stateDir := t.TempDir()
	flags := []string{"--state-dir=" + stateDir, "--scan-interval=0"}
	env := harness.Start(t, harness.Options{Cluster: smokeCluster, Parallax: parallax.Options{Flags: flags}})
	client := harness.Connect(t, env.Parallax.ClientURL)
	_, err := client.Put(t.Context(), "/lost", "v")
	require.NoError(t, err)
	harness.EditDB(t, env.Cluster, env.Cluster.Members[1], func(db string) error {
		return fault.DeleteKey(db, "/lost")
	})
	harness.WaitForMembers(t, env.Parallax, 3)

	// A single read may not be enough, because its comparison is inconclusive if
	// Parallax has only just reconnected to the member.
	harness.Eventually(t, "the key to be reported", func() bool {
		_, err := client.Get(t.Context(), "/lost")
		return err == nil && len(env.Parallax.DivergentKeys()["/lost"].Divergent) > 0
	})
	member := waitForDivergentMember(t, env.Parallax, "/lost", divergence.MissingKey)
	if member != env.Cluster.Members[1].Name {
		t.Errorf("the divergence was attributed to the wrong member, %s", member)
	}

	name := env.Cluster.Members[1].Name
	logEntry := regexp.MustCompile(`has diverged from the majority.* member=` + name + ` .* example_key=/lost `)
	harness.Eventually(t, "the log to mention the key", func() bool { return logEntry.Match(env.Parallax.Log()) })
	harness.Eventually(t, "/readyz?verbose to mention the key", func() bool {
		readyz := harness.HTTPGet(t, env.Parallax.AdminURL+"/readyz?verbose", nil)
		return bytes.Contains(readyz, []byte("/lost is missing on "+name))
	})

	// The incident is saved in the background, after it has been logged.
	incidentID := env.Parallax.DivergentKeys()["/lost"].Incident
	harness.Eventually(t, "the incident to be saved", func() bool {
		saved, _ := os.ReadFile(filepath.Join(stateDir, "incident.json"))
		return bytes.Contains(saved, []byte(incidentID))
	})
	require.NoError(t, env.Parallax.Kill())
	restarted := parallax.StartT(t, parallax.Options{Endpoints: env.Cluster.Endpoints(), Flags: flags})
	harness.Eventually(t, "the incident to be open after a restart", func() bool {
		return harness.SumMetric(t, restarted, "parallax_member_divergent_keys", `kind="missing_key"`,
			fmt.Sprintf("member_name=%q", env.Cluster.Members[1].Name)) == 1
	})
	if got := harness.StatusReport(t, restarted).Incident.ID; got != incidentID {
		t.Errorf("the incident has the ID %s after the restart, want %s", got, incidentID)
	}
}

// TestSmoke_WithholdsReadsDuringTie checks --wait-for-majority in a situation that does not depend on
// the speed of the host: a tie over revisions lasts, and drains no member. Parallax starts after the
// last write, so its watches cannot show the difference.
func TestSmoke_WithholdsReadsDuringTie(t *testing.T) {
	t.Parallel()
	_, behind, down := startWithTwoFollowers(t)
	skipWrite(t, behind)
	require.NoError(t, down.Kill())
	p := startWaitingProxy(t, []string{behind.ClientURL})
	waitForMajorityWarning(t, p, report.MajorityWithholding, "withholds the responses")

	client := harness.Connect(t, p.ClientURL)
	harness.Eventually(t, "a read to be withheld", func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), harness.RequestTimeout)
		defer cancel()
		// The client would retry a Get.
		if resp, err := client.Txn(ctx).Then(clientv3.OpGet(skippedKey)).Commit(); err == nil {
			t.Fatalf("the client got a response: %v", resp)
		}
		return majorityOf(t, p).Withheld > 0
	})
}

// TestSmoke_HandoffIsInvisibleToClients hands the port over to a new Parallax
// process under load. No request may fail, and no watch may miss an event.
func TestSmoke_HandoffIsInvisibleToClients(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, smokeCluster)
	port := loopback.Port(23790)
	ip, err := loopback.Address(port)
	require.NoError(t, err)
	url := loopback.URL("http", ip, port)
	start := func() *parallax.Process {
		// The longer shutdown timeout lets requests finish on a busy machine.
		return parallax.StartT(t, harness.WithClientURL(url,
			parallax.Options{Endpoints: c.Endpoints(), Race: true,
				Flags: []string{"--reuse-port", "--shutdown-timeout=2s"}}))
	}

	p := start()
	clients := harness.StartCheckingClients(t, url, "/checked", 3)
	for range 2 {
		clients.WaitForRounds(t, 20)
		next := start()
		require.NoError(t, p.Signal(syscall.SIGTERM))
		<-p.Done()
		p = next
	}
	clients.WaitForRounds(t, 20)
	clients.Stop(t)
}

// waitForDivergentMember waits until Parallax reports the key with the given
// kind of mismatch, and returns the name of the one member that has diverged
// from the majority.
func waitForDivergentMember(t *testing.T, p *parallax.Process, key string, wantKind divergence.Kind) string {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	reported, _, err := p.WaitDivergentKey(ctx, key)
	if err != nil {
		t.Fatalf("%v; metrics %v", err, harness.Metrics(t, p))
	}
	if reported.Kind != wantKind || len(reported.Divergent) != 1 {
		t.Fatalf("want the key to be %s on exactly one member, got %+v", wantKind, reported)
	}
	return reported.Divergent[0]
}
