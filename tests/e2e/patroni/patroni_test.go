package patroni

import (
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// TestPatroniGuide_KeepsOnePrimary takes one site through every step, because starting a site takes long. The member
// that skips a write is never repaired, so the proxies fail during the incident.
func TestPatroniGuide_KeepsOnePrimary(t *testing.T) {
	s := startSite(t)
	g := readGuide(t)
	step := func(name string, test func(*testing.T)) {
		if !t.Run(name, test) {
			t.FailNow()
		}
	}

	step("following the guide", func(t *testing.T) {
		s.assertKeepsRoles(t, func() {
			s.startProxies(t, g)
			s.moveToProxies(t, g)
		})
	})

	// The member misses a change of the configuration. Patroni updates that key only if its revision is unchanged, so
	// the next update succeeds only on this member.
	var divergent *cluster.Member
	step("skipped write", func(t *testing.T) {
		divergent = s.memberInUse(t, s.proxyInUse(t))
		s.witness = s.etcd.OtherMembers(divergent)[0]
		s.assertKeepsLock(t, func() {
			config := strings.Replace(string(s.read(t, configKey).Value), "{", `{"skipped":1,`, 1)
			require.NoError(t, fault.ReproduceIssue18667(t.Context(), divergent.Client(), "/read", configKey, config))
			s.changeConfig(t, "after_skip")
			for _, h := range s.hosts {
				h.waitForDrain(t, divergent)
			}
		})
		assert.Contains(t, string(s.read(t, configKey).Value), "skipped", "Patroni overwrote the skipped write")
	})

	// Patroni leaves a proxy that restarts. Restart all proxies, so that it has to use a new process.
	step("restarted proxies", func(t *testing.T) {
		s.assertKeepsLock(t, func() {
			for _, h := range s.hosts {
				require.NoError(t, h.proxy.Terminate(harness.WaitTimeout))
				h.startProxy(t)
				h.waitForDrain(t, divergent)
			}
			s.changeConfig(t, "after_restart")
		})
	})

	step("killed proxy", func(t *testing.T) {
		h := s.proxyInUse(t)
		s.assertKeepsLock(t, func() { require.NoError(t, h.proxy.Kill()) })
		assert.NotSame(t, h, s.proxyInUse(t))
		s.changeConfig(t, "after_kill")
		h.startProxy(t)
		h.waitForDrain(t, divergent)
	})

	step("hung proxy", func(t *testing.T) {
		h := s.proxyInUse(t)
		s.assertKeepsLock(t, func() { require.NoError(t, h.proxy.Signal(syscall.SIGSTOP)) })
		assert.NotSame(t, h, s.proxyInUse(t))
		assert.Contains(t, s.primary().patroniLog(), "read timeout=3.3", "the guide gives this timeout")
		s.changeConfig(t, "after_hang")
	})
}

// TestPatroni_LosesPrimaryWithOneProxy is the control: without the guide's precautions, checkRoles fails.
func TestPatroni_LosesPrimaryWithOneProxy(t *testing.T) {
	harness.SkipUnlessFull(t)
	s := startSite(t)
	g := readGuide(t)
	s.startProxies(t, g)
	h := s.primary()
	h.configurePatroni(t, regexp.MustCompile(`hosts: .*`).ReplaceAllString(g.next(t, "yaml"), "hosts: 10.0.1.1:23790"))

	t.Log("A reload does not move Patroni to the proxy")
	s.assertKeepsLock(t, func() {
		require.NoError(t, h.patroni.Signal(syscall.SIGHUP))
		h.waitForLog(t, "Reloading PostgreSQL configuration")
	})
	require.Zero(t, h.metric(t, "parallax_proxy_connections"))

	h.run(t, "patronictl -c "+patroniConfigPath+" pause --wait; systemctl restart patroni")
	h.waitForLog(t, "PAUSE: no action")
	h.run(t, "patronictl -c "+patroniConfigPath+" resume --wait")
	require.NoError(t, s.checkRoles(t.Context()))

	require.NoError(t, h.proxy.Kill())
	killedAt := time.Now()
	harness.Eventually(t, "the loss of the primary", slowly(t, func() bool { return s.checkRoles(t.Context()) != nil }))
	t.Logf("the primary was lost after %.1f s", time.Since(killedAt).Seconds())
	harness.Eventually(t, "another leader", slowly(t, func() bool {
		leader := s.read(t, leaderKey)
		return leader != nil && string(leader.Value) != h.name
	}))
	t.Logf("a replica took over after %.1f s", time.Since(killedAt).Seconds())
}

// TestPatroniGuide_DescribesOtherFailures covers the rest of the section "When something fails".
func TestPatroniGuide_DescribesOtherFailures(t *testing.T) {
	harness.SkipUnlessFull(t)
	s := startSite(t)
	g := readGuide(t)
	s.startProxies(t, g)
	s.moveToProxies(t, g)

	t.Run("first proxy is down", func(t *testing.T) {
		h := s.primary()
		s.assertKeepsLock(t, func() { require.NoError(t, h.proxy.Kill()) })

		const list = "patronictl -c " + patroniConfigPath + " list"
		for _, command := range []string{list, "patroni " + patroniConfigPath} {
			out, err := h.try(t, h.dir, command)
			require.Error(t, err, out)
			assert.Contains(t, out, "Connection refused")
		}
		assert.Contains(t, s.replicas()[0].run(t, list), "Leader", "this host lists the dead proxy last")

		s.assertKeepsLock(t, func() { h.startProxy(t) })
		assert.NotSame(t, h, s.proxyInUse(t), "Patroni has returned to its first proxy")
	})

	t.Run("all proxies are down", func(t *testing.T) {
		s.assertKeepsRoles(t, func() {
			for _, h := range s.hosts {
				require.NoError(t, h.proxy.Kill())
			}
			harness.Eventually(t, "the leader key to expire", slowly(t, func() bool {
				return s.read(t, leaderKey) == nil
			}))
			for _, h := range s.hosts {
				h.startProxy(t)
			}
			harness.Eventually(t, "a new leader key", slowly(t, func() bool { return s.read(t, leaderKey) != nil }))
		})
		s.assertKeepsLock(t, func() {})
	})
}

var selectedServer = regexp.MustCompile(`Selected new etcd server https://([\d.]+):`)

// proxyInUse returns the host whose proxy serves the primary's Patroni.
func (s *site) proxyInUse(t *testing.T) *host {
	t.Helper()
	matches := selectedServer.FindAllStringSubmatch(s.primary().patroniLog(), -1)
	require.NotEmpty(t, matches, "Patroni has not logged its server")
	ip := matches[len(matches)-1][1]
	i := slices.IndexFunc(s.hosts, func(h *host) bool { return h.ip == ip })
	require.NotEqual(t, -1, i, "Patroni uses %s, which is no proxy", ip)
	return s.hosts[i]
}

func endpointLabel(m *cluster.Member) string { return fmt.Sprintf("etcd_endpoint=%q", m.ClientURL) }

// memberInUse returns the member to which the proxy on h relays the most connections.
func (s *site) memberInUse(t *testing.T, h *host) (used *cluster.Member) {
	t.Helper()
	harness.Eventually(t, "a connection through the proxy on "+h.name, slowly(t, func() bool {
		var most float64
		for _, m := range s.etcd.Members {
			if n := h.metric(t, "parallax_proxy_member_connections", endpointLabel(m)); n > most {
				used, most = m, n
			}
		}
		return used != nil
	}))
	return used
}

// waitForDrain waits until the host's proxy excludes m as divergent, and relays no connection to it.
func (h *host) waitForDrain(t *testing.T, m *cluster.Member) {
	t.Helper()
	harness.Eventually(t, "the proxy on "+h.name+" to drain "+m.Name, slowly(t, func() bool {
		excludedSince := h.metric(t, "parallax_endpoint_excluded_since_timestamp_seconds",
			endpointLabel(m), `reason="divergent"`)
		return excludedSince > 0 && h.metric(t, "parallax_proxy_member_connections", endpointLabel(m)) == 0
	}))
}

// changeConfig asks the primary's Patroni to add a setting until it accepts the change, which must then be in etcd.
func (s *site) changeConfig(t *testing.T, setting string) {
	t.Helper()
	harness.Eventually(t, "Patroni to accept "+setting, slowly(t, func() bool {
		_, err := request(t.Context(), http.MethodPatch, s.primary().restURL("/config"), fmt.Sprintf("{%q:1}", setting))
		if err != nil {
			t.Log(err)
		}
		return err == nil
	}))
	require.Contains(t, string(s.read(t, configKey).Value), setting, "a change that Patroni accepted was lost")
}
