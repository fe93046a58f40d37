package contract

import (
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// route is a path from clients to a cluster, either direct or through one
// listener of Parallax.
type route struct {
	name         string
	cluster      *cluster.Cluster
	url          string      // the URL that clients connect to
	tls          *tls.Config // the clients' TLS configuration; nil for plaintext
	etcdctlFlags []string    // the same configuration as etcdctl flags

	// The clients of newHTTPClient send token if it is set, and use HTTP/1.1 unless usesHTTP2 is set.
	token     string
	usesHTTP2 bool

	// parallax is the proxy process, or nil for the direct route.
	parallax *parallax.Process

	// idleWatchers is the number of watchers that stay open on the cluster
	// throughout the suite.
	idleWatchers int

	// skipHeavy is set for routes that use a Unix socket or have TLS on only
	// one side. Test cases that transfer a lot of data are not repeated on
	// them.
	skipHeavy bool
}

// member returns the member that the route leads to in a single-member cluster.
func (r *route) member() *cluster.Member { return r.cluster.Members[0] }

func (r *route) version() string { return r.member().Version }

// directRoute returns the route that connects directly to the first member.
func directRoute(c *cluster.Cluster) *route {
	return &route{name: "directly", cluster: c, url: c.Members[0].ClientURL, tls: c.ClientTLS(),
		etcdctlFlags: c.ClientFlags()}
}

// reserveProxyIP returns a loopback address on which Parallax's ports are free.
func reserveProxyIP(t *testing.T) (ip string) {
	t.Helper()
	ip, err := parallax.FreeIP()
	require.NoError(t, err)
	return ip
}

// startProxyRoutes starts Parallax on ip in front of c, with one listener for
// each scheme. It returns the routes through these listeners in the same order.
func startProxyRoutes(t *testing.T, c *cluster.Cluster, ip string, schemes []string) []*route {
	t.Helper()
	return startRoutes(t, c, parallax.Options{Endpoints: c.Endpoints(), IP: ip, ClientSchemes: schemes})
}

// startRoutes is like startProxyRoutes, but takes the options to which it adds those for TLS. The flags in
// opts take precedence.
func startRoutes(t *testing.T, c *cluster.Cluster, opts parallax.Options) (routes []*route) {
	t.Helper()
	var flags []string
	schemes := opts.ClientSchemes
	ca := c.CA
	if c.CA != nil {
		clientCert := ca.Issue("parallax", testutil.WithCommonName(parallaxCommonName))

		// Clients that connect without a certificate act with Parallax's
		// identity, which has to be allowed explicitly.
		flags = append(flags, "--cacert="+ca.CertFile, "--cert="+clientCert.CertFile, "--key="+clientCert.KeyFile,
			"--allow-unauthenticated-clients")
	} else {
		ca = testutil.NewCA(t.TempDir())
	}
	clientTLS := ca.ClientTLS()
	if slices.Contains(schemes, "https") {
		server := ca.Issue("listener", testutil.WithHosts(opts.IP))
		flags = append(flags, "--cert-file="+server.CertFile, "--key-file="+server.KeyFile)
	}

	opts.Flags, opts.Race = append(flags, opts.Flags...), true
	proc := parallax.StartT(t, opts)
	for _, scheme := range schemes {
		r := &route{name: scheme, cluster: c, url: proc.URL(scheme), parallax: proc}
		if scheme == "https" {
			r.tls = clientTLS.Clone()
			r.etcdctlFlags = []string{"--cacert=" + ca.CertFile}
		}
		r.skipHeavy = scheme == "unix" || (scheme == "https") != (c.CA != nil)
		routes = append(routes, r)
	}
	return routes
}

// parallaxCommonName is the common name of the client certificate that Parallax
// presents to members.
const parallaxCommonName = "parallax"

// newClient returns an etcd client for the route. It has the default
// configuration, as modified by the given functions.
func (r *route) newClient(t testing.TB, options ...func(*clientv3.Config)) *clientv3.Client {
	t.Helper()
	config := clientv3.Config{Endpoints: []string{r.url}, TLS: r.tls.Clone(), DialTimeout: harness.WaitTimeout,
		Logger: zap.NewNop()}
	for _, option := range options {
		option(&config)
	}
	client, err := clientv3.New(config)
	require.NoError(t, err)
	t.Cleanup(func() { _ = client.Close() })
	return client
}

// newGRPCConn opens a new gRPC connection over the route.
func (r *route) newGRPCConn(t testing.TB) *grpc.ClientConn {
	t.Helper()
	creds := insecure.NewCredentials()
	if r.tls != nil {
		creds = credentials.NewTLS(r.tls.Clone())
	}
	target := r.url
	if network, address := r.dialTarget(); network == "tcp" {
		target = address
	}
	conn, err := grpc.NewClient(target, grpc.WithTransportCredentials(creds), grpc.WithDisableRetry(),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1<<30), grpc.MaxCallSendMsgSize(1<<30)))
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// dialTarget returns the network and address that clients connect to, in the
// form that net.Dial accepts.
func (r *route) dialTarget() (network, address string) {
	scheme, address, _ := strings.Cut(r.url, "://")
	if scheme == "unix" {
		return scheme, address
	}
	return "tcp", address
}

