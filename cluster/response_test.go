package cluster_test

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/health/grpc_health_v1"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

// sendMetadataRequests sends m each request that does not read keys. It returns
// the responses without their bodies, keyed by method name.
func sendMetadataRequests(ctx context.Context, m *cluster.Member) map[string]cluster.Response[any] {
	return map[string]cluster.Response[any]{
		"Status":               withoutBody(m.Status(ctx)),
		"LinearizableRevision": withoutBody(m.LinearizableRevision(ctx)),
		"LeaseLeases":          withoutBody(m.LeaseLeases(ctx)),
		"MemberList":           withoutBody(m.MemberList(ctx)),
	}
}

func withoutBody[T any](resp cluster.Response[T]) cluster.Response[any] {
	return cluster.Response[any]{Err: resp.Err, Conn: resp.Conn, Bytes: resp.Bytes}
}

// checkAllReadsSucceed waits for three reachable members, and checks that each
// returns a valid response to a range read and to all metadata requests.
func checkAllReadsSucceed(t *testing.T, tracker *cluster.Tracker) {
	t.Helper()
	waitFor(t, "three reachable members", func() bool {
		return tracker.NumReachable() == 3 && len(tracker.View().Members) == 3
	})
	for _, m := range tracker.View().Members {
		// The fake rejects a range read unless it is serializable and has a revision.
		require.NoError(t, m.PinnedRange(t.Context(), []byte("a"), []byte("b"), 7, 0).Err)
		for method, resp := range sendMetadataRequests(t.Context(), m) {
			require.NoError(t, resp.Err, "%s of member %d", method, m.ID)
			assert.Same(t, m.Conn(), resp.Conn, "%s of member %d", method, m.ID)
			assert.NotZero(t, resp.Bytes, "%s of member %d", method, m.ID)
		}
	}
}

// The read-only access guarantee: no request can change the cluster, and
// Authenticate is sent only if credentials are configured and required.
func TestTracker_SendsOnlyReadRequests(t *testing.T) {
	readMethods := []string{
		grpc_health_v1.Health_Check_FullMethodName,
		pb.KV_Range_FullMethodName,
		pb.Maintenance_Status_FullMethodName,
		pb.Cluster_MemberList_FullMethodName,
		pb.Lease_LeaseLeases_FullMethodName,
	}
	for _, tt := range []struct {
		name        string
		authEnabled bool
		credentials *cluster.Credentials
		wantLogin   bool
	}{
		{name: "auth disabled"},
		{name: "auth disabled with credentials", credentials: credentialsWithPasswordFile(t, "secret")},
		{name: "auth enabled", authEnabled: true},
		{
			name:        "auth enabled with credentials",
			authEnabled: true,
			credentials: credentialsWithPasswordFile(t, "secret"),
			wantLogin:   true,
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := etcdtest.Start(t, 3, 7)
				cfg := cluster.Config{
					Endpoints:       c.Endpoints()[:1],
					DiscoverMembers: true,
					Credentials:     tt.credentials,
				}
				if tt.credentials != nil {
					cfg.Endpoints = c.Endpoints() // a loopback address gets a password only if it is listed
				}
				if tt.authEnabled {
					enableAuth(c)
				}
				tracker, _ := startTracker(t, cfg)
				if tt.authEnabled && tt.credentials == nil {
					waitFor(t, "several probes", func() bool {
						return numCalls(c.Members[0], pb.Maintenance_Status_FullMethodName) > 3
					})
				} else {
					checkAllReadsSucceed(t, tracker)
				}

				allowed := slices.Clone(readMethods)
				if tt.wantLogin {
					allowed = append(allowed, pb.Auth_Authenticate_FullMethodName)
				}
				for _, fake := range c.Members {
					fake.Update(func(m *etcdtest.Member) {
						for method := range m.CallCounts {
							if !slices.Contains(allowed, method) {
								t.Errorf("unexpected call of %s", method)
							}
						}
					})
				}
				if n := numLogins(c.Members[2]); tt.wantLogin && n != 1 {
					t.Errorf("got %d logins, want 1", n)
				}
			})
		})
	}
}
