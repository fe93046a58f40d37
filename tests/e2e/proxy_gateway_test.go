package e2e

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	password   = "gateway-test"
	putRequest = `{"key":"YQ==","value":"Yg=="}`
)

// With authentication enabled, etcd's gateway rejects a client certificate
// that has a common name.
func TestGateway_WithAuthenticationAndClientCertificates(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{Size: 1, TLS: true})
	enableGatewayAuth(t, c)
	client := newHTTPClient(t, c)
	login := fmt.Sprintf(`{"name":"app","password":%q}`, password)

	t.Run("common name is rejected", func(t *testing.T) {
		p := startGatewayProxy(t, c, c.Endpoints(), c.ClientFlags()...)
		_, err := post(t.Context(), client, p.ClientURL+"/v3/auth/authenticate", "", login)
		if err == nil || !strings.Contains(err.Error(), "CommonName") {
			t.Errorf("the login returned %v, want etcd to reject the common name", err)
		}
	})

	for name, identityFlags := range map[string][]string{
		"password":           {"--user=parallax:" + password},
		"shadow certificate": {"--shadow-cert=" + c.ClientPair.CertFile, "--shadow-key=" + c.ClientPair.KeyFile},
	} {
		t.Run("no common name and a "+name, func(t *testing.T) {
			p := startGatewayProxy(t, c, c.Endpoints(), append(anonymousCertFlags(c), identityFlags...)...)
			harness.WaitForMembers(t, p, 1)
			session, err := post(t.Context(), client, p.ClientURL+"/v3/auth/authenticate", "", login)
			require.NoError(t, err)
			_, err = post(t.Context(), client, p.ClientURL+"/v3/kv/put", session.Token, putRequest)
			require.NoError(t, err)
			if _, err = post(t.Context(), client, p.ClientURL+"/v3/kv/put", "", putRequest); err == nil {
				t.Error("a request without a token succeeded")
			}
		})
	}
}

// Members that run with --listen-client-http-urls serve gRPC and HTTP on
// different ports.
func TestGateway_WithSeparateHTTPURLs(t *testing.T) {
	t.Parallel()
	for _, opts := range []cluster.Options{
		{Version: binary.Etcd35, TLS: true}, {Version: binary.Etcd37, TLS: true}, {Version: binary.Etcd36},
	} {
		t.Run(fmt.Sprintf("%s,tls=%v", opts.Version, opts.TLS), func(t *testing.T) {
			opts.Size, opts.Prepare = 1, listenOnHTTPURL
			c := cluster.StartT(t, opts)

			p := parallax.StartT(t, parallax.Options{Endpoints: []string{httpURL(c.Members[0])},
				Flags: c.ClientFlags(), NoClientListener: true, SkipReadyWait: true})
			waitForLogLine(t, p, "if the URL is from etcd's --listen-client-http-urls")

			p = startGatewayProxy(t, c, c.Endpoints(), append(c.ClientFlags(), httpEndpointsFlag(c.Members...))...)
			_, err := post(t.Context(), newHTTPClient(t, c), p.ClientURL+"/v3/kv/put", "", putRequest)
			require.NoError(t, err)
			grpcClient, err := cluster.Connect([]string{p.ClientURL}, c.ClientTLS())
			require.NoError(t, err)
			defer func() { _ = grpcClient.Close() }()
			ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
			defer cancel()
			if got, err := grpcClient.Get(ctx, "a"); err != nil || got.Count != 1 {
				t.Errorf("reading the key over gRPC returned %v, %v", got, err)
			}
		})
	}
}

func TestGateway_SeparateHTTPURLsFailOverWithinCluster(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{Prepare: listenOnHTTPURL})
	foreign := cluster.StartT(t, cluster.Options{Size: 1, Prepare: listenOnHTTPURL})
	for range 10 { // Parallax chooses the cluster with the most writes
		_, err := c.Put(t.Context(), "k", "v")
		require.NoError(t, err)
	}
	p := startGatewayProxy(t, c, append(foreign.Endpoints(), c.Endpoints()...),
		httpEndpointsFlag(append(foreign.Members, c.Members...)...))
	require.NoError(t, p.WaitMetrics(t.Context(), "the foreign member to be excluded", func(m map[string]float64) bool {
		const metric = "parallax_endpoint_excluded_since_timestamp_seconds"
		return parallax.Sum(m, metric, endpointLabel(foreign.Members[0]), `reason="foreign_cluster"`) > 0
	}))

	client := newHTTPClient(t, c)
	first, err := post(t.Context(), client, p.ClientURL+"/v3/kv/put", "", putRequest)
	require.NoError(t, err)
	i := slices.IndexFunc(c.Members, func(m *cluster.Member) bool { return m.ID == first.Header.MemberID })
	if i < 0 {
		t.Fatalf("the write reached member %x, which is not in the cluster", first.Header.MemberID)
	}
	used, others := c.Members[i], c.OtherMembers(c.Members[i])

	// Without an election, not even the first request after the failure may fail.
	require.NoError(t, c.MoveLeader(t.Context(), others[0]))
	require.NoError(t, c.WaitReady(t.Context()))
	require.NoError(t, used.Kill())
	_, err = post(t.Context(), client, p.ClientURL+"/v3/kv/put", "", putRequest)
	require.NoError(t, err)

	for _, m := range others {
		require.NoError(t, m.Kill())
	}
	if _, err = post(t.Context(), client, p.ClientURL+"/v3/kv/put", "", putRequest); err == nil {
		t.Error("a write succeeded although only the foreign cluster is running")
	}
	if got, err := foreign.Client().Get(t.Context(), "a"); err != nil || got.Count != 0 {
		t.Errorf("reading the key from the foreign cluster returned %v, %v; want no key", got, err)
	}
}