// dial opens a raw connection over the route. If clients use TLS, it performs
// the handshake and offers the given ALPN protocols.
func (r *route) dial(t testing.TB, protocols ...string) net.Conn {
	t.Helper()
	network, address := r.dialTarget()
	conn, err := net.DialTimeout(network, address, harness.WaitTimeout)
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	require.NoError(t, conn.SetDeadline(time.Now().Add(2*harness.WaitTimeout)))

	if r.tls == nil {
		return conn
	}
	config := r.tls.Clone()
	if config.ServerName == "" {
		config.ServerName, _, _ = net.SplitHostPort(address)
	}
	config.NextProtos = protocols
	tlsConn := tls.Client(conn, config)
	require.NoError(t, tlsConn.HandshakeContext(testContext(t)))
	return tlsConn
}

// newHTTPClient returns an HTTP client for the route, and the base URL for
// its requests.
func (r *route) newHTTPClient(t testing.TB) (client *http.Client, base string) {
	t.Helper()
	network, address := r.dialTarget()
	base = r.url
	if network == "unix" {
		base = "http://etcd"
	}
	transport := &http.Transport{
		TLSClientConfig: r.tls.Clone(),
		// A custom dialer also disables HTTP/2.
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, network, address)
		},
	}
	if r.usesHTTP2 {
		transport.Protocols = new(http.Protocols)
		transport.Protocols.SetHTTP2(true)
	}
	t.Cleanup(transport.CloseIdleConnections)
	client = &http.Client{Transport: transport, Timeout: harness.WaitTimeout}
	if r.token != "" {
		client.Transport = tokenTransport{transport, r.token}
	}
	return client, base
}

// A tokenTransport adds an etcd auth token to each request.
type tokenTransport struct {
	http.RoundTripper
	token string
}

func (t tokenTransport) RoundTrip(req *http.Request) (*http.Response, error) {
	req = req.Clone(req.Context())
	req.Header.Set("Authorization", t.token)
	return t.RoundTripper.RoundTrip(req)
}

// testContext returns a context with a timeout, so that a stuck request fails
// its own test instead of timing out the whole test binary.
func testContext(t testing.TB) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), 2*harness.WaitTimeout)
	t.Cleanup(cancel)
	return ctx
}

// uniqueCounter provides the numbers that make keys and other test values
// unique.
var uniqueCounter atomic.Uint32

// uniqueKey returns a key that no other test uses. Its length depends only on
// name, so that transcripts of different routes are comparable.
func uniqueKey(t testing.TB, name string) string {
	t.Helper()
	return fmt.Sprintf("/contract/%s/%08x/", name, uniqueCounter.Add(1))
}
