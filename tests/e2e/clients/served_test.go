package clients

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/process"
)

const notServed = "Clients: NOT SERVED"

// etcdctlGet reads a key through the proxy.
func etcdctlGet(t *testing.T, p *parallax.Process, flags ...string) error {
	t.Helper()
	path, err := binary.Etcdctl(t.Context())
	require.NoError(t, err)
	return exec.CommandContext(t.Context(), path, append(flags, "--endpoints="+p.ClientURL, "get", "k")...).Run()
}

func testRefusedCommand(t *testing.T, c *cluster.Cluster) {
	p := startProxy(t, c)
	foreign := testutil.NewCA(t.TempDir()).Issue("stranger")
	require.Error(t, etcdctlGet(t, p, "--cacert="+c.CA.CertFile, "--cert="+foreign.CertFile, "--key="+foreign.KeyFile))

	assert.NotContains(t, waitForStatus(t, p, " Refused "), notServed)
	assert.NoError(t, etcdctlGet(t, p, c.ClientFlags()...), "a client with the right certificate")
}

func testHTTPBalancer(t *testing.T, c *cluster.Cluster) {
	p := parallax.StartT(t, parallax.Options{Endpoints: []string{startHTTPBalancer(t, c, "")}, SkipReadyWait: true})
	assert.NotContains(t, waitForStatus(t, p, "does not offer etcd's gRPC API"), notServed, "before the first client")

	gateway := newHTTPClient(t, "127.0.0.1", "apisix/3.9", nil)
	require.NoError(t, gateway.readKey(t.Context(), p.ClientURL))
	require.NotContains(t, waitForStatus(t, p, "1 connection uses"), notServed, "with a client that is served")

	require.Error(t, etcdctlGet(t, p))
	waitForStatus(t, p, notServed)
}

func testHTTP1Balancer(t *testing.T, c *cluster.Cluster) {
	url := startHTTPBalancer(t, c, "option disable-h2-upgrade")
	p := parallax.StartT(t, parallax.Options{Endpoints: []string{url}, SkipReadyWait: true})
	waitForStatus(t, p, "cannot reach the cluster")

	gateway := newHTTPClient(t, "127.0.0.1", "apisix/3.9", nil)
	require.NoError(t, gateway.readKey(t.Context(), p.ClientURL))
	assert.NotContains(t, waitForStatus(t, p, "1 connection uses"), notServed)
}

// balancerConfig makes HAProxy forward every request as HTTP/1.1. It takes its own address, a member's address, and the
// files for the connections to that member.
const balancerConfig = `global
  maxconn 100
listen etcd
  bind %s
  mode http
  timeout connect 1m
  timeout client 1h
  timeout server 1h
  server m1 %s ssl ca-file %s crt %s alpn http/1.1
`

// startHTTPBalancer runs HAProxy in HTTP mode until the test ends, with one more option, and returns its URL.
func startHTTPBalancer(t *testing.T, c *cluster.Cluster, option string) string {
	t.Helper()
	path, port := testutil.RequireProgram(t, "haproxy"), loopback.Port(2379)
	ip, err := loopback.Address(port)
	require.NoError(t, err)

	dir := t.TempDir()
	pemFile, configFile := filepath.Join(dir, "client.pem"), filepath.Join(dir, "haproxy.cfg")
	cert, key := testutil.Must(os.ReadFile(c.ClientPair.CertFile)), testutil.Must(os.ReadFile(c.ClientPair.KeyFile))
	require.NoError(t, os.WriteFile(pemFile, append(cert, key...), 0o600))
	config := fmt.Appendf(nil, balancerConfig,
		fmt.Sprint(ip, ":", port), strings.TrimPrefix(c.Members[0].ClientURL, "https://"), c.CA.CertFile, pemFile)
	require.NoError(t, os.WriteFile(configFile, fmt.Appendln(config, " ", option), 0o600))

	var log testutil.LogBuffer
	balancer, err := process.Start(process.Spec{Path: path, Args: []string{"-db", "-f", configFile}, Stderr: &log})
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, balancer.Kill()) })

	url, client := loopback.URL("http", ip, port), newHTTPClient(t, "127.0.0.1", "", nil)
	waitUntil(t, "HAProxy to serve", func() error {
		require.True(t, balancer.Running(), log.String())
		return client.readKey(t.Context(), url)
	})
	return url
}
