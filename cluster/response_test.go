package cluster_test

import (
	"context"
	"slices"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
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
	return cluster.Response[any]{
		Err:          resp.Err,
		Epoch:        resp.Epoch,
		EpochChanged: resp.EpochChanged,
		IDMismatch:   resp.IDMismatch,
		Bytes:        resp.Bytes,
	}
}

// checkAllReadsSucceed waits for three reachable members, and checks that each
// returns a valid response to a range read and to all metadata requests.
func checkAllReadsSucceed(t *testing.T, tracker *cluster.Tracker) {
	t.Helper()
	waitFor(t, "three reachable members", func() bool {
		return tracker.NumReachable(false) == 3 && len(tracker.View().Members) == 3
	})
	for _, m := range tracker.View().Members {
		// The fake rejects a range read unless it is serializable and has a revision.
		if resp := m.PinnedRange(t.Context(), []byte("a"), []byte("b"), 7, 0); resp.Err != nil {
			t.Fatal(resp.Err)
		}
		for method, resp := range sendMetadataRequests(t.Context(), m) {
			if resp.Err != nil || resp.EpochChanged || resp.IDMismatch || resp.Epoch != m.Epoch() || resp.Bytes == 0 {
				t.Errorf("%s of member %d = %+v, want a valid response", method, m.ID, resp)
			}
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
			c := membertest.Start(t, 3, 7)
			cfg := cluster.Config{
				Endpoints:       c.Endpoints()[:1],
				DiscoverMembers: true,
				Credentials:     tt.credentials,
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
				fake.Update(func(m *membertest.Member) {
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
	}
}

func TestResponse_ReportsErrorIDMismatchAndNewEpoch(t *testing.T) {
	c := membertest.Start(t, 2, 7)
	tracker, _ := startTracker(t, cluster.Config{Endpoints: c.Endpoints()})
	waitForMembers(t, tracker, 2)
	fake, member := c.Members[0], tracker.View().Members[0]

	fake.Update(func(m *membertest.Member) {
		m.MethodErrors = map[string]error{
			pb.Lease_LeaseLeases_FullMethodName: status.Error(codes.Unimplemented, "unknown service"),
		}
	})
	if resp := member.LeaseLeases(t.Context()); status.Code(resp.Err) != codes.Unimplemented || resp.Body != nil {
		t.Errorf("LeaseLeases() = %+v, want Unimplemented and no body", resp)
	}

	fake.Update(func(m *membertest.Member) { m.ID = 9 })
	for method, resp := range sendMetadataRequests(t.Context(), member) {
		if method != "LeaseLeases" && !resp.IDMismatch {
			t.Errorf("%s: IDMismatch is not set for a response from another member", method)
		}
	}

	fake.Update(func(m *membertest.Member) { m.ID = 1 })
	epochBefore := member.Epoch()
	fake.Restart(t)
	waitFor(t, "a response in a new epoch", func() bool {
		resp := member.Status(t.Context())
		return resp.Err == nil && !resp.EpochChanged && resp.Epoch != epochBefore
	})
}

// An intermediary that terminates HTTP/2 keeps the connection open while the
// member restarts. A decrease in a revision or raft index reveals the restart.
func TestEpoch_ChangesWhenRevisionOrIndexDecreases(t *testing.T) {
	c := membertest.Start(t, 3, 100)
	for _, fake := range c.Members {
		fake.Update(func(m *membertest.Member) { m.RaftIndex, m.AppliedIndex = 200, 200 })
	}
	tracker, _ := startTracker(t, cluster.Config{Endpoints: c.Endpoints()})
	waitForMembers(t, tracker, 3)
	fake, member, other := c.Members[0], tracker.View().Members[0], tracker.View().Members[1]

	for _, tt := range []struct {
		name         string
		change       func(*membertest.Member)
		wantNewEpoch bool
	}{
		{"all higher", func(m *membertest.Member) { m.Revision, m.RaftIndex, m.AppliedIndex = 110, 210, 210 }, false},
		{"lower revision", func(m *membertest.Member) { m.Revision = 109 }, true},
		{"lower raft index", func(m *membertest.Member) { m.RaftIndex = 209 }, true},
		{"lower applied index", func(m *membertest.Member) { m.AppliedIndex = 208 }, true},
		{"unchanged", func(*membertest.Member) {}, false},
	} {
		// Make sure that the current values have been recorded in this epoch.
		for range 2 {
			if resp := member.Status(t.Context()); resp.Err != nil {
				t.Fatal(resp.Err)
			}
		}
		epoch, otherEpoch := member.Epoch(), other.Epoch()
		fake.Update(tt.change)
		if resp := member.Status(t.Context()); resp.Err != nil {
			t.Errorf("%s: %v", tt.name, resp.Err)
		}
		if (member.Epoch() != epoch) != tt.wantNewEpoch || (other.Epoch() != otherEpoch) != tt.wantNewEpoch {
			t.Errorf("%s: epochs went from %d and %d to %d and %d, want new epochs: %t",
				tt.name, epoch, otherEpoch, member.Epoch(), other.Epoch(), tt.wantNewEpoch)
		}
	}

	// Concurrent responses can be reordered. An older response that arrives last
	// has a lower revision, but must not start a new epoch.
	responseBuilt, sendResponse := make(chan struct{}), make(chan struct{})
	delayed := make(chan cluster.Response[*pb.LeaseLeasesResponse])
	fake.Update(func(m *membertest.Member) {
		m.MutateResponse = func(resp any) {
			if _, ok := resp.(*pb.LeaseLeasesResponse); ok {
				close(responseBuilt)
				<-sendResponse
			}
		}
	})
	epoch := member.Epoch()
	go func() { delayed <- member.LeaseLeases(t.Context()) }()
	<-responseBuilt
	fake.Update(func(m *membertest.Member) { m.Revision++ })
	newer := member.Status(t.Context())
	close(sendResponse)

	older := <-delayed
	if older.Err != nil || older.Body.Header.Revision >= newer.Body.GetHeader().GetRevision() {
		t.Errorf("delayed response = %+v, want a lower revision than in %+v", older, newer)
	}
	if member.Epoch() != epoch {
		t.Errorf("a reordered response changed the epoch from %d to %d", epoch, member.Epoch())
	}
}

// A decreasing revision starts a new epoch on all connections. A member without
// a connection must not get one, because it would appear to be connected.
func TestEpoch_StaysZeroForDisconnectedMembers(t *testing.T) {
	c := membertest.Start(t, 3, 100)
	c.Members[2].Stop() // before it is ever reached
	tracker, _ := startTracker(t, cluster.Config{Endpoints: c.Endpoints()})
	waitForMembers(t, tracker, 3)
	members := tracker.View().Members
	waitFor(t, "the first member to respond", func() bool { return members[0].Status(t.Context()).Err == nil })
	c.Members[1].Stop()
	waitFor(t, "the second member's epoch to end", func() bool { return members[1].Epoch() == 0 })

	epochBefore := members[0].Epoch()
	c.Members[0].Update(func(m *membertest.Member) { m.Revision-- })
	waitFor(t, "a new epoch", func() bool {
		members[0].Status(t.Context())
		return members[0].Epoch() > epochBefore
	})
	if members[1].Epoch() != 0 || members[2].Epoch() != 0 {
		t.Errorf("the stopped members have epochs %d and %d, want 0", members[1].Epoch(), members[2].Epoch())
	}
}

// If a different member starts responding on an open connection, it counts as
// connected only since its first response.
func TestMember_ConnectedForResetsWhenMemberIDChanges(t *testing.T) {
	c := membertest.Start(t, 2, 7)
	tracker, _ := startTracker(t, cluster.Config{Endpoints: c.Endpoints()})
	waitFor(t, "member 1 to be connected for 200 ms", func() bool {
		m := tracker.View().Member(1)
		return m != nil && m.ConnectedFor() > 200*time.Millisecond
	})

	changedAt := time.Now()
	c.Members[0].Update(func(m *membertest.Member) { m.ID = 9 })
	waitFor(t, "member 9 to be connected", func() bool {
		m := tracker.View().Member(9)
		return m != nil && m.Epoch() != 0 && m.LastProbe().Reachable
	})
	if got := tracker.View().Member(9).ConnectedFor(); got > time.Since(changedAt) {
		t.Errorf("ConnectedFor() = %v, but the member appeared only %v ago", got, time.Since(changedAt))
	}
}
