package kube

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// optOutFlag turns off the wait for a majority, and with it the automatic reset of watches.
const optOutFlag = "--wait-for-majority=false"

var proxyPort = loopback.Port(23790)

// A proxyEnv is a cluster behind a Parallax instance that keeps its client URL when it
// is restarted.
type proxyEnv struct {
	*harness.Env
	clientURL string
	options   parallax.Options

	replaced []*parallax.Process
	// replacedMetrics holds the last samples of each replaced process.
	replacedMetrics []map[string]float64
}

// startHTTPSProxy starts Parallax with mutual TLS and its default rules.
func startHTTPSProxy(t *testing.T) *proxyEnv {
	t.Helper()
	return startHTTPSProxyFor(t, harness.StartCluster(t, clusterOptions()), parallax.Options{})
}

// startHTTPSProxyFor is like startHTTPSProxy, but takes a cluster and further options.
func startHTTPSProxyFor(t *testing.T, env *harness.Env, options parallax.Options) *proxyEnv {
	t.Helper()
	ip, err := loopback.Address(proxyPort)
	require.NoError(t, err)
	cert := env.Cluster.CA.Issue("parallax-"+ip, testutil.WithHosts(ip))
	// The shutdown timeout lets requests finish when another process takes over the port.
	options.Flags = append(options.Flags,
		"--cert-file="+cert.CertFile, "--key-file="+cert.KeyFile, "--trusted-ca-file="+env.Cluster.CA.CertFile,
		"--client-cert-allowed-cn="+cluster.ClientCommonName, "--reuse-port", "--shutdown-timeout=5s")
	return startProxy(t, env, loopback.URL("https", ip, proxyPort), options)
}

// startUnixProxy starts Parallax on a Unix socket, with the reference watch.
func startUnixProxy(t *testing.T) *proxyEnv {
	t.Helper()
	url := "unix://" + filepath.Join(t.TempDir(), "etcd.sock")
	options := parallax.Options{Flags: []string{parallax.WatchCompletenessFlag}}
	return startProxy(t, harness.StartCluster(t, clusterOptions()), url, options)
}

func startProxy(t *testing.T, env *harness.Env, url string, options parallax.Options) *proxyEnv {
	t.Helper()
	options = harness.WithClientURL(url, options)
	env.StartParallax(t, options)
	return &proxyEnv{Env: env, clientURL: url, options: options}
}

// restart replaces the Parallax process. Over TCP, the new process listens on the same
// port before the old one stops. With a Unix socket, the old process stops first.
func (p *proxyEnv) restart(t *testing.T) {
	t.Helper()
	old := p.Parallax
	p.replaced = append(p.replaced, old)
	p.replacedMetrics = append(p.replacedMetrics, harness.Metrics(t, old))
	if strings.HasPrefix(p.clientURL, "unix:") {
		require.NoError(t, old.Close())
	}
	p.StartParallax(t, p.options)
	require.NoError(t, old.Close())
}

// assertGuaranteesHold fails the test if any of the Parallax processes has reported a
// violation other than an early progress notification, or if an enabled rule has not
// checked anything.
func (p *proxyEnv) assertGuaranteesHold(t *testing.T) {
	t.Helper()
	enabled := []string{parallax.Durability, parallax.LinearizableRead, parallax.WatchOrder}
	if slices.Contains(p.options.Flags, parallax.WatchCompletenessFlag) {
		enabled = append(enabled, parallax.WatchCompleteness)
	}
	sums := harness.Metrics(t, p.Parallax)
	for _, samples := range p.replacedMetrics {
		for series, value := range samples {
			sums[series] += value
		}
	}
	t.Log("checks by rule:", parallax.GuaranteeCounts(sums, parallax.GuaranteeChecksMetric))
	require.NoError(t, parallax.CheckNoViolations(sums))
	require.NoError(t, parallax.CheckRulesRan(sums, enabled...))
}

func (p *proxyEnv) assertNoDivergence(t *testing.T) {
	t.Helper()
	for _, process := range append(p.replaced, p.Parallax) {
		harness.AssertNoDivergence(t, process)
	}
}

func (p *proxyEnv) numConns(t *testing.T, m *cluster.Member) float64 {
	t.Helper()
	label := fmt.Sprintf("etcd_endpoint=%q", m.ClientURL)
	return harness.SumMetric(t, p.Parallax, "parallax_proxy_member_connections", label)
}
