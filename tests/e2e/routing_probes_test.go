package e2e

import (
	"context"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// cheapLogins holds the etcd flags that keep logins fast on a busy machine.
var cheapLogins = []string{"--bcrypt-cost=4"}

// TestHealthCheck_ReportsMemberStateWithoutCredentials verifies the behavior of
// etcd that Parallax's liveness check relies on.
func TestHealthCheck_ReportsMemberStateWithoutCredentials(t *testing.T) {
	t.Parallel()
	for _, version := range append(binary.EtcdVersions(), binary.Etcd34) {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			c := cluster.StartT(t, cluster.Options{
				Version: version, Size: 2, ExtraFlags: append([]string{noReconfigCheck}, cheapLogins...),
			})
			var learner *cluster.Member
			harness.Eventually(t, "a learner to be added", func() bool {
				var err error
				learner, err = c.Add(t.Context(), true)
				return err == nil
			})
			enableAuth(t, c)

			waitForHealthError(t, c.Members[0], nil)
			waitForHealthError(t, learner, rpctypes.ErrGRPCNotSupportedForLearner)
			require.NoError(t, c.Members[1].Kill())
			waitForHealthError(t, c.Members[0], rpctypes.ErrGRPCNoLeader)
		})
	}
}

// waitForHealthError waits until a health check that requires a leader fails
// with want, or returns SERVING if want is nil.
func waitForHealthError(t *testing.T, m *cluster.Member, want error) {
	t.Helper()
	client := grpc_health_v1.NewHealthClient(m.Client().ActiveConnection())
	ctx := metadata.AppendToOutgoingContext(t.Context(), "hasleader", "true")
	harness.Eventually(t, fmt.Sprintf("the health check of %s to return %v", m.Name, want), func() bool {
		resp, err := client.Check(ctx, &grpc_health_v1.HealthCheckRequest{})
		if want == nil || err == nil {
			return want == nil && resp.GetStatus() == grpc_health_v1.HealthCheckResponse_SERVING
		}
		return rpctypes.ErrorDesc(err) == rpctypes.ErrorDesc(want)
	})
}

func TestDrain_MovesClientsOffDefragmentingMember(t *testing.T) {
	t.Parallel()
	for _, version := range binary.EtcdVersions() {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			// Only the second member stops its gRPC service while it defragments.
			c := cluster.StartT(t, cluster.Options{Version: version, Prepare: func(m *cluster.Member) error {
				switch {
				case !strings.HasSuffix(m.Name, "2"):
				case binary.IsBefore(version, "3.6.0"):
					m.Flags = []string{"--experimental-stop-grpc-service-on-defrag"}
				default:
					m.Flags = []string{"--feature-gates=StopGRPCServiceOnDefrag=true"}
				}
				return nil
			}})
			populateKeys(t, c, "/large/", 32, 64<<10)
			p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Flags: []string{"--shadow=false"}})

			for i, state := range []string{"stalled", "not serving"} {
				m := c.Members[i]
				waitForRoutingState(t, p, m, inRotation)
				client := connectThroughProxyTo(t, p, m)

				finish, startedAt := harness.StartBlockedDefrag(t, m), time.Now()
				waitForRoutingState(t, p, m, "unhealthy")
				if !newConnsAvoidMember(t, p, m) {
					t.Errorf("new connections go to the member that is %s", state)
				}
				harness.Eventually(t, "the client to be served by another member", func() bool {
					id, err := servingMemberID(t.Context(), client)
					return err == nil && id != m.ID
				})
				t.Logf("%s: the client had moved after %v", state, time.Since(startedAt))
				finish()
			}
			for _, m := range c.Members {
				waitForRoutingState(t, p, m, inRotation)
			}
		})
	}
}