// waitUntil fails the test unless check returns nil before the timeout.
func waitUntil(t *testing.T, description string, check func() error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	require.NoError(t, wait.Until(ctx, description, check))
}

// endpointLabel returns the label that identifies m in metrics about endpoints.
func endpointLabel(m *cluster.Member) string { return fmt.Sprintf("etcd_endpoint=%q", m.ClientURL) }

// httpURL returns the URL that listenOnHTTPURL assigns to m.
func httpURL(m *cluster.Member) string { return strings.TrimSuffix(m.ClientURL, "79") + "78" }

func listenOnHTTPURL(m *cluster.Member) error {
	m.Flags = []string{"--listen-client-http-urls=" + httpURL(m)}
	return nil
}

func httpEndpointsFlag(members ...*cluster.Member) string {
	var urls []string
	for _, m := range members {
		urls = append(urls, httpURL(m))
	}
	return "--http-endpoints=" + strings.Join(urls, ",")
}

// enableGatewayAuth enables authentication, with the user "app", which may write all
// keys, and the user "parallax", which may only read them.
func enableGatewayAuth(t *testing.T, c *cluster.Cluster) {
	t.Helper()
	client, ctx := c.Client(), t.Context()
	check := func(_ any, err error) {
		t.Helper()
		require.NoError(t, err)
	}
	for _, name := range []string{"root", "app", "parallax"} {
		check(client.UserAdd(ctx, name, password))
		check(client.RoleAdd(ctx, name))
		check(client.UserGrantRole(ctx, name, name))
	}
	check(client.RoleGrantPermission(ctx, "app", "\x00", "\x00", clientv3.PermissionType(clientv3.PermReadWrite)))
	check(client.RoleGrantPermission(ctx, "parallax", "\x00", "\x00", clientv3.PermissionType(clientv3.PermRead)))
	check(client.AuthEnable(ctx))
	require.NoError(t, c.WaitApplied(ctx))
}

// anonymousCertFlags returns the flags that make Parallax connect to c with a
// certificate that has no common name.
func anonymousCertFlags(c *cluster.Cluster) []string {
	pair := c.CA.Issue("anonymous", testutil.WithCommonName(""))
	return []string{"--cacert=" + c.CA.CertFile, "--cert=" + pair.CertFile, "--key=" + pair.KeyFile}
}

const allowAnyNameFlag = "--client-cert-allowed-cn=*"

// startGatewayProxy starts Parallax. If c uses TLS, the listener requires a client
// certificate from the CA of c.
func startGatewayProxy(t *testing.T, c *cluster.Cluster, endpoints []string, flags ...string) *parallax.Process {
	t.Helper()
	opts := parallax.Options{Endpoints: endpoints, Flags: flags}
	if c.CA != nil {
		ip, err := parallax.FreeIP()
		require.NoError(t, err)
		pair := c.CA.Issue("listener-"+ip, testutil.WithHosts(ip))
		opts.IP, opts.ClientSchemes = ip, []string{"https"}
		opts.Flags = append(opts.Flags,
			"--cert-file="+pair.CertFile, "--key-file="+pair.KeyFile, "--trusted-ca-file="+c.CA.CertFile)
		if !slices.Contains(flags, allowAnyNameFlag) {
			opts.Flags = append(opts.Flags, "--client-cert-allowed-cn="+cluster.ClientCommonName)
		}
	}
	return parallax.StartT(t, opts)
}

// newHTTPClient returns a client that opens a connection for each request. Like
// curl, it offers both HTTP/2 and HTTP/1.1 over TLS.
func newHTTPClient(t *testing.T, c *cluster.Cluster) *http.Client {
	transport := &http.Transport{TLSClientConfig: c.ClientTLS(), ForceAttemptHTTP2: true, DisableKeepAlives: true}
	t.Cleanup(transport.CloseIdleConnections)
	return &http.Client{Transport: transport, Timeout: harness.WaitTimeout}
}

// A gatewayResponse holds the fields of a gateway response that the tests use.
type gatewayResponse struct {
	Header struct {
		MemberID uint64 `json:"member_id,string"`
		Revision int64  `json:"revision,string"`
	}
	Token     string
	Succeeded bool
}

// post sends a gateway request. It names the host as a client of a Kubernetes
// Service would, and returns an error unless the status is 200.
func post(ctx context.Context, client *http.Client, url, token, body string) (result gatewayResponse, err error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, url, strings.NewReader(body))
	if err != nil {
		return result, err
	}
	req.Host = "etcd.prod"
	if token != "" {
		req.Header.Set("Authorization", token)
	}
	err = doJSON(client, req, &result)
	return result, err
}

// doJSON sends req, and decodes the response into result if its status is 200.
func doJSON(client *http.Client, req *http.Request, result any) error {
	resp, err := client.Do(req)
	if err != nil {
		return err
	}
	defer func() { _ = resp.Body.Close() }()
	body, err := io.ReadAll(resp.Body)
	if err != nil {
		return err
	}
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: %s", resp.Status, body)
	}
	return json.Unmarshal(body, result)
}
