package e2e

import (
	"regexp"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

func TestStatus_CallsNewClusterConsistent(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{})
	waitForKeys := func(n int64) {
		p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints()})
		harness.Eventually(t, "a consistent status that counts the keys", func() bool {
			r := harness.StatusReport(t, p)
			return r.Status == report.StatusConsistent && r.Monitoring.FullScan.Keys == n &&
				r.Monitoring.RecentKeys >= n
		})
	}
	waitForKeys(0)
	putNumberedKeys(t, c, "/k/", 3)
	waitForKeys(3)
}

// TestHistory_LeadsWithSkippedWrite reproduces etcd issue 18667. The conditional updates
// that follow make many keys differ, all of which sort before the skipped one.
func TestHistory_LeadsWithSkippedWrite(t *testing.T) {
	t.Parallel()
	c := startPatientCluster(t)
	p := startVerified(t, c.Endpoints())
	m := pickFollower(t, c)
	require.NoError(t, fault.ReproduceIssue18667(t.Context(), m.Client(), "/read", "/skipped", "v"))
	waitForOnlyDrain(t, p, m)
	l := startLoad(t, p, c.OtherMembers(m)[0], load.ConditionalOptions{Clients: 20, Keys: 40, WritesPerSecond: 200})
	waitForResponses(t, l, 300)
	finishLoad(t, l)
	assertKeyReported(t, p, "/skipped", divergence.MissingKey, m)
	harness.Eventually(t, "later keys to differ", func() bool { return len(p.DivergentKeys()) > 2 })

	for want, args := range map[string][]string{
		`DIVERGENT\. ` + m.Name + ` differs from .*\nFirst key +/skipped .*\nOther keys +\d+ keys in /load/`: {
			"status", "--admin=" + p.AdminURL,
		},
		`PROBLEM\n/skipped .* keys in /load/`: {"check", endpointsFlag(c)},
	} {
		out, code := harness.RunParallax(t, args...)
		t.Log("\n" + out)
		if code != 1 || !regexp.MustCompile("(?s)"+want).MatchString(out) {
			t.Errorf("%s: got exit code %d, want 1 and output that matches %s", args[0], code, want)
		}
	}
}