// If all members are slow, moving clients between them would only add load.
func TestDrain_KeepsClientsIfAllMembersAreSlow(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{})
	populateKeys(t, c, "/large/", 32, 64<<10)
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Flags: []string{"--shadow=false"}})
	for _, m := range c.Members {
		connectThroughProxyTo(t, p, m)
	}

	var finishers []func()
	for _, m := range c.Members {
		finishers = append(finishers, harness.StartBlockedDefrag(t, m))
	}
	for _, m := range c.Members {
		waitForRoutingState(t, p, m, "unhealthy")
	}
	drainedBefore := harness.SumMetric(t, p, "parallax_proxy_connections_drained_total")

	harness.Eventually(t, "every member to fail more probes than a drain requires", func() bool {
		return !slices.ContainsFunc(c.Endpoints(), func(url string) bool {
			since := harness.SumMetric(t, p, outOfRotationMetric, fmt.Sprintf("etcd_endpoint=%q", url))
			return since == 0 || time.Since(time.Unix(int64(since), 0)) < 4*time.Second
		})
	})
	if n := harness.SumMetric(t, p, "parallax_proxy_connections_drained_total") - drainedBefore; n > 0 {
		t.Errorf("%v connections were drained, want 0", n)
	}
	for _, finish := range finishers {
		finish()
	}
}

// connectThroughProxyTo returns a client that Parallax relays to m.
func connectThroughProxyTo(t *testing.T, p *parallax.Process, m *cluster.Member) (client *clientv3.Client) {
	t.Helper()
	harness.Eventually(t, "a connection to "+m.Name, func() bool {
		client = harness.Connect(t, p.ClientURL)
		id, err := servingMemberID(t.Context(), client)
		return err == nil && id == m.ID
	})
	return client
}

// TestRestore_ServesClientsDespiteStaleCredentials restores a cluster that has
// authentication enabled, which makes Parallax's token and possibly its
// password invalid.
func TestRestore_ServesClientsDespiteStaleCredentials(t *testing.T) {
	t.Parallel()
	for name, password := range map[string]string{"token": cluster.RootPassword, "password": "changed-later"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := cluster.StartT(t, cluster.Options{ExtraFlags: cheapLogins})
			for i := range 100 {
				_, err := c.Put(t.Context(), "/counter", fmt.Sprint(i))
				require.NoError(t, err)
			}
			enableAuth(t, c)
			snapshot := filepath.Join(t.TempDir(), "snapshot.db")
			require.NoError(t, c.Members[0].SaveSnapshot(t.Context(), snapshot))
			_, err := c.Client().UserChangePassword(t.Context(), cluster.RootUser, password)
			require.NoError(t, err)

			passwordFile := filepath.Join(t.TempDir(), "password")
			require.NoError(t, os.WriteFile(passwordFile, []byte(password), 0o600))
			p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(),
				Flags: []string{"--user=root", "--password-file=" + passwordFile}})
			harness.WaitForMembers(t, p, 3)
			oldID := harness.StatusReport(t, p).Cluster.ID

			require.NoError(t, c.RestoreSnapshot(t.Context(), snapshot, cluster.RunbookRestoreFlags(200)...))
			harness.Eventually(t, "the status report to reflect the restore", func() bool {
				r := harness.StatusReport(t, p)
				if password == cluster.RootPassword {
					return r.Cluster.ID != oldID
				}
				return hasProbesRefusedWarning(r)
			})
			_, err = connectAsRoot(t, p.ClientURL).Put(t.Context(), "/restored", "yes")
			require.NoError(t, err)
			for _, m := range c.Members {
				metrics := harness.MemberMetrics(t, c, m)
				if n := parallax.Sum(metrics, "grpc_server_handled_total", `grpc_code="Unauthenticated"`); n > 0 {
					t.Errorf("%s received %v requests with a token from before the restore", m.Name, n)
				}
			}
		})
	}
}

