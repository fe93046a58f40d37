package e2e

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// TestCheckWait_HappensAtMostOnce connects to members whose restart check cannot finish.
func TestCheckWait_HappensAtMostOnce(t *testing.T) {
	t.Parallel()
	t.Run("single member", func(t *testing.T) {
		expectAtMostOneWait(t, cluster.StartT(t, cluster.Options{Size: 1}))
	})
	t.Run("unreachable peers", func(t *testing.T) {
		expectAtMostOneWait(t, cluster.StartT(t, cluster.Options{Prepare: func(m *cluster.Member) error {
			if m.Name != "m1" {
				m.Flags = []string{"--advertise-client-urls=" + httpURL(m)} // nothing listens there
			}
			return nil
		}}))
	})

	c := cluster.StartT(t, cluster.Options{TLS: true, ExtraFlags: cheapLogins})
	enableAuth(t, c)
	cases := harness.NewSubtests(t, 2)
	defer cases.Wait()
	for name, flags := range map[string][]string{
		"no user":              anonymousShadowFlags(c.CA),
		"wrong password":       append(anonymousShadowFlags(c.CA), "--user=root:wrong"),
		"hung login":           append(anonymousShadowFlags(c.CA), "--user=root", "--password-file="+hungFile(t)),
		"rejected certificate": anonymousShadowFlags(testutil.NewCA(t.TempDir())),
	} {
		cases.Go(name, func(t *testing.T) { expectAtMostOneWait(t, c, flags...) })
	}
}

// expectAtMostOneWait starts Parallax in front of m1, and reads on one new connection after
// another. They are spread over several probes, none of which may renew the wait.
func expectAtMostOneWait(t *testing.T, c *cluster.Cluster, flags ...string) {
	t.Helper()
	const numConns, interval = 10, 250 * time.Millisecond
	env := harness.Env{Cluster: c}
	env.StartParallax(t, parallax.Options{Endpoints: c.Endpoints()[:1], Flags: flags, SkipReadyWait: true})
	harness.Metrics(t, env.Parallax) // waits until it listens
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	var slowest time.Duration
	for range numConns {
		startedAt := time.Now()
		client := harness.Connect(t, env.Parallax.ClientURL)
		_, err := client.Get(ctx, "/k")
		require.NoError(t, errors.Join(err, client.Close()))
		slowest = max(slowest, time.Since(startedAt))
		wait.Sleep(ctx, interval)
	}
	waits := harness.SumMetric(t, env.Parallax, parallax.RestartCheckWaitsMetric)
	t.Logf("%v of %d connections waited, and the slowest took %v", waits, numConns, slowest.Round(time.Millisecond))
	if waits > 1 {
		t.Error("more than one connection waited")
	}
	if harness.SumMetric(t, env.Parallax, parallax.RestartCheckWaitsMetric, `result="checked"`) > 0 {
		t.Error("the member passed a check that should be impossible")
	}
}

// anonymousShadowFlags gives the shadow a certificate that names no user.
func anonymousShadowFlags(ca *testutil.CA) []string {
	pair := ca.Issue("shadow", testutil.WithCommonName(""))
	return []string{"--shadow-cert=" + pair.CertFile, "--shadow-key=" + pair.KeyFile}
}

// hungFile returns the path of a file whose reads block until the test has finished.
func hungFile(t *testing.T) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "pipe")
	require.NoError(t, syscall.Mkfifo(path, 0o600))
	pipe, err := os.OpenFile(path, os.O_RDWR, 0)
	require.NoError(t, err)
	t.Cleanup(func() { _ = pipe.Close() })
	return path
}

func TestCheckWait_DoesNotDelayFailover(t *testing.T) {
	t.Parallel()
	c := startPatientCluster(t)
	p := startVerified(t, c.Endpoints())
	m := pickFollower(t, c)
	client := connectToMember(t, p, m)

	before := harness.SumMetric(t, p, parallax.RestartCheckWaitsMetric)
	require.NoError(t, m.Kill())
	harness.Eventually(t, "old and new clients to reach the other members", func() bool {
		_, err := servingMemberID(t.Context(), client)
		return err == nil && newConnsAvoidMember(t, p, m)
	})
	if waits := harness.SumMetric(t, p, parallax.RestartCheckWaitsMetric) - before; waits > 0 {
		t.Errorf("%v connections waited for a member that had been checked", waits)
	}
}
