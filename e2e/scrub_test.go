package e2e

import (
	"context"
	"net"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/etcd-parallax/parallax/e2e/cluster"
	"github.com/etcd-parallax/parallax/e2e/harness"
	"github.com/etcd-parallax/parallax/e2e/internal/loopback"
	"github.com/etcd-parallax/parallax/e2e/netfault"
	"github.com/etcd-parallax/parallax/e2e/parallax"
	"github.com/etcd-parallax/parallax/internal/report"
)

// proxyThirdMember puts a network link in front of the third member. It returns
// the endpoints of the three members, with the link's address in place of the
// third, and the link.
func proxyThirdMember(t *testing.T, c *cluster.Cluster) ([]string, *netfault.Link) {
	t.Helper()
	target := hostPort(c.Members[2].ClientURL)
	_, port, _ := net.SplitHostPort(target)
	number, _ := strconv.Atoi(port)
	ip, err := loopback.Address(number)
	if err != nil {
		t.Fatal(err)
	}
	l, err := netfault.Listen(ip, target)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = l.Close() })
	return append(c.Endpoints()[:2:2], "http://"+l.Address), l
}

// TestScrub_ToleratesSlowMember adds 520 ms of latency to one member. The scrub
// and "parallax check" must still find a divergent key on another member,
// although no client accesses that key.
func TestScrub_ToleratesSlowMember(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{})
	populateKeys(t, c, "/cold/", 5000, 10)
	corruptValue(t, c, c.Members[1], numberedKey("/cold/", 4999))
	endpoints, link := proxyThirdMember(t, c)
	link.Set(netfault.Conditions{Delay: 260 * time.Millisecond})
	p := parallax.StartT(t, parallax.Options{Endpoints: endpoints, Race: true, NoClientListener: true})

	start := time.Now()
	assertKeyReported(t, p, numberedKey("/cold/", 4999), report.KeyContentMismatch, c.Members[1])
	t.Logf("serve reported the key after %v", time.Since(start).Round(time.Millisecond))

	out, code := harness.RunParallax(t, "check", "--wait=30s", "--endpoints="+strings.Join(endpoints, ","))
	if code != 1 || !strings.Contains(out, "in 1 of 5,001 keys") {
		t.Errorf("exit %d\n%s", code, out)
	}
	t.Log(out)
}

// TestScrub_RescansAfterEachRestart restarts a member twice within ten minutes,
// the second time with a corrupted value, which must be found. The key is then
// overwritten while a third member is down, and the incident must close without
// waiting for that member.
func TestScrub_RescansAfterEachRestart(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{})
	populateKeys(t, c, "/cold/", 100, 10)
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true, NoClientListener: true})
	waitForScrubRounds := func(rounds float64) {
		t.Helper()
		harness.Eventually(t, "all keys to be compared", func() bool {
			return harness.SumMetric(t, p, "parallax_scrub_full_scans_total", `result="complete"`) >= rounds
		})
	}

	waitForScrubRounds(1)
	harness.EditDB(t, c, c.Members[1], func(string) error { return nil })
	waitForScrubRounds(2)
	corruptValue(t, c, c.Members[1], numberedKey("/cold/", 7))
	restartedAt := time.Now()
	assertKeyReported(t, p, numberedKey("/cold/", 7), report.KeyContentMismatch, c.Members[1])
	t.Logf("reported %v after the restart", time.Since(restartedAt).Round(time.Millisecond))

	if err := c.Members[2].Stop(); err != nil {
		t.Fatal(err)
	}
	harness.Eventually(t, "the key to be written", func() bool {
		_, err := c.Put(t.Context(), numberedKey("/cold/", 7), "anew")
		return err == nil
	})
	ctx, cancel := context.WithTimeout(t.Context(), 2*harness.WaitTimeout)
	defer cancel()
	if _, err := p.WaitRecord(ctx, func(r parallax.Record) bool {
		event := r.Decode()
		return event.Event == report.EventResolved && slices.ContainsFunc(event.InconclusiveReasons,
			func(n report.Notice) bool {
				return n.Code == report.CodeMemberNotCompared &&
					slices.Equal(n.MemberIDs, []string{c.Members[2].HexID()})
			})
	}); err != nil {
		t.Error(err)
	}
}
