package proxy

import (
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/etcd-parallax/parallax/config/endpoint"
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
