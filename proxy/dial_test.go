package proxy

import (
	"context"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/proxy/rawconn"
)

func TestNextDialOrder_RotatesWithinPriorityGroups(t *testing.T) {
	a, b, c := endpoint.Endpoint{Address: "a"}, endpoint.Endpoint{Address: "b"}, endpoint.Endpoint{Address: "c"}
	type endpoints = []endpoint.Endpoint
	for _, tc := range []struct {
		name     string
		priority []endpoints // if nil, SetRoutes is not called
		want     []endpoints // the order for each successive connection
	}{
		{"default routes", nil, []endpoints{{a, b, c}, {b, c, a}, {c, a, b}, {a, b, c}}},
		{"demoting an endpoint does not double its neighbor's share", []endpoints{{a, c}, {b}},
			[]endpoints{{a, c, b}, {c, a, b}, {a, c, b}}},
		{"preferred endpoint comes first", []endpoints{{b}, {a, c}}, []endpoints{{b, a, c}, {b, c, a}}},
		{"unlisted endpoint is never tried", []endpoints{{c}, {b}}, []endpoints{{c, b}, {c, b}}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			p := New(Config{Endpoints: endpoints{a, b, c}})
			if tc.priority != nil {
				p.SetRoutes(endpoint.Routes{Priority: tc.priority})
			}
			for i, want := range tc.want {
				if diff := cmp.Diff(want, p.nextDialOrder()); diff != "" {
					t.Errorf("connection %d: (-want +got)\n%s", i, diff)
				}
			}
		})
	}
}

// A slow nameserver must not use up the short timeout that applies if there are several endpoints.
func TestDial_DoesNotCountFirstLookupTowardTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dialer := rawconn.NewDialer(func(context.Context, string) ([]string, error) {
			time.Sleep(3 * DefaultDialTimeout)
			return []string{"127.0.0.1"}, nil
		})
		endpoints := []endpoint.Endpoint{{Scheme: "http", Address: "m1:2379"}, {Scheme: "http", Address: "m2:2379"}}
		p := New(Config{
			Endpoints: endpoints, Dialer: dialer,
			// Like a real dial, this needs an answer before ctx ends.
			dialContext: func(ctx context.Context, ep endpoint.Endpoint) (net.Conn, error) {
				conn, _ := net.Pipe()
				return conn, dialer.AwaitFirstLookup(ctx, ep.Network(), ep.Address)
			},
		})

		member, err := p.dialAndHandshake(t.Context(), endpoints[0], "h2", true)
		require.NoError(t, err)
		require.NoError(t, member.Close())
	})
}
