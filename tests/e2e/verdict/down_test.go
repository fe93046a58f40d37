package verdict

import (
	"context"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
	"github.com/etcd-parallax/parallax/tests/framework/netfault"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestMemberDown_VerdictStands stops m3 after m1's drain, which leaves m1's word against m2's, and then restarts
// the proxy.
func TestMemberDown_VerdictStands(t *testing.T) {
	t.Parallel()
	forEachDamage(t, func(t *testing.T, d damage) {
		s := startSite(t, cluster.Options{})
		m1, m2, m3 := s.Members[0], s.Members[1], s.Members[2]
		p := s.startProxy(parallax.Options{})
		p.convict(d, m1)

		assertOnlyCulprit := func(when string) {
			r := p.status()
			assert.True(t, isDrained(r, m1), "whether m1 is drained %s", when)
			assert.NotContains(t, []report.MemberStatus{report.MemberConflicting, report.MemberDivergent},
				r.Member(m2.HexID()).Status, "m2's status %s", when)
			assert.False(t, r.HasNotice(report.CodeNoMajority), "whether the status reports a tie %s", when)
			assert.Zero(t, harness.SumMetric(t, p.Process, "parallax_divergence_without_majority"), when)
		}

		s.stop(m3)
		p.assertServed()
		if d == skippedWrite {
			// m1 has rejected the clients' updates, so it now differs from m2 in keys that m3 has never seen.
			p.await("a difference in a new key", func(r *report.Report) bool {
				return r.DifferenceCounts.TotalKeys() > 1
			})
		}
		assertOnlyCulprit("while m3 is down")

		p.restart()
		if d == skippedWrite {
			p.awaitDifference() // values are not compared without a spare voter
		}
		p.assertServed()
		assertOnlyCulprit("after the restart")
		s.assertRightData(m2)
	})
}

// TestTie_PauseServesClients makes m1 skip a write while m3 is down, so nothing shows which member is right.
func TestTie_PauseServesClients(t *testing.T) {
	t.Parallel()
	s := startSite(t, cluster.Options{})
	p := s.startProxy(parallax.Options{PauseFile: filepath.Join(t.TempDir(), "it's new", "paused")})
	s.stop(s.Members[2])
	s.inflict(skippedWrite, s.Members[0])
	p.assertNotServed()

	s.Command(s.Members[0], p.step("pause the comparisons").Command).Expect(0)
	p.assertServedAtRisk()

	s.Command(s.Members[0], p.step("remove the pause file").Command).Expect(0)
	p.assertNotServed()
}

// assertServedAtRisk verifies that writes succeed under the headline "at risk". They may be lost.
func (p *proxy) assertServedAtRisk() {
	p.s.Helper()
	p.await("that clients are at risk", func(r *report.Report) bool {
		return r.Monitoring.Clients.Safety == report.SafetyAtRisk
	})
	harness.Eventually(p.s.T, "every client to write", func() bool {
		return len(p.onEachClient(patience, func(ctx context.Context, client *clientv3.Client) error {
			_, err := p.write(ctx, client)
			return err
		})) == 0
	})
}

// TestMemberDown_StepsRepairDivergentMember damages m1 while m3 is down, and follows the steps, which stop m1 before
// they start m3. A skipped write is a tie at first, whereas a checksum shows who has the corrupt value.
func TestMemberDown_StepsRepairDivergentMember(t *testing.T) {
	t.Parallel()
	forEachDamage(t, func(t *testing.T, d damage) {
		if d == corruptValue {
			harness.SkipUnlessFull(t)
		}
		s := startSite(t, cluster.Options{})
		m1, m2, m3 := s.Members[0], s.Members[1], s.Members[2]
		p := s.startProxy(parallax.Options{})
		p.assertServed()
		s.stop(m3)
		key := s.inflict(d, m1)
		if d == skippedWrite {
			p.assertNotServed()
		} else {
			p.readUntilDrained(m1)
		}
		s.expect(key)

		check, _ := s.Report(m1, s.StepWith(p.status(), report.ActionCheck).Command)
		require.Equal(t, "parallax runbook member-down", s.StepWith(check, report.ActionSwap).Command)
		if d == corruptValue {
			s.StopDivergent(m1, m3)
		} else {
			// m3 stopped before the write, so its data matches both members. The runbook leaves this choice to
			// the operator.
			require.NoError(t, m1.Stop())
		}

		r := p.await("that the quorum is lost", func(r *report.Report) bool { return r.HasNotice(report.CodeNoQuorum) })
		assert.True(t, saysNotServed(r), "the headline is %q", r.Monitoring.Clients.Headline)
		text := p.statusText()
		assert.NotContains(t, text, "can read wrong data")
		countPattern := regexp.MustCompile(`(\d) of (?:the )?3 (?:members|voters)`)
		for _, count := range countPattern.FindAllStringSubmatch(text, -1) {
			assert.Equal(t, "1", count[1], "in %q", count[0])
		}
		assert.Contains(t, text, "do not start it")

		s.start(m3)
		p.await("that only m1 is divergent", func(r *report.Report) bool {
			return r.Member(m1.HexID()).Status == report.MemberDivergent && !r.HasNotice(report.CodeNoMajority)
		})
		p.assertServed()

		// The runbook names these flags for a member that is down, and that neither kubeadm nor systemd runs.
		require.Equal(t, "parallax runbook repair", p.step("repair of m1").Command)
		s.Command(m1, s.FromRunbook("repair", "parallax repair remove", m2)+
			" --endpoints="+m2.ClientURL+" --manual --member=m1 --data-dir="+m1.DataDir).Complete()
		s.assertRecovered()
		p.assertServed()
	})
}

// readUntilDrained reads through new connections, until one reaches m and makes the proxy drain it.
func (p *proxy) readUntilDrained(m *cluster.Member) {
	p.s.Helper()
	harness.Eventually(p.s.T, "a read to reach "+m.Name, func() bool {
		ctx, cancel := context.WithTimeout(p.s.Context(), patience)
		defer cancel()
		_ = p.read(ctx, harness.Connect(p.s.T, p.ClientURL)) // the drain may break the connection
		return isDrained(p.status(), m)
	})
}

// TestWitness_StatusWarnsOfOutage keeps the proxy from reaching m3, which still votes in raft. The predicted
// outage follows, and each printed remedy ends it.
func TestWitness_StatusWarnsOfOutage(t *testing.T) {
	t.Parallel()
	var firewall *netfault.Link
	s := startSite(t, cluster.Options{Prepare: func(m *cluster.Member) error {
		if m.Name != "m3" {
			return nil
		}
		ip, err := loopback.Address()
		require.NoError(t, err)
		firewall, err = netfault.Listen(ip, strings.TrimPrefix(m.ClientURL, "http://"))
		require.NoError(t, err)
		t.Cleanup(func() { assert.NoError(t, firewall.Close()) })
		firewall.Set(netfault.Conditions{Blackhole: true})
		m.Flags = []string{"--advertise-client-urls=http://" + firewall.Address}
		return nil
	}})
	m1 := s.Members[0]
	p := s.launchProxy(parallax.Options{Endpoints: s.Endpoints()[:2]})
	p.assertServed()
	r := p.await("a warning of the outage", func(r *report.Report) bool {
		return strings.Contains(r.Monitoring.Clients.Summary, "all requests will fail")
	})
	assert.Equal(t, report.SafetyDegraded, r.Monitoring.Clients.Safety)
	assert.Contains(t, r.Monitoring.Clients.Summary, "let Parallax reach m3")

	key := s.inflict(skippedWrite, m1)
	p.assertNotServed()

	// Without a pause file, the way out is a flag.
	flag := s.Find(p.step("must be served now").Text, `restart Parallax with (--\S+?)\.\s`)
	defaultFlags := p.opts.Flags
	p.opts.Flags = append([]string{flag}, defaultFlags...)
	p.restart()
	p.assertServedAtRisk()

	p.opts.Flags = defaultFlags
	p.restart()
	p.await("that clients are not served", saysNotServed)
	firewall.Set(netfault.Conditions{})
	p.awaitDrained(m1)
	s.expect(key)
	p.assertServed()
}
