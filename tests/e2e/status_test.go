package e2e

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/netfault"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

func TestStatus_RecordsFailover(t *testing.T) {
	t.Parallel()
	c := startPatientCluster(t)
	m := pickFollower(t, c)
	p := startVerified(t, []string{m.ClientURL}, failoverFlag)
	client := connectToMember(t, p, m)

	require.NoError(t, m.Pause())
	waitForRequestsToLeave(t, client, m)
	text := waitForStatusText(t, p, `\n`+m.Name+` [^\n]*(unreachable|stalled)\n.*Failover .* ongoing: `+m.Name)
	assertNoRestartAdvice(t, text)

	resumedAt := time.Now().Truncate(time.Second)
	require.NoError(t, m.Resume())
	harness.Eventually(t, "the failover to end", func() bool {
		return slices.ContainsFunc(clientStatus(t, p).Failovers, func(f report.Failover) bool {
			return f.Member == m.Name && !f.EndedAt.Before(resumedAt)
		})
	})
	waitForStatusText(t, p, `Failover .* for \w+: `+m.Name+` .*\(\d+ connections? `)
	assertHealthyStatus(t, p)
}

func TestStatus_ShowsMemberWithoutLeader(t *testing.T) {
	t.Parallel()
	c := startPatientCluster(t)
	m := pickFollower(t, c)
	p := startVerified(t, []string{m.ClientURL})
	client := connectToMember(t, p, m)
	for _, peer := range c.OtherMembers(m) {
		require.NoError(t, peer.Kill())
	}
	harness.Eventually(t, "the client to find no leader", func() bool {
		ctx, cancel := context.WithTimeout(clientv3.WithRequireLeader(t.Context()), time.Second)
		defer cancel()
		_, err := client.Put(ctx, "/key", "v")
		return errors.Is(err, rpctypes.ErrNoLeader)
	})
	waitForStatus(t, p, m.Name+" no_leader")
	assertNoRestartAdvice(t, waitForStatusText(t, p, `no.leader`))
}

func TestStatus_ShowsSlowLink(t *testing.T) {
	t.Parallel()
	const delay = 100 * time.Millisecond // at least half of it applies in each direction
	c := startPatientCluster(t)
	endpoints, link := proxyThirdMember(t, c)
	link.Set(netfault.Conditions{Delay: delay})
	p := parallax.StartT(t, parallax.Options{Endpoints: endpoints, Flags: []string{"--discover-members=false"}})
	waitForSlowProbe(t, p, c.Members[2], c.Members[0], delay)
}

func TestStatus_ShowsSlowDisk(t *testing.T) {
	harness.SkipUnlessFull(t)
	testutil.RequireProgram(t, "strace")
	t.Parallel()
	const delay = 80 * time.Millisecond
	c := cluster.StartT(t, cluster.Options{ElectionTimeout: patientElectionTimeout})
	slow := pickFollower(t, c)
	fast := c.OtherMembers(slow)[0]
	strace := slowSyncCommand(t.Context(), slow, delay)
	require.NoError(t, strace.Start())
	t.Cleanup(func() { _ = strace.Wait() })
	defer harness.StartWriter(t, fast.ClientURL, 50).Stop(t) // a read only waits for the disk behind a write
	waitForSlowProbe(t, parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints()}), slow, fast, delay)
}

// waitForSlowProbe waits until a client, the status and the metric all show the delay.
func waitForSlowProbe(t *testing.T, p *parallax.Process, slow, fast *cluster.Member, delay time.Duration) {
	t.Helper()
	client := connectToMember(t, p, slow)
	harness.Eventually(t, "a slow read", func() bool {
		startedAt := time.Now()
		_, err := client.Get(t.Context(), "/key")
		return err == nil && time.Since(startedAt) >= delay
	})
	harness.Eventually(t, "the probe to be slow", func() bool {
		r := harness.StatusReport(t, p)
		m, other := r.Member(slow.HexID()), r.Member(fast.HexID())
		label := fmt.Sprintf("member_id=%q", slow.HexID())
		metric := harness.SumMetric(t, p, "parallax_member_probe_duration_seconds", label)
		return m != nil && other != nil && m.ProbeSeconds > other.ProbeSeconds &&
			min(metric, m.ProbeSeconds) >= delay.Seconds()
	})
	waitForStatusText(t, p, `PROBE .*`+slow.Name+` .*\d ?m?s`)
}

