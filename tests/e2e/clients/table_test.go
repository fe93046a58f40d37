package clients

import (
	"fmt"
	"net/http"
	"regexp"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const bypassAdvice = `probably bypasses the proxy, and is not protected. Patroni needs "use_proxies: true".`

var protectedRowRE = regexp.MustCompile(` protected \(`)

// In testToldApart, all clients have the same address, as on a host with its own proxy.
func testToldApart(t *testing.T, c *cluster.Cluster) {
	const (
		hostileName = "<b>\x1b[2J\nNext steps\u202e"
		escapedName = `<b>\x1b[2J\nNext steps\u202e`
	)
	p := startProxy(t, c)
	grpcClient, err := cluster.Connect([]string{p.ClientURL}, tlsAs(c, "apiserver"))
	require.NoError(t, err)
	defer func() { _ = grpcClient.Close() }()
	gateway := newHTTPClient(t, "127.0.0.1", "apisix/3.9", tlsAs(c, "gateway"))
	hostile := newHTTPClient(t, "127.0.0.1", "curl/8.5", tlsAs(c, hostileName))
	openWebSocket(t, newHTTPClient(t, "127.0.0.1", "Mozilla/5.0", tlsAs(c, "dashboard")), p)
	bypass(t, c, p, "127.0.0.1")

	// On a slow host, a response can go unprotected, so keep reading.
	waitUntil(t, "three protected clients", func() error {
		_, err := grpcClient.Get(t.Context(), "k")
		require.NoError(t, err)
		require.NoError(t, gateway.readKey(t.Context(), p.ClientURL))
		require.NoError(t, hostile.readKey(t.Context(), p.ClientURL))
		if text := statusText(t, p); len(protectedRowRE.FindAllString(text, -1)) != 3 {
			return fmt.Errorf("got:\n%s", text)
		}
		return nil
	})

	text := waitForStatus(t, p, bypassAdvice)
	assert.NotContains(t, text, "Clients: PROTECTED", "with a WebSocket")
	assert.Contains(t, text, "Warning: The client patroni (127.0.0.1) has asked")
	assert.Regexp(t, ` STATUS patroni \(127.0.0.1\) Patroni/3.0.2 HTTP m\d 1 \w+ bypassing `+
		`dashboard \(127.0.0.1\) Mozilla/5.0 WebSocket m\d 1 \w+ unprotected `, text)
	assert.Regexp(t, ` apiserver \(127.0.0.1\) grpc-go/\S+ gRPC m\d 1 \w+ protected `, text)
	assert.Regexp(t, ` gateway \(127.0.0.1\) apisix/3.9 HTTP m\d 1 \w+ protected `, text)
	assert.Contains(t, text, escapedName+` (127.0.0.1) curl/8.5 HTTP`)

	// The gateway rejects such a user agent, but etcd's other handlers do not.
	_, err = newHTTPClient(t, "127.0.0.1", "curl\u009b\u202e", tlsAs(c, "probe")).
		call(t.Context(), http.MethodGet, p.ClientURL+"/version", "")
	require.NoError(t, err)
	verbose := statusText(t, p, "--verbose")
	assert.Contains(t, verbose, `curl\u009b\u202e`)

	var rows []string
	for _, row := range harness.StatusReport(t, p).Monitoring.Clients.Table {
		rows = append(rows, fmt.Sprint(row.Name(), " ", row.Protocol, " ", row.Standing))
		assert.Equal(t, row.Standing == report.StandingProtected, row.Protected > 0, "%+v", row)
	}
	assert.Equal(t, []string{
		"patroni (127.0.0.1) HTTP bypassing",
		"dashboard (127.0.0.1) WebSocket unprotected",
		escapedName + " (127.0.0.1) HTTP protected",
		"apiserver (127.0.0.1) gRPC protected",
		"gateway (127.0.0.1) HTTP protected",
		"probe (127.0.0.1) HTTP idle",
	}, rows)

	for _, output := range []string{statusText(t, p), verbose, statusText(t, p, "--output=json")} {
		assert.NotRegexp(t, `[\x1b\x{9b}\x{202e}]|\[2J\n`, output)
	}
}

// openWebSocket opens a WebSocket for watches, which stays open until the test ends.
func openWebSocket(t *testing.T, c httpClient, p *parallax.Process) {
	t.Helper()
	request, err := http.NewRequestWithContext(t.Context(), http.MethodGet, p.ClientURL+"/v3/watch", nil)
	require.NoError(t, err)
	request.Header = http.Header{
		"User-Agent": {c.userAgent}, "Connection": {"Upgrade"}, "Upgrade": {"websocket"},
		"Sec-Websocket-Version": {"13"}, "Sec-Websocket-Key": {"dGhlIHNhbXBsZSBub25jZQ=="},
	}
	resp, err := c.RoundTrip(request)
	require.NoError(t, err)
	t.Cleanup(func() { _ = resp.Body.Close() })
	require.Equal(t, http.StatusSwitchingProtocols, resp.StatusCode)
}

func testOnlyBypass(t *testing.T, c *cluster.Cluster) {
	p := startProxy(t, c)
	bypass(t, c, p, "127.0.0.1")
	expectOnlyBypass(t, p)
}

func testOnlyV2Bypass(t *testing.T, c *cluster.Cluster) {
	p := startProxy(t, c)
	patroni := newHTTPClient(t, "127.0.0.1", patroniAgent, tlsAs(c, "patroni"))
	member := patroni.discoverMember(t, http.MethodGet, p.ClientURL+"/v2/members", "")
	_, err := patroni.call(t.Context(), http.MethodGet, member+"/v2/keys/", "")
	require.NoError(t, err)
	expectOnlyBypass(t, p)
}

func expectOnlyBypass(t *testing.T, p *parallax.Process) {
	t.Helper()
	text := waitForStatus(t, p, "1 connection uses")
	require.NotContains(t, text, "Clients: PROTECTED")
	assert.Contains(t, text, bypassAdvice)
	assert.NotContains(t, text, "No action is needed")
	waitForStatus(t, p, "Clients: NONE. 1 connection uses")

	r := harness.StatusReport(t, p)
	assert.True(t, r.HasNotice(report.CodeClientBypasses))
	require.Len(t, r.Monitoring.Clients.Table, 1)
	assert.Equal(t, report.StandingBypassing, r.Monitoring.Clients.Table[0].Standing)
}

// testManyAddresses hides one client that needs attention among many others. Its address sorts last.
func testManyAddresses(t *testing.T, c *cluster.Cluster) {
	const maxJSONSize, maxTextSize = 64 << 10, 8 << 10
	numClients, numOpen := 1200, 100 // more clients leave than the proxy remembers
	if testutil.IsFull() {
		var files syscall.Rlimit
		require.NoError(t, syscall.Getrlimit(syscall.RLIMIT_NOFILE, &files))
		// The proxy needs two file descriptors for each connection, and keeps up to a tenth for itself.
		numClients, numOpen = 10_000, int(min(10_000, files.Max/20*9))
	}
	p := startProxy(t, c, fmt.Sprint("--max-connections=", numOpen+100))
	bypass(t, c, p, "127.9.0.1")

	config := tlsAs(c, "node")
	var group errgroup.Group
	group.SetLimit(8)
	for i := range numClients {
		client := newHTTPClient(t, fmt.Sprintf("127.1.%d.%d", i/250, 1+i%250), "agent/1.0", config)
		client.DisableKeepAlives = i >= numOpen
		group.Go(func() error { return client.readKey(t.Context(), p.ClientURL) })
	}
	require.NoError(t, group.Wait())

	start := time.Now()
	text := statusText(t, p)
	t.Logf("with %d clients, of which %d are connected, the command took %v and printed %d bytes",
		numClients, numOpen, time.Since(start), len(text))
	assert.Less(t, len(text), maxTextSize)
	assert.Regexp(t, `STATUS\npatroni \(127.9.0.1\) .* bypassing\n`, text)
	assert.Regexp(t, `The table omits [\d,]+ clients`, text)

	start = time.Now()
	body, err := newHTTPClient(t, "127.0.0.1", "", nil).call(t.Context(), http.MethodGet, p.AdminURL+"/v1/status", "")
	require.NoError(t, err)
	t.Logf("the JSON took %v and has %d bytes", time.Since(start), len(body))
	assert.Less(t, len(body), maxJSONSize)
	clients := reporttest.Decode(t, body).Monitoring.Clients
	require.NotEmpty(t, clients.Table)
	assert.Equal(t, "127.9.0.1", clients.Table[0].Address)
	assert.Greater(t, len(clients.Table)+clients.NumUnlisted, numOpen)
}