func TestDrain_MovesClientsOffHungMemberWithoutCredentials(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{ExtraFlags: cheapLogins})
	hung := pickFollower(t, c)
	enableAuth(t, c)
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Flags: []string{"--shadow=false"}})
	harness.Eventually(t, "the refused probes to be reported", func() bool {
		return hasProbesRefusedWarning(harness.StatusReport(t, p))
	})
	harness.Eventually(t, "a connection to the member", func() bool {
		connectAsRoot(t, p.ClientURL)
		return numProxiedConns(t, p, hung) > 0
	})

	require.NoError(t, hung.Pause())
	harness.Eventually(t, "the hung member to be drained", func() bool { return numProxiedConns(t, p, hung) == 0 })
}

func hasProbesRefusedWarning(r *report.Report) bool {
	return slices.ContainsFunc(r.Warnings, func(n report.Notice) bool { return n.Code == report.CodeProbesRefused })
}

func enableAuth(t *testing.T, c *cluster.Cluster) {
	t.Helper()
	require.NoError(t, c.EnableAuth(t.Context()))
}

// connectAsRoot returns a client that has logged in at url.
func connectAsRoot(t *testing.T, url string) (client *clientv3.Client) {
	t.Helper()
	harness.Eventually(t, "a login at "+url, func() bool {
		var err error
		client, err = clientv3.New(clientv3.Config{Endpoints: []string{url}, Username: cluster.RootUser,
			Password: cluster.RootPassword, DialTimeout: 5 * time.Second, Logger: zap.NewNop()})
		return err == nil
	})
	t.Cleanup(func() { _ = client.Close() })
	return client
}

// TestServe_HoldsConnectionsUntilFirstProbes restarts Parallax next to a wiped
// member while clients are trying to connect. The member must serve none.
func TestServe_HoldsConnectionsUntilFirstProbes(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{})
	wiped, stateDir := c.Members[0], filepath.Join(t.TempDir(), "data")
	// The delay widens the time in which no endpoint has been identified.
	opts := parallax.Options{Endpoints: c.Endpoints(), Flags: []string{"--state-dir=" + stateDir}}
	for i, url := range opts.Endpoints {
		opts.Endpoints[i] = startDelayProxy(t, url, 50*time.Millisecond)
	}
	first := parallax.StartT(t, opts)
	harness.Eventually(t, "the cluster to be pinned", func() bool {
		_, err := os.Stat(filepath.Join(stateDir, "cluster.json"))
		return err == nil
	})
	require.NoError(t, first.Close())
	before, err := wiped.Status(t.Context())
	require.NoError(t, err)
	wipeAndBootstrap(t, wiped)

	address := strings.TrimPrefix(first.ClientURL, "http://")
	var writers sync.WaitGroup
	defer writers.Wait()
	for range 6 {
		writers.Go(func() {
			closedAt := waitForListener(t.Context(), address)
			client, err := cluster.Connect([]string{first.ClientURL}, nil)
			if err != nil {
				t.Error(err)
				return
			}
			defer func() { _ = client.Close() }()
			ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
			defer cancel()
			// On a busy machine, the probes can take longer than the hold of 1 s.
			resp, err := client.Put(ctx, "/held", "value")
			if err == nil && resp.Header.ClusterId != before.Header.ClusterId && time.Since(closedAt) < time.Second {
				t.Error("the wiped member acknowledged a write")
			}
		})
	}
	opts.IP, _, _ = net.SplitHostPort(address)
	parallax.StartT(t, opts)
}

// waitForListener returns as soon as address accepts connections, or after a
// minute. The result is the last time at which it was known to refuse them.
func waitForListener(ctx context.Context, address string) (closedAt time.Time) {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	for ; ctx.Err() == nil; time.Sleep(5 * time.Millisecond) {
		dialedAt := time.Now()
		if conn, err := new(net.Dialer).DialContext(ctx, "tcp", address); err == nil {
			_ = conn.Close()
			break
		}
		closedAt = dialedAt
	}
	return closedAt
}
