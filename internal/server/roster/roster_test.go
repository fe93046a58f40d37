package roster_test

import (
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/server/roster"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/pkg/inspect"
	"github.com/etcd-parallax/parallax/shadow/majority"
)

const (
	get        = "/etcdserverpb.KV/Range"
	memberList = "/etcdserverpb.Cluster/MemberList"
)

var m1, m2 = endpoint.Endpoint{Address: "m1:2379"}, endpoint.Endpoint{Address: "m2:2379"}

// nextHandler stands for the shadow.
type nextHandler struct{ inspect.Handler }

func (nextHandler) OnRequest(inspect.Request) {}
func (nextHandler) OnUndecodable()            {}
func (nextHandler) Close()                    {}

// connect opens a connection from address to m1, and sends requests for the paths.
func connect(r *roster.Roster, address string, paths ...string) *roster.Conn {
	c := r.NewConn(inspect.Conn{Endpoint: m1, Client: inspect.Client{Address: address}}, nextHandler{})
	for _, path := range paths {
		c.OnRequest(inspect.Request{Path: path, UserAgent: "app"})
	}
	return c
}

func onlyClient(t *testing.T, r *roster.Roster) roster.Client {
	t.Helper()
	clients := r.Clients()
	require.Len(t, clients, 1)
	return clients[0]
}

func TestStanding_FollowsRequestsAndResponses(t *testing.T) {
	type outcomes = []majority.Outcome
	for name, tt := range map[string]struct {
		paths    []string
		outcomes outcomes
		want     roster.Standing
	}{
		"no request":       {nil, nil, roster.Idle},
		"health check":     {[]string{"/health"}, nil, roster.Idle},
		"first response":   {[]string{get}, nil, roster.Idle},
		"protected":        {[]string{get}, outcomes{majority.Protected}, roster.Protected},
		"some unprotected": {[]string{get}, outcomes{majority.Unprotected, majority.Protected}, roster.Protected},
		"all unprotected":  {[]string{get}, outcomes{majority.Unprotected}, roster.Unprotected},
		"withheld":         {[]string{get}, outcomes{majority.Withheld}, roster.Protected},
		"members":          {[]string{memberList}, nil, roster.Bypassing},
		"gateway members":  {[]string{"/version", "/v3/cluster/member/list"}, nil, roster.Bypassing},
		"old gateway":      {[]string{"/v3beta/cluster/member/list"}, nil, roster.Bypassing},
		"v2 members":       {[]string{"/v2/machines"}, nil, roster.Bypassing},
		"v2 keys":          {[]string{"/v2/machines", "/v2/keys/a?wait=true"}, nil, roster.Unprotected},
		"members and keys": {[]string{memberList, "/v3/kv/range"}, outcomes{majority.Protected}, roster.Protected},
		"members, a lease": {[]string{memberList, "/etcdserverpb.Lease/LeaseGrant"}, nil, roster.Idle},
	} {
		r := roster.New(true)
		c := connect(r, "10.0.0.1", tt.paths...)
		for _, o := range tt.outcomes {
			c.OnOutcome(o, 1)
		}
		assert.Equal(t, tt.want, onlyClient(t, r).Standing, name)
	}
}

func TestStanding_IsUnprotectedWithoutWait(t *testing.T) {
	r := roster.New(false)
	connect(r, "10.0.0.1", get)
	assert.Equal(t, roster.Unprotected, onlyClient(t, r).Standing)
}

func TestStanding_LastsAsLongAsConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := roster.New(true)
		watcher := connect(r, "10.0.0.1", get)
		watcher.OnOutcome(majority.Protected, 3)
		time.Sleep(time.Hour)
		c := onlyClient(t, r)
		assert.Equal(t, roster.Protected, c.Standing)
		assert.Zero(t, c.Responses)

		// The program restarts with other settings.
		connect(r, "10.0.0.1", memberList)
		watcher.Close()
		c = onlyClient(t, r)
		assert.Equal(t, roster.Bypassing, c.Standing)
		assert.False(t, c.HasProtectedResponse)
	})
}

