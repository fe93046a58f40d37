package e2e

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// patientElectionTimeout keeps the leader in place while a test saturates the host. An
// election would fail requests whether or not they pass through Parallax.
const patientElectionTimeout = 3 * time.Second

// testSize returns full with FULL=1, and otherwise normal.
func testSize(normal, full int) int {
	if testutil.IsFull() {
		return full
	}
	return normal
}

// numberedKey returns prefix followed by i, padded so that keys sort in numeric
// order.
func numberedKey(prefix string, i int) string { return fmt.Sprintf("%s%05d", prefix, i) }

// populateKeys writes numKeys keys with values of valueSize bytes directly to
// the cluster, in batches, and waits until all members have applied them.
func populateKeys(t testing.TB, c *cluster.Cluster, prefix string, numKeys, valueSize int) {
	t.Helper()
	value := strings.Repeat("v", valueSize)
	for i := 0; i < numKeys; {
		var ops []clientv3.Op
		for batchBytes := 0; i < numKeys && len(ops) < 100 && batchBytes < 1<<20; i++ {
			ops = append(ops, clientv3.OpPut(numberedKey(prefix, i), value))
			batchBytes += valueSize
		}
		// The writes can overload the host, and an election drops a proposal.
		const maxAttempts = 3
		for attempt := 1; ; attempt++ {
			_, err := c.Client().Txn(t.Context()).Then(ops...).Commit()
			if err == nil {
				break
			}
			if attempt == maxAttempts {
				t.Fatal(err)
			}
		}
	}
	require.NoError(t, c.WaitApplied(t.Context()))
}

// divergentKey returns the i-th key that startDivergentCluster corrupts.
func divergentKey(i int) string { return numberedKey("/odd/", i) }

// startDivergentCluster starts a cluster whose second member has a different
// value for each of the keys divergentKey(0) to divergentKey(n-1).
func startDivergentCluster(t *testing.T, n int) *cluster.Cluster {
	t.Helper()
	c := cluster.StartT(t, cluster.Options{})
	populateKeys(t, c, "/odd/", n, 1)
	keys := make([]string, n)
	for i := range keys {
		keys[i] = divergentKey(i)
	}
	harness.EditDB(t, c, c.Members[1], func(db string) error { return fault.ChangeValues(db, "other", keys) })
	return c
}

// corruptValue changes the value of a key in the database of m, which is
// restarted in the process.
func corruptValue(t *testing.T, c *cluster.Cluster, m *cluster.Member, key string) {
	t.Helper()
	harness.EditDB(t, c, m, func(db string) error { return fault.ChangeValue(db, key, "other") })
}

// assertClientsUnaffected lets the clients complete a few more rounds and stops
// them. The test fails if any of their requests failed.
func assertClientsUnaffected(t *testing.T, clients *harness.StrictClients) {
	t.Helper()
	clients.WaitForRounds(t, 20)
	clients.Stop(t)
}

// pickFollower returns a member that is not the leader. Disrupting the leader
// would stall all clients, whether or not they use Parallax.
func pickFollower(t *testing.T, c *cluster.Cluster) *cluster.Member {
	t.Helper()
	leader, err := c.Leader(t.Context())
	require.NoError(t, err)
	return c.OtherMembers(leader)[0]
}

// inRotation is the state that waitForRoutingState uses for a member that
// Parallax has no reason to avoid.
const inRotation = "in rotation"

// waitForRoutingState waits until reason is the only reason for which Parallax
// keeps clients away from m. If reason is inRotation, it waits until there is
// none.
func waitForRoutingState(t *testing.T, p *parallax.Process, m *cluster.Member, reason string) {
	t.Helper()
	harness.Eventually(t, m.Name+" to be "+reason, func() bool {
		labels := []string{fmt.Sprintf("etcd_endpoint=%q", m.ClientURL)}
		if reason == inRotation {
			// The order matters: both metrics are absent until the first probes have ended.
			return harness.SumMetric(t, p, "parallax_member_up") > 0 &&
				harness.SumMetric(t, p, outOfRotationMetric, labels...) == 0
		}
		total := harness.SumMetric(t, p, outOfRotationMetric, labels...)
		labels = append(labels, fmt.Sprintf("reason=%q", reason))
		return total > 0 && harness.SumMetric(t, p, outOfRotationMetric, labels...) == total
	})
}

// waitForOnlyDrain waits until m is drained, and verifies that no other member is. Clients would not notice if a
// healthy member were drained too, because the remaining member would serve them.
func waitForOnlyDrain(t *testing.T, p *parallax.Process, m *cluster.Member) {
	t.Helper()
	waitForRoutingState(t, p, m, "divergent")
	samples, drained := harness.Metrics(t, p), `reason="divergent"`
	own := parallax.Sum(samples, outOfRotationMetric, drained, fmt.Sprintf("etcd_endpoint=%q", m.ClientURL))
	require.InDelta(t, own, parallax.Sum(samples, outOfRotationMetric, drained), 0, "drained endpoints")
}

// isUnhealthy reports whether the endpoint at url is out of rotation for failing its probes.
func isUnhealthy(t *testing.T, p *parallax.Process, url string) bool {
	t.Helper()
	return harness.SumMetric(t, p, outOfRotationMetric, fmt.Sprintf("etcd_endpoint=%q", url), `reason="unhealthy"`) > 0
}

