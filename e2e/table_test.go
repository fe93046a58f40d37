package e2e

import (
	"context"
	"net"
	"os"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/etcd-parallax/parallax/e2e/cluster"
	"github.com/etcd-parallax/parallax/e2e/fault"
	"github.com/etcd-parallax/parallax/e2e/harness"
	"github.com/etcd-parallax/parallax/e2e/internal/loopback"
	"github.com/etcd-parallax/parallax/e2e/link"
	"github.com/etcd-parallax/parallax/e2e/parallax"
)

// farAway returns the endpoints of three members, of which the last one is behind a link.
func farAway(t *testing.T, c *cluster.Cluster) ([]string, *link.Link) {
	t.Helper()
	target := address(c.Members[2].ClientURL)
	_, port, _ := net.SplitHostPort(target)
	number, _ := strconv.Atoi(port)
	ip, err := loopback.Address(number)
	if err != nil {
		t.Fatal(err)
	}
	l, err := link.At(ip, target)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = l.Close() })
	return append(c.Endpoints()[:2:2], "http://"+l.Address), l
}

func change(t *testing.T, c *cluster.Cluster, m *cluster.Member, key string) {
	t.Helper()
	harness.Edit(t, c, m, func(db string) error { return fault.ChangeValue(db, key, "other") })
}

// T29: one member needs 520 ms for a read. A check ends, and a quiet key of another member is named.
func TestASlowMemberHoldsUpNobody(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{})
	fill(t, c, "/cold/", 5000, 10)
	change(t, c, c.Members[1], key("/cold/", 4999))
	endpoints, l := farAway(t, c)
	l.Set(link.State{Delay: 260 * time.Millisecond})
	p := parallax.StartT(t, parallax.Options{Endpoints: endpoints, Race: true, Observer: true})
	began := time.Now()
	named(t, p, key("/cold/", 4999), "different", c.Members[1])
	t.Logf("serve named it after %v", time.Since(began).Round(time.Millisecond))
	out, code := harness.Run(t, "check", "--wait=30s", "--endpoints="+strings.Join(endpoints, ","))
	if code != 1 || !strings.Contains(out, "1 key differs of 5,001 compared on 3 members") {
		t.Errorf("exit %d\n%s", code, out)
	}
	t.Log(out)
}

// T27: a member comes back twice within ten minutes, the second time with another value. T31: the key is written anew
// while a third member is away, and the incident closes without that one.
func TestAMemberComesBackTwiceAndAnotherStaysAway(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{})
	fill(t, c, "/cold/", 100, 10)
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true, Observer: true})
	compared := func(times float64) {
		t.Helper()
		harness.Eventually(t, "all keys to be compared", func() bool {
			return harness.Count(t, p, "parallax_scrub_rounds_total", `result="complete"`) >= times
		})
	}
	compared(1)
	harness.Edit(t, c, c.Members[1], func(string) error { return nil })
	compared(2)
	change(t, c, c.Members[1], key("/cold/", 7))
	back := time.Now()
	named(t, p, key("/cold/", 7), "different", c.Members[1])
	t.Logf("named %v after the member was back", time.Since(back).Round(time.Millisecond))

	if err := c.Members[2].Stop(); err != nil {
		t.Fatal(err)
	}
	harness.Eventually(t, "the key to be written", func() bool {
		_, err := c.Put(t.Context(), key("/cold/", 7), "anew")
		return err == nil
	})
	ctx, cancel := context.WithTimeout(t.Context(), 2*harness.Patience)
	defer cancel()
	if _, err := p.WaitRecord(ctx, func(r parallax.Record) bool {
		return r.Finding().Event == "closed" && strings.Contains(r.Finding().Message, "not compared since: m3")
	}); err != nil {
		t.Error(err)
	}
}

// T30: with --scrub-interval=0 the connection to a healthy member breaks twice while a quiet key is read, and no client
// reads that in between. The key is still compared afterwards.
func TestAQuietKeyOutlivesTwoQuarantines(t *testing.T) {
	if os.Getenv("PARALLAX_QUARANTINE") == "" {
		t.Skip("it waits for two quarantines of five minutes: set PARALLAX_QUARANTINE=1. The simulation has T30, too")
	}
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{})
	fill(t, c, "/quiet/", 1, 10)
	endpoints, l := farAway(t, c)
	p := parallax.StartT(t, parallax.Options{Endpoints: endpoints, Flags: []string{"--scrub-interval=0"}})
	harness.AllMembers(t, p, 3)
	ctx, cancel := context.WithTimeout(t.Context(), 15*time.Minute)
	defer cancel()
	until := func(what string, so func(m map[string]float64) bool) {
		t.Helper()
		if err := p.WaitMetrics(ctx, what, so); err != nil {
			t.Fatal(err)
		}
	}
	const ranges, reads = "parallax_shadow_quarantined_ranges", "parallax_shadow_member_reads_total"
	client, ok := harness.Connect(t, p.ClientURL), `answer="ok"`
	for range 2 {
		harness.Eventually(t, "a quarantine", func() bool {
			harness.AllMembers(t, p, 3)
			before := harness.Count(t, p, reads, ok)
			if _, err := client.Put(ctx, key("/quiet/", 0), "v"); err != nil {
				return false
			}
			l.Set(link.State{Silent: true}) // before the write is looked at
			until("the others to answer",
				func(m map[string]float64) bool { return parallax.Sum(m, reads, ok) > before })
			l.Reset()
			l.Set(link.State{})
			return harness.Count(t, p, ranges) > 0
		})
		until("its end", func(m map[string]float64) bool { return parallax.Sum(m, ranges) == 0 })
		before := harness.Count(t, p, reads, ok)
		until("the member to read the key",
			func(m map[string]float64) bool { return parallax.Sum(m, reads, ok) > before })
	}
	change(t, c, c.Members[1], key("/quiet/", 0))
	harness.Eventually(t, "the key to be found", func() bool {
		_, _ = client.Get(ctx, key("/quiet/", 0)) // its member may just have restarted
		return harness.Count(t, p, "parallax_incident_differences") > 0
	})
	named(t, p, key("/quiet/", 0), "different", c.Members[1])
}
