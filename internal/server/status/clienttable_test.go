package status

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/server/roster"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/pkg/inspect"
	"github.com/etcd-parallax/parallax/shadow/majority"
)

func newClient(address, name, agent string, protocol roster.Protocol, standing roster.Standing) roster.Client {
	id := roster.ID{Client: inspect.Client{Address: address, CommonName: name}, UserAgent: agent, Protocol: protocol}
	c := roster.Client{
		ID: id, Standing: standing, Connections: map[endpoint.Endpoint]int{{Address: "m1"}: 2},
		LastRequestAt: newFixture().Now.Add(-3 * time.Second),
	}
	if standing == roster.Protected {
		c.Responses, c.HasProtectedResponse = roster.Counts{Protected: 4000, Unprotected: 3}, true
	}
	return c
}

var (
	apiServer   = newClient("127.0.0.1", "apiserver", "grpc-go/1.72.1", roster.GRPC, roster.Protected)
	bypasser    = newClient("10.0.0.2", "", "Patroni/4.0.4 Python/3.11", roster.HTTP, roster.Bypassing)
	webSocket   = newClient("10.0.0.3", "\x1b[2J\nNext steps", "", roster.WebSocket, roster.Unprotected)
	healthCheck = newClient("10.0.0.4", "", "curl/8", roster.HTTP, roster.Idle)
)

// withClients returns a healthy proxy that has the clients.
func withClients(clients ...roster.Client) *fixture {
	f := newFixture()
	f.Members[0].ClientConnections, f.Proxy.NumConnections = new(2*len(clients)), 2*len(clients)
	for i := range f.Members {
		f.Members[i].Routing = report.RoutingInRotation
	}
	f.Proxy.Clients, f.Proxy.MemberAt = clients, func(ep endpoint.Endpoint) string { return ep.Address }
	f.Proxy.Majority = &MajorityState{
		Status: majority.Status{Phase: majority.Established, ProtectedIDs: []quorum.MemberID{1, 2, 3}},
	}
	return f
}

func TestWriteText_ListsClients(t *testing.T) {
	worker := newClient("10.0.0.5", "", "grpc-java/1.60", roster.GRPC, roster.Protected)
	vault := newClient("10.0.0.6", "vault", "grpc-go/1.72.1", roster.GRPC, roster.Bypassing)
	vault.Connections = nil
	var text strings.Builder
	for _, tt := range []struct {
		name                string
		clients             []roster.Client
		isVerbose, isHidden bool
	}{
		{name: "one client", clients: []roster.Client{healthCheck, apiServer}},
		{name: "several clients", clients: []roster.Client{apiServer, worker, healthCheck}},
		{name: "verbose", clients: []roster.Client{apiServer, worker, healthCheck}, isVerbose: true},
		{name: "only a health check", clients: []roster.Client{healthCheck}},
		{name: "only a bypass", clients: []roster.Client{bypasser}},
		{name: "a Go client has left", clients: []roster.Client{apiServer, vault}},
		{name: "all kinds", clients: []roster.Client{apiServer, healthCheck, webSocket, bypasser}},
		{name: "another user", clients: []roster.Client{apiServer, bypasser}, isHidden: true},
	} {
		f := withClients(tt.clients...)
		f.Proxy.HidesClients = tt.isHidden
		var status strings.Builder
		require.NoError(t, WriteText(&status, f.complete(t), report.TextOptions{Width: 100, Verbose: tt.isVerbose}))
		_, afterMembers, _ := strings.Cut(status.String(), "ok\n\n")
		fmt.Fprintf(&text, "-- %s --\n%s", tt.name, afterMembers)
	}
	testutil.Golden(t, "testdata/clienttable.golden", text.String())
}

func TestBuild_CallsNoIdleClientProtected(t *testing.T) {
	assert.Equal(t, report.SafetyProtected, withClients(apiServer).complete(t).Monitoring.Clients.Safety)
	assert.Equal(t, report.SafetyNoClients, withClients(bypasser, healthCheck).complete(t).Monitoring.Clients.Safety)
}

func TestBuild_CallsClientsMonitoredWhileOneIsUnprotected(t *testing.T) {
	v2 := newClient("10.0.0.6", "", "", roster.HTTP, roster.Unprotected)
	assert.Equal(t, report.SafetyMonitored, withClients(v2).complete(t).Monitoring.Clients.Safety)
	assert.Equal(t, report.SafetyMonitored, withClients(apiServer, v2).complete(t).Monitoring.Clients.Safety)

	v2.Connections = nil
	assert.Equal(t, report.SafetyProtected, withClients(apiServer, v2).complete(t).Monitoring.Clients.Safety)
}

func TestBuild_WarnsOnlyOfBypassThatNoToolResembles(t *testing.T) {
	assert.True(t, withClients(apiServer, bypasser).complete(t).HasNotice(report.CodeClientBypasses))

	curl, monitor := bypasser, newClient("10.0.0.7", "", "grpc-go/1.72.1", roster.GRPC, roster.Bypassing)
	curl.Connections = nil
	for _, c := range []roster.Client{curl, monitor} {
		r := withClients(apiServer, c).complete(t)
		assert.Empty(t, r.Warnings)
		assert.Contains(t, fmt.Sprint(r.Monitoring.Clients.Details), c.Address+" has asked for the members")
	}
}

func TestBuild_HidesClientsFromOtherUsers(t *testing.T) {
	f := withClients(apiServer, bypasser)
	f.Proxy.HidesClients = true
	encoded, err := json.Marshal(f.complete(t))
	require.NoError(t, err)
	for _, secret := range []string{"apiserver", "10.0.0.2", "Patroni"} {
		assert.NotContains(t, string(encoded), secret)
	}
}

func TestBuild_KeepsClientThatNeedsAttentionInCrowd(t *testing.T) {
	var crowd []roster.Client
	for i := range 10_000 {
		address := fmt.Sprint("10.1.", i/256, ".", i%256)
		crowd = append(crowd, newClient(address, "", "app", roster.GRPC, roster.Protected))
	}
	c := withClients(append(crowd, webSocket)...).complete(t).Monitoring.Clients
	assert.Less(t, len(c.Table), 100)
	assert.Equal(t, 10_001, len(c.Table)+c.NumUnlisted)
	assert.Equal(t, webSocket.Address, c.Table[0].Address)
}
