package clients

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	patroniAgent = "Patroni/3.0.2 Python/3.11.2 Linux"
	keyRequest   = `{"key":"aw=="}` // the key is "k"
)

// startProxy starts a proxy that accepts every certificate from the cluster's CA, and waits for its first scan.
func startProxy(t *testing.T, c *cluster.Cluster, flags ...string) *parallax.Process {
	t.Helper()
	ip, err := parallax.FreeIP()
	require.NoError(t, err)
	pair := c.CA.Issue("listener-"+ip, testutil.WithHosts(ip))
	// A certificate without a common name lends the clients no etcd user.
	own := c.CA.Issue("proxy-"+ip, testutil.WithCommonName(""))
	p := parallax.StartT(t, parallax.Options{
		Endpoints: c.Endpoints(), IP: ip, ClientSchemes: []string{"https"},
		Flags: append(flags,
			"--cert-file="+pair.CertFile, "--key-file="+pair.KeyFile, "--trusted-ca-file="+c.CA.CertFile,
			"--client-cert-allowed-cn=*", "--cacert="+c.CA.CertFile, "--cert="+own.CertFile, "--key="+own.KeyFile),
	})
	require.NoError(t, p.WaitProtected(t.Context()))
	waitForStatus(t, p, "Clients: NONE.")
	return p
}

// statusText returns the output of "parallax status".
func statusText(t *testing.T, p *parallax.Process, flags ...string) string {
	t.Helper()
	text, _ := harness.RunParallax(t, append([]string{"status", "--admin=" + p.AdminURL}, flags...)...)
	return text
}

// waitForStatus returns the first output of "parallax status" that contains want, with each run of white space
// replaced by one space.
func waitForStatus(t *testing.T, p *parallax.Process, want string) (text string) {
	t.Helper()
	waitUntil(t, fmt.Sprintf("the status to say %q", want), func() error {
		raw := statusText(t, p)
		if text = strings.Join(strings.Fields(raw), " "); !strings.Contains(text, want) {
			return fmt.Errorf("got:\n%s", raw)
		}
		return nil
	})
	return text
}

func waitUntil(t *testing.T, what string, check func() error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	require.NoError(t, wait.Until(ctx, what, check))
}

// tlsAs returns the configuration of a client whose certificate has the given common name.
func tlsAs(c *cluster.Cluster, name string) *tls.Config {
	return c.CA.ClientTLS(c.CA.Issue("application", testutil.WithCommonName(name)))
}

// An httpClient keeps its HTTP/1.1 connections open until the test ends.
type httpClient struct {
	*http.Transport
	userAgent string
}

// newHTTPClient returns a client that connects from the loopback address sourceIP.
func newHTTPClient(t *testing.T, sourceIP, userAgent string, config *tls.Config) httpClient {
	dialer := &net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(sourceIP)}}
	transport := &http.Transport{DialContext: dialer.DialContext, TLSClientConfig: config}
	t.Cleanup(transport.CloseIdleConnections)
	return httpClient{transport, userAgent}
}

// call returns the body of the response, or an error unless the request has succeeded.
func (c httpClient) call(ctx context.Context, method, url, body string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, harness.RequestTimeout)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, method, url, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	request.Header.Set("User-Agent", c.userAgent)
	resp, err := c.RoundTrip(request)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	data, err := io.ReadAll(resp.Body)
	if err == nil && resp.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s: %s: %s", url, resp.Status, data)
	}
	return data, err
}

// readKey reads a key through the JSON gateway at url.
func (c httpClient) readKey(ctx context.Context, url string) error {
	_, err := c.call(ctx, http.MethodPost, url+"/v3/kv/range", keyRequest)
	return err
}

// discoverMember sends a request for the member list, and returns the first member's client URL.
func (c httpClient) discoverMember(t *testing.T, method, url, body string) string {
	t.Helper()
	data, err := c.call(t.Context(), method, url, body)
	require.NoError(t, err)
	var list struct {
		Members []struct{ ClientURLs []string }
	}
	require.NoError(t, json.Unmarshal(data, &list))
	require.NotEmpty(t, list.Members)
	return list.Members[0].ClientURLs[0]
}

// bypass behaves like Patroni without use_proxies. It asks the proxy for the members, keeps that connection, and
// reads from a member.
func bypass(t *testing.T, c *cluster.Cluster, p *parallax.Process, sourceIP string) {
	t.Helper()
	patroni := newHTTPClient(t, sourceIP, patroniAgent, tlsAs(c, "patroni"))
	member := patroni.discoverMember(t, http.MethodPost, p.ClientURL+"/v3/cluster/member/list", "{}")
	require.NoError(t, patroni.readKey(t.Context(), member))
}
