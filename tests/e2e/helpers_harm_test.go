package e2e

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// loadPrefix is where the clients of startLoad write, list and watch.
const loadPrefix = "/load/"

// startPatientCluster starts a cluster that has one key and a [patientElectionTimeout].
func startPatientCluster(t testing.TB) *cluster.Cluster {
	t.Helper()
	c := cluster.StartT(t, cluster.Options{ElectionTimeout: patientElectionTimeout})
	populateKeys(t, c, "/first/", 1, 1)
	return c
}

// startVerified starts Parallax, and waits until it has compared all keys and sends
// new connections to every endpoint.
func startVerified(t testing.TB, endpoints []string, flags ...string) *parallax.Process {
	t.Helper()
	p := parallax.StartT(t, parallax.Options{Endpoints: endpoints, Flags: flags})
	harness.Eventually(t, "the scan to finish", func() bool { return hasVerifiedAllKeys(t, p) })
	waitForEvenRouting(t, p, len(endpoints))
	return p
}

// waitForEvenRouting waits until new connections reach n members. A member that is in
// rotation gets none while only the others have been checked. p must have no clients.
func waitForEvenRouting(t testing.TB, p *parallax.Process, n int) {
	t.Helper()
	reached := make(map[uint64]bool)
	harness.Eventually(t, "new connections to reach all members", func() bool {
		if id, err := memberIDOfNewConn(t, p); err == nil {
			reached[id] = true
		}
		return len(reached) == n
	})
	waitForNoClients(t, p)
}

func waitForNoClients(t testing.TB, p *parallax.Process) {
	t.Helper()
	harness.Eventually(t, "all connections to close", func() bool {
		return harness.SumMetric(t, p, "parallax_proxy_member_connections") == 0
	})
}

// startLoad starts a conditional load through p, and stops it when the test finishes.
func startLoad(
	t testing.TB, p *parallax.Process, reference *cluster.Member, opts load.ConditionalOptions,
) *load.Conditional {
	t.Helper()
	opts.Endpoints, opts.Reference, opts.Prefix = []string{p.ClientURL}, reference.Client(), loadPrefix
	l, err := load.StartConditional(t.Context(), opts)
	require.NoError(t, err)
	t.Cleanup(l.Stop)
	return l
}

// startEvenLoad is like startLoad, but starts over until every member has clients,
// because a member gets none after one slow probe. p must have no other clients.
func startEvenLoad(
	t *testing.T, c *cluster.Cluster, p *parallax.Process, reference *cluster.Member, opts load.ConditionalOptions,
) (l *load.Conditional) {
	t.Helper()
	harness.Eventually(t, "every member to have clients", func() bool {
		if l != nil {
			l.Stop()
			waitForNoClients(t, p)
		}
		l = startLoad(t, p, reference, opts)
		return !slices.ContainsFunc(c.Members, func(m *cluster.Member) bool { return numProxiedConns(t, p, m) == 0 })
	})
	return l
}

// waitForResponses waits until n more requests of l have been answered.
func waitForResponses(t testing.TB, l *load.Conditional, n int) {
	t.Helper()
	target := l.Responses() + n
	harness.Eventually(t, "the load to make progress", func() bool { return l.Responses() >= target })
}

func finishLoad(t testing.TB, l *load.Conditional) load.Harm {
	t.Helper()
	harm, err := l.Finish(t.Context())
	require.NoError(t, err)
	t.Log(harm)
	return harm
}

// requireClients ends the test if a fault of m would affect no client.
func requireClients(t *testing.T, p *parallax.Process, m *cluster.Member) {
	t.Helper()
	if numProxiedConns(t, p, m) == 0 {
		t.Fatalf("%s has no clients", m.Name)
	}
}
