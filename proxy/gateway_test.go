package proxy

import (
	"errors"
	"io"
	"net"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

func TestHTTPEndpoints_FollowRoutesOfPairedEndpoints(t *testing.T) {
	a, b := startMember(t, respondWith("a")), startMember(t, respondWith("b"))
	down := startMember(t, respondWith("c"))
	p := New(Config{
		Endpoints: []endpoint.Endpoint{a, b, down},
		MemberHTTPEndpoints: []endpoint.Endpoint{
			startMember(t, respondWith("A")), startMember(t, respondWith("B")), unusedEndpoint(t),
		},
	})
	address := startProxy(t, p)
	connect := func(request, wantMember string) net.Conn {
		t.Helper()
		c := dialTCP(t, address)
		_, err := io.WriteString(c, request)
		require.NoError(t, err)
		name := make([]byte, 1)
		if _, err := io.ReadFull(c, name); err != nil || string(name) != wantMember {
			t.Fatalf("%q reached member %q (error: %v), want %q", request, name, err, wantMember)
		}
		return c
	}
	const get = "GET /version HTTP/1.1\r\nHost: etcd\r\n\r\n"

	p.SetRoutes(endpoint.Routes{Priority: [][]endpoint.Endpoint{{a}, {b}}})
	connect(http2.ClientPreface, "a")
	established := connect(get, "A")

	p.SetRoutes(endpoint.Routes{Priority: [][]endpoint.Endpoint{{down}, {b}}, Actions: actions{a: endpoint.Close}})
	if _, err := established.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
		t.Errorf("reading from the connection to the excluded member returned %v, want EOF", err)
	}
	connect(get, "B")
}

// After a drain, the routes can include a discovered voter, whose address serves only gRPC.
func TestHTTPEndpoints_SkipMemberWithoutKnownHTTPAddress(t *testing.T) {
	configured, discovered := startMember(t, respondWith("a")), startMember(t, respondWith("b"))
	p := New(Config{
		Endpoints:           []endpoint.Endpoint{configured},
		MemberHTTPEndpoints: []endpoint.Endpoint{startMember(t, respondWith("A"))},
	})
	address := startProxy(t, p)
	p.SetRoutes(endpoint.Routes{Priority: [][]endpoint.Endpoint{{discovered}, {configured}}})

	require.Equal(t, "b", readMemberNameAfter(t, address, http2.ClientPreface))
	require.Equal(t, "A", readMemberNameAfter(t, address, "GET /version HTTP/1.1\r\n\r\n"))
}

func TestHTTP1Connections_StayOnOneMember(t *testing.T) {
	members := map[string]endpoint.Endpoint{}
	var all []endpoint.Endpoint
	for _, name := range []string{"a", "b", "c"} {
		members[name] = startMember(t, respondWith(name))
		all = append(all, members[name])
	}
	p := New(Config{Endpoints: all})
	address := startProxy(t, p)
	connect := func() string { return readMemberNameAfter(t, address, "GET /version HTTP/1.1\r\n\r\n") }
	assertStaysOn := func(want string) {
		t.Helper()
		for range len(all) {
			if got := connect(); got != want {
				t.Fatalf("a connection reached member %s, want %s", got, want)
			}
		}
	}

	first := connect()
	assertStaysOn(first)

	others := slices.DeleteFunc(slices.Clone(all), func(ep endpoint.Endpoint) bool { return ep == members[first] })
	p.SetRoutes(endpoint.Routes{Priority: [][]endpoint.Endpoint{others, {members[first]}}})
	second := connect()
	if second == first {
		t.Fatalf("a connection reached member %s, which is out of rotation", first)
	}

	p.SetRoutes(endpoint.Routes{Priority: [][]endpoint.Endpoint{all}})
	assertStaysOn(second)
}