// waitForStatusText returns the output of "parallax status" once it matches pattern, in
// which one space stands for any white space.
func waitForStatusText(t *testing.T, p *parallax.Process, pattern string) (text string) {
	t.Helper()
	want := regexp.MustCompile("(?s)" + strings.ReplaceAll(pattern, " ", `(\s+)`))
	waitUntil(t, "a status that matches "+pattern, func() error {
		if text, _ = harness.RunParallax(t, "status", "--admin="+p.AdminURL); !want.MatchString(text) {
			return fmt.Errorf("got:\n%s", text)
		}
		return nil
	})
	t.Log("\n" + text)
	return text
}

// The status page plots these counts.
func TestStatus_CountsTrafficOfLastHour(t *testing.T) {
	t.Parallel()
	p := startVerified(t, startPatientCluster(t).Endpoints())
	sumLastHour := func() (sum report.Minute) {
		for _, minute := range harness.StatusReport(t, p).Monitoring.LastHour {
			sum.Requests += minute.Requests
			sum.KeysCompared += minute.KeysCompared
			sum.Unprotected += minute.Unprotected
		}
		return sum
	}
	before := sumLastHour()

	// A count cannot be verified, so its response is always unprotected.
	const numRequests = 20
	client := harness.Connect(t, p.ClientURL)
	for range numRequests / 2 {
		_, err := client.Put(t.Context(), "/key", "value")
		require.NoError(t, err)
		_, err = client.Get(t.Context(), "/", clientv3.WithPrefix(), clientv3.WithCountOnly())
		require.NoError(t, err)
	}

	waitUntil(t, "the counts to include the requests", func() error {
		after := sumLastHour()
		if after.Requests-before.Requests < numRequests || after.Unprotected-before.Unprotected < numRequests/2 ||
			after.KeysCompared == before.KeysCompared {
			return fmt.Errorf("got %+v, and %+v before the requests", after, before)
		}
		return nil
	})
}

// assertHealthyStatus waits for a status without warnings that fits a small terminal.
func assertHealthyStatus(t *testing.T, p *parallax.Process) {
	t.Helper()
	const maxRows, maxColumns = 24, 100
	waitUntil(t, "a short status without warnings", func() error {
		text, code := harness.RunParallax(t, "status", "--admin="+p.AdminURL)
		rows := 0
		for line := range strings.SplitSeq(strings.TrimSpace(text), "\n") {
			rows += 1 + (utf8.RuneCountInString(line)-1)/maxColumns // output to a pipe is not wrapped
		}
		hasWarning := len(harness.StatusReport(t, p).Warnings) > 0 || strings.Contains(text, refusingHeadline)
		if code != 0 || hasWarning || rows > maxRows {
			return fmt.Errorf("got exit code %d and %d rows:\n%s", code, rows, text)
		}
		t.Logf("%d rows:\n%s", rows, text)
		return nil
	})
}

func assertNoRestartAdvice(t *testing.T, text string) {
	t.Helper()
	if regexp.MustCompile(`(?i)restart\s+(Parallax|it)`).MatchString(text) {
		t.Errorf("the status advises a restart:\n%s", text)
	}
}

func clientStatus(t *testing.T, p *parallax.Process) *report.ClientStatus {
	t.Helper()
	clients := harness.StatusReport(t, p).Monitoring.Clients
	if clients == nil {
		t.Fatal("the status does not describe the clients")
	}
	return clients
}
