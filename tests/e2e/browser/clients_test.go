package browser

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/server/roster"
	"github.com/etcd-parallax/parallax/internal/server/status"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/pkg/inspect"
)

// These subtests of TestStatusPage check the table of clients.

// addClient adds a client without a certificate, whose only request was two minutes ago. The result is valid until
// the next call.
func addClient(s status.InstanceState, address, userAgent string, standing roster.Standing) *roster.Client {
	s.Proxy.Clients = append(s.Proxy.Clients, roster.Client{
		ID:       roster.ID{Client: inspect.Client{Address: address}, UserAgent: userAgent, Protocol: roster.HTTP},
		Standing: standing, Connections: map[endpoint.Endpoint]int{{}: 1}, LastRequestAt: s.Now.Add(-2 * time.Minute),
	})
	return &s.Proxy.Clients[len(s.Proxy.Clients)-1]
}

func testClientTable(t *testing.T, tab *browserTab, b *fakeBackend) {
	s := healthyState()
	s.Proxy.Clients[0].Responses = roster.Counts{Protected: 1_376_000, Unprotected: 12, Withheld: 2}
	addClient(s, "10.0.1.1", "Patroni/4.0.4 Python/3.11.2 Linux", roster.Bypassing)
	addClient(s, "2001:db8:85a3:8d3:1319:8a2e:370:7348", "", roster.Unprotected).Protocol = roster.WebSocket
	addClient(s, "10.0.1.3", "", roster.Idle).LastRequestAt = time.Time{}
	b.setStatus(status.Build(s))
	tab.open(b.url)
	tab.waitForTexts("#client-rows tr, #unlisted",
		"10.0.1.1 HTTP, Patroni/4.0.4 Python/3.11.2 Linux etcd-1 1 2 minutes bypassing",
		"2001:db8:85a3:8d3:1319:8a2e:370:7348 WebSocket etcd-1 1 2 minutes unprotected",
		"kube-apiserver-etcd-client 127.0.0.1, gRPC, grpc-go/1.72.1 etcd-1 41 3 s "+
			"protected 1,376,000 protected, 12 unprotected, 2 withheld",
		"10.0.1.3 HTTP etcd-1 1 – idle")
	tab.waitForTexts("#client-rows .warning", "bypassing", "unprotected")
	checkLayouts(t, tab, "clients")
}

func testManyClients(t *testing.T, tab *browserTab, b *fakeBackend) {
	s := healthyState()
	for i := range 1100 {
		addClient(s, fmt.Sprintf("10.1.%d.%d", i/250, i%250), "calico/3.29", roster.Protected).Responses.Protected = 90
	}
	addClient(s, "10.9.9.9", "", roster.Unprotected)
	b.setStatus(status.Build(s))
	tab.open(b.url)
	tab.waitForTexts("#client-rows tr:first-child th, #unlisted",
		"10.9.9.9 HTTP", "The table omits 1,052 clients. Clients that need attention come first.")
	assert.Len(t, tab.exactTexts("#client-rows tr"), 50)
	checkLayouts(t, tab, "many-clients")
}

func testClientsNotShown(t *testing.T, tab *browserTab, b *fakeBackend) {
	s := healthyState()
	s.Proxy.HidesClients = true
	r := status.Build(s)
	b.setStatus(r)
	tab.open(b.url)
	tab.waitForTexts("#client-table, #unlisted", `1 client is hidden from this user. Run "parallax status" with sudo.`)
	checkLayouts(t, tab, "hidden-clients")

	// An older proxy's report has neither field.
	before, after, found := strings.Cut(string(report.JSONLine(r)), `"table":[],"unlisted":1,`)
	require.True(t, found)
	b.statusHandler.Store(new(respondWith(http.StatusOK, before+after)))
	tab.waitForTexts("h2", "✓ Consistent", "✓ Clients: protected", "Members", "Last hour")
	tab.assertNoBrowserErrors()
}

func testHostileClient(t *testing.T, tab *browserTab, b *fakeBackend) {
	const markup = `<img src=x onerror="alert(1)"><script>alert(1)</script>`
	r := consistentReport()
	// The proxy escapes control characters too, but the page must not rely on that.
	client := &r.Monitoring.Clients.Table[0]
	client.CommonName = markup + "\u202e\x1b\n" + strings.Repeat("W", 60)
	client.UserAgent = markup + "\u202e שלום/7 " + strings.Repeat("W", 60)
	b.setStatus(r)
	tab.open(b.url)
	tab.waitForSubstring("#client-rows th", markup+`\u202e\u001b\u000aW`)
	tab.waitForSubstring("#client-rows small", markup+`\u202e שלום/7`)
	assert.Zero(t, tab.eval("document.querySelectorAll('body img, body script').length"))

	tab.eval(rangeOfJS)
	left := func(text string) any {
		return tab.eval(fmt.Sprintf("rangeOf('#client-rows small', %q).getBoundingClientRect().left", text))
	}
	tab.emulateScreen(1920, "light")
	assert.Less(t, left("שלום"), left("/7"))
	checkLayouts(t, tab, "hostile-client")
}