func TestClients_AreRememberedForWindow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := roster.New(true)
		for range 2 {
			c := connect(r, "10.0.0.1", get)
			c.OnOutcome(majority.Protected, 1)
			c.Close()
			time.Sleep(time.Minute)
		}
		time.Sleep(roster.Window - 2*time.Minute)
		c := onlyClient(t, r)
		assert.Equal(t, roster.Counts{Protected: 2}, c.Responses)
		assert.Empty(t, c.Connections)

		time.Sleep(time.Minute)
		assert.Empty(t, r.Clients())
	})
}

func TestClients_RememberLongWebSocketAfterItsEnd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := roster.New(true)
		c := r.NewConn(inspect.Conn{Endpoint: m1, IsHTTP1: true}, nextHandler{})
		c.OnRequest(inspect.Request{Path: "/v3/watch", IsUpgrade: true})
		c.OnUndecodable()
		time.Sleep(time.Hour)
		c.Close()

		got := onlyClient(t, r)
		assert.Equal(t, roster.WebSocket, got.Protocol)
		assert.Equal(t, roster.Unprotected, got.Standing)
	})
}

func TestClients_IncludeOneThatLeftWithoutRequest(t *testing.T) {
	r := roster.New(true)
	connect(r, "10.0.0.1").Close()
	assert.Equal(t, roster.GRPC, onlyClient(t, r).Protocol)
}

func TestClients_AreToldApart(t *testing.T) {
	r := roster.New(true)
	open := func(info inspect.Conn, request inspect.Request) { r.NewConn(info, nextHandler{}).OnRequest(request) }
	app := inspect.Client{Address: "10.0.0.1", CommonName: "app"}
	open(inspect.Conn{Endpoint: m1, Client: app}, inspect.Request{Path: get, UserAgent: "grpc-go"})
	open(inspect.Conn{Endpoint: m2, Client: app}, inspect.Request{Path: get, UserAgent: "grpc-go"})
	require.Equal(t, map[endpoint.Endpoint]int{m1: 1, m2: 1}, onlyClient(t, r).Connections)

	open(inspect.Conn{Client: app}, inspect.Request{Path: get, UserAgent: "grpc-java"})
	open(inspect.Conn{Client: app}, inspect.Request{Path: "/v3/kv/range", UserAgent: "grpc-go"})
	open(inspect.Conn{Client: inspect.Client{Address: "10.0.0.1"}}, inspect.Request{Path: get, UserAgent: "grpc-go"})
	assert.Len(t, r.Clients(), 4)
}

func TestRoster_StaysSmall(t *testing.T) {
	r, long := roster.New(true), strings.Repeat("x", 1<<20)
	var wg sync.WaitGroup
	for host := range 10 {
		wg.Go(func() {
			for port := range 1000 {
				client := inspect.Client{Address: fmt.Sprint(host, ".", port), CommonName: long}
				c := r.NewConn(inspect.Conn{Client: client}, nextHandler{})
				c.OnRequest(inspect.Request{Path: get, UserAgent: long})
				c.Close()
			}
		})
	}
	wg.Go(func() { r.Clients() })
	wg.Wait()

	clients := r.Clients()
	require.NotEmpty(t, clients)
	assert.Less(t, len(clients), 2000)
	assert.Less(t, len(clients[0].CommonName)+len(clients[0].UserAgent), 1000)
}

func BenchmarkRequest(b *testing.B) {
	c := connect(roster.New(true), "10.0.0.1")
	for b.Loop() {
		c.OnRequest(inspect.Request{Path: get})
		c.OnOutcome(majority.Protected, 1)
	}
}

func BenchmarkClients(b *testing.B) {
	for _, n := range []int{1000, 10_000} {
		b.Run(fmt.Sprint(n), func(b *testing.B) {
			r := roster.New(true)
			for i := range n {
				connect(r, fmt.Sprint(i), get)
			}
			for b.Loop() {
				r.Clients()
			}
		})
	}
}