// outOfRotationMetric records since when, and for what reason, an endpoint has
// been out of rotation.
const outOfRotationMetric = "parallax_endpoint_excluded_since_timestamp_seconds"

// numProxiedConns returns the number of client connections that Parallax is
// relaying to m.
func numProxiedConns(t *testing.T, p *parallax.Process, m *cluster.Member) float64 {
	t.Helper()
	return harness.SumMetric(t, p, "parallax_proxy_member_connections", fmt.Sprintf("etcd_endpoint=%q", m.ClientURL))
}

// servingMemberID returns the ID of the member that serves the client's
// requests.
func servingMemberID(ctx context.Context, c *clientv3.Client) (uint64, error) {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	got, err := c.Get(ctx, "/served", clientv3.WithSerializable())
	if err != nil {
		return 0, err
	}
	return got.Header.MemberId, nil
}

// memberIDOfNewConn opens a new connection through Parallax and returns the ID
// of the member that serves it.
func memberIDOfNewConn(t testing.TB, p *parallax.Process) (uint64, error) {
	t.Helper()
	c, err := clientv3.New(clientv3.Config{Endpoints: []string{p.ClientURL}, Logger: zap.NewNop()})
	if err != nil {
		return 0, err
	}
	defer func() { _ = c.Close() }()
	return servingMemberID(t.Context(), c)
}

// newConnsAvoidMember opens six connections, twice as many as a cluster usually
// has members, and reports whether all are served by members other than
// avoided.
func newConnsAvoidMember(t *testing.T, p *parallax.Process, avoided *cluster.Member) bool {
	t.Helper()
	for range 6 {
		if id, err := memberIDOfNewConn(t, p); err != nil || id == avoided.ID {
			return false
		}
	}
	return true
}

// waitForLogLine waits until one line of Parallax's log contains all of the
// given substrings.
func waitForLogLine(t *testing.T, p *parallax.Process, substrings ...string) {
	t.Helper()
	harness.Eventually(t, "a log line with "+strings.Join(substrings, ", "), func() bool {
		wasRunning := p.Running()
	lines:
		for line := range strings.Lines(string(p.Log())) {
			for _, s := range substrings {
				if !strings.Contains(line, s) {
					continue lines
				}
			}
			return true
		}
		require.True(t, wasRunning, "Parallax has exited without logging %q", substrings)
		return false
	})
}

// waitForEvent waits until p has printed a matching event of an incident.
func waitForEvent(t *testing.T, p *parallax.Process, match func(parallax.IncidentEvent) bool) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	if _, err := p.WaitRecord(ctx, func(r parallax.Record) bool { return match(r.Decode()) }); err != nil {
		t.Fatalf("%v; %s", err, p.MetricsSummary())
	}
}

func readyz(t *testing.T, p *parallax.Process) string {
	t.Helper()
	return string(harness.HTTPGet(t, p.AdminURL+"/readyz?verbose", nil))
}

func logContains(t *testing.T, m *cluster.Member, text string) bool {
	t.Helper()
	log, err := os.ReadFile(m.LogPath)
	require.NoError(t, err)
	return bytes.Contains(log, []byte(text))
}

// suggestsOnly reports whether the next steps of r have the given commands, and no other.
func suggestsOnly(r *report.Report, commands ...string) bool {
	return slices.Equal(reporttest.Commands(r, ""), commands)
}

// endpointsFlag returns an --endpoints flag with all members of c.
func endpointsFlag(c *cluster.Cluster) string {
	return "--endpoints=" + strings.Join(c.Endpoints(), ",")
}

// waitForStatus waits until the status of p has all of the given facts (see
// [reporttest.Facts]).
func waitForStatus(t *testing.T, p *parallax.Process, facts ...string) {
	t.Helper()
	harness.Eventually(t, "a status with "+strings.Join(facts, ", "), func() bool {
		got := reporttest.Facts(harness.StatusReport(t, p))
		return !slices.ContainsFunc(facts, func(fact string) bool { return !slices.Contains(got, fact) })
	})
}

// hasVerifiedAllKeys reports whether p has completed a scan and considers the
// members consistent.
func hasVerifiedAllKeys(t testing.TB, p *parallax.Process) bool {
	t.Helper()
	r := harness.StatusReport(t, p)
	if r.Status != report.StatusConsistent {
		return false
	}
	scan := r.Monitoring.FullScan
	return !scan.InProgress && !scan.AllKeysVerifiedSince.IsZero()
}

// waitForMonitorPolls waits for three polls of the monitor. Parallax emits no
// event when it decides not to act, so this gives it time in proportion to its
// own speed: it updates its routes every second, and an idle monitor polls
// every three seconds.
func waitForMonitorPolls(t *testing.T, p *parallax.Process) {
	t.Helper()
	numRequests := func() float64 {
		return harness.SumMetric(t, p, parallax.MemberRequestsMetric, parallax.MonitorLabel)
	}
	for range 3 {
		// A poll sends several requests, so only one increase per second counts.
		before, startedAt := numRequests(), time.Now()
		harness.Eventually(t, "another poll", func() bool {
			return time.Since(startedAt) >= time.Second && numRequests() > before
		})
	}
}
