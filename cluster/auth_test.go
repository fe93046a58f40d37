package cluster_test

import (
	"context"
	"net"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

// credentialsWithPasswordFile returns credentials for the user "parallax". The
// password file ends with a newline, as it would if an editor had written it.
func credentialsWithPasswordFile(t *testing.T, password string) *cluster.Credentials {
	path := filepath.Join(t.TempDir(), "password")
	writePrivateFile(t, path, password+"\n")
	return &cluster.Credentials{User: "parallax", PasswordFile: path}
}

func writePrivateFile(t *testing.T, path, content string) {
	t.Helper()
	require.NoError(t, os.WriteFile(path, []byte(content), 0o600))
}

// enableAuth makes all members require the user "parallax" with the password
// "secret".
func enableAuth(c *etcdtest.Cluster) {
	for _, fake := range c.Members {
		fake.Update(func(m *etcdtest.Member) { m.User, m.Password = "parallax", "secret" })
	}
}

// numLogins returns how many Authenticate requests the member has received.
func numLogins(fake *etcdtest.Member) int {
	return numCalls(fake, pb.Auth_Authenticate_FullMethodName)
}

// startLoggedInTracker starts a single member that requires authentication and
// a tracker with the correct password, and waits until the tracker has logged
// in. configure is applied to the member first.
func startLoggedInTracker(
	t *testing.T, configure func(*etcdtest.Member),
) (*etcdtest.Member, *cluster.Tracker, *testutil.LogBuffer) {
	c := etcdtest.Start(t, 1, 7)
	enableAuth(c)
	fake := c.Members[0]
	fake.Update(configure)
	cfg := cluster.Config{Endpoints: c.Endpoints(), Credentials: credentialsWithPasswordFile(t, "secret")}
	tracker, log := startTracker(t, cfg)
	waitFor(t, "the member to be in the view and in rotation", func() bool {
		return tracker.ExclusionReason(fake.Endpoint()) == routing.ReasonNone && len(tracker.View().Members) == 1
	})
	return fake, tracker, log
}

// A token is replaced on each new connection, when it expires, and when the
// users or roles change.
func TestAuth_RenewsInvalidToken(t *testing.T) {
	expireTokens := func(fake *etcdtest.Member, _ testing.TB) { fake.ExpireTokens() }
	bumpAuthRevision := func(fake *etcdtest.Member, _ testing.TB) {
		fake.Update(func(m *etcdtest.Member) { m.AuthRevision++ })
	}
	for _, tt := range []struct {
		name       string
		useJWT     bool
		invalidate func(*etcdtest.Member, testing.TB)
		wantLogins int // including the initial one
	}{
		{"restart with simple token", false, (*etcdtest.Member).Restart, 2},
		{"restart with JWT", true, (*etcdtest.Member).Restart, 2},
		{"token expired", false, expireTokens, 2},
		{"auth revision changed", false, bumpAuthRevision, 2},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				fake, tracker, _ := startLoggedInTracker(t, func(m *etcdtest.Member) { m.JWT = tt.useJWT })
				tt.invalidate(fake, t)
				waitFor(t, "a successful read", func() bool {
					return readTestKey(t.Context(), tracker.View().Members[0]).Err == nil
				})
				waitForExclusionReason(t, tracker, fake, routing.ReasonNone)
				if n := numLogins(fake); n != tt.wantLogins {
					t.Errorf("got %d logins, want %d", n, tt.wantLogins)
				}
			})
		})
	}
}

// After a restore, etcd blocks on a simple token that was issued before it.
func TestAuth_DiscardsTokenFromBeforeRestore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fake, tracker, _ := startLoggedInTracker(t, func(m *etcdtest.Member) { m.HangOnUnknownToken = true })
		fake.Stop()
		fake.Update(func(m *etcdtest.Member) { m.Revision = 1000 })
		fake.Listen(t, fake.Addr())
		waitFor(t, "a Status response from the restored member", func() bool {
			return tracker.View().Members[0].LastProbe().Status.GetHeader().GetRevision() == 1000
		})
	})
}

// A busy member can need longer for bcrypt than the probe timeout allows.
func TestAuth_LoginOutlivesProbeTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 2, 7)
		enableAuth(c)
		fake, gate := c.Members[0], make(chan struct{})
		fake.Update(func(m *etcdtest.Member) { m.LoginGate = gate })
		// The second member's login never completes. The tracker must still shut
		// down without leaking a goroutine, which TestMain checks.
		c.Members[1].Update(func(m *etcdtest.Member) { m.LoginGate = make(chan struct{}) })
		cfg := cluster.Config{Endpoints: c.Endpoints(), Credentials: credentialsWithPasswordFile(t, "secret")}
		cfg.SetTimeUnit(shortSecond)
		tracker, _ := startTracker(t, cfg)

		waitFor(t, "probes to time out", func() bool {
			return numCalls(fake, pb.Maintenance_Status_FullMethodName) > 2
		})
		reason, reachable := tracker.ExclusionReason(fake.Endpoint()), tracker.NumReachable()
		if reason != routing.ReasonUnidentified || reachable != 2 {
			t.Errorf("got exclusion reason %v and %d reachable endpoints, want %v and 2",
				reason, reachable, routing.ReasonUnidentified)
		}
		waitFor(t, "a problem to be reported", func() bool {
			return tracker.EndpointProblem(fake.Endpoint()).Cause != ""
		})
		if p := tracker.EndpointProblem(fake.Endpoint()); p.IsPermanent() {
			t.Errorf("a slow login is reported as permanent: %+v", p)
		}

		close(gate)
		waitForExclusionReason(t, tracker, fake, routing.ReasonNone)
		if n := numLogins(fake); n != 1 {
			t.Errorf("got %d logins, want 1", n)
		}
	})
}

// Until the next login has finished, the rejection of an expired token is no
// evidence about the user's permissions.
func TestAuth_ExpiredTokenIsNotReportedAsPermissionError(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fake, tracker, _ := startLoggedInTracker(t, func(*etcdtest.Member) {})
		fake.Update(func(m *etcdtest.Member) { m.LoginGate = make(chan struct{}) })
		fake.ExpireTokens()

		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		// Whether this read or a probe starts the login, the read's context ends
		// first.
		got := status.Code(readTestKey(ctx, tracker.View().Members[0]).Err)
		if got != codes.Aborted && got != codes.DeadlineExceeded {
			t.Errorf("read failed with code %v, want Aborted or DeadlineExceeded", got)
		}
	})
}

// A wrong password must put almost no load on the member, however many requests
// the shadow sends. A corrected password file takes effect without a restart.
func TestAuth_RateLimitsLoginsWithWrongPassword(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 1, 7)
		enableAuth(c)
		fake := c.Members[0]
		credentials := credentialsWithPasswordFile(t, "not-this-one")
		cfg := cluster.Config{Endpoints: c.Endpoints(), Credentials: credentials}
		startedAt := time.Now()
		tracker, log := startTracker(t, cfg)

		waitFor(t, "a second login attempt", func() bool { return numLogins(fake) >= 2 })
		numProbes := numCalls(fake, pb.Maintenance_Status_FullMethodName)
		maxLogins := int(time.Since(startedAt)/cluster.MinLoginInterval) + 1
		if n := numLogins(fake); n > maxLogins || numProbes < 10 {
			t.Errorf("got %d logins and %d probes, want at most %d and at least 10", n, numProbes, maxLogins)
		}
		waitForLogOnce(t, log, "authentication as user parallax failed: etcdserver: authentication failed")

		// A member that rejects the login is reachable and can still serve clients.
		reason, reachable := tracker.ExclusionReason(fake.Endpoint()), tracker.NumReachable()
		assert.Equal(t, routing.ReasonUnidentified, reason, "log:\n%s", log.String())
		assert.Equal(t, 1, reachable, "reachable endpoints; log:\n%s", log.String())
		assert.NotContains(t, log.String(), "the endpoint is unreachable")

		writePrivateFile(t, credentials.PasswordFile, "secret")
		waitForExclusionReason(t, tracker, fake, routing.ReasonNone)
		waitForLogOnce(t, log, "endpoint is available again")
	})
}

func TestAuth_LoginProblemClearsWhenAuthIsDisabled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 1, 7)
		cfg := cluster.Config{Endpoints: c.Endpoints(), Credentials: credentialsWithPasswordFile(t, "not-this-one")}
		tracker, _ := startTracker(t, cfg)
		waitForMembers(t, tracker, 1)

		enableAuth(c)
		waitFor(t, "the login to be rejected", func() bool {
			return tracker.MemberProblem(1).Cause == cluster.CauseCredentialsRejected
		})

		c.Members[0].Update(func(m *etcdtest.Member) { m.User = "" })
		waitFor(t, "a successful read", func() bool {
			return readTestKey(t.Context(), tracker.View().Members[0]).Err == nil
		})
		waitFor(t, "the problem to be cleared", func() bool { return tracker.MemberProblem(1).Cause == "" })
	})
}

func TestAuth_ConcurrentRequestsShareOneLogin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fake, tracker, _ := startLoggedInTracker(t, func(*etcdtest.Member) {})
		loginsBefore := numLogins(fake)
		fake.ExpireTokens()

		var wg sync.WaitGroup
		var numSucceeded atomic.Int64
		for range 20 {
			wg.Go(func() {
				// Retry, because the rate limit can delay the login by a second.
				for startedAt := time.Now(); time.Since(startedAt) < 20*time.Second; time.Sleep(shortSecond) {
					if readTestKey(t.Context(), tracker.View().Members[0]).Err == nil {
						numSucceeded.Add(1)
						return
					}
				}
			})
		}
		wg.Wait()

		if n := numSucceeded.Load(); n != 20 {
			t.Errorf("%d of 20 reads succeeded", n)
		}
		if n := numLogins(fake) - loginsBefore; n != 1 {
			t.Errorf("got %d logins, want 1", n)
		}
	})
}

func TestAuth_LogsUnusablePasswordFile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		missing, empty, public := filepath.Join(dir, "none"), filepath.Join(dir, "empty"), filepath.Join(dir, "public")
		writePrivateFile(t, empty, "\n")
		writePrivateFile(t, public, "secret\n")
		require.NoError(t, os.Chmod(public, 0o644))

		for _, tt := range []struct{ path, wantLog string }{
			{missing, "password file " + missing + ": no such file"},
			{empty, "is empty"},
			{dir, "not a regular file"},
			{public, "is accessible to other users"},
		} {
			c := etcdtest.Start(t, 1, 7)
			enableAuth(c)
			_, log := startTracker(t, cluster.Config{
				Endpoints:   c.Endpoints(),
				Credentials: &cluster.Credentials{User: "parallax", PasswordFile: tt.path},
			})
			waitForLogOnce(t, log, tt.wantLog)
			if n := numLogins(c.Members[0]); n != 0 {
				t.Errorf("%s: got %d logins without a password, want 0", tt.path, n)
			}
		}
	})
}

func TestAuth_LogsHintIfCredentialsAreMissing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 1, 7)
		enableAuth(c)
		tracker, log := startTracker(t, cluster.Config{Endpoints: c.Endpoints()})

		waitForLogOnce(t, log, "etcd requires authentication; set --user")
		if tracker.NumReachable() != 1 || log.Count("the endpoint is unreachable") != 0 {
			t.Error("a member that requires authentication is reported as unreachable")
		}
	})
}

func TestAuth_LogsMissingReadPermissionOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fake, tracker, log := startLoggedInTracker(t, func(m *etcdtest.Member) {
			m.ReadErr = status.Error(codes.PermissionDenied, "etcdserver: permission denied")
		})
		for range 3 {
			resp := readTestKey(t.Context(), tracker.View().Members[0])
			if status.Code(resp.Err) != codes.PermissionDenied || resp.ConnLost {
				t.Fatalf("read = %+v, want PermissionDenied without ConnLost", resp)
			}
		}

		if n := log.Count("etcd denied permission to read"); n != 1 || numLogins(fake) != 1 {
			t.Errorf("got %d warnings and %d logins, want one of each", n, numLogins(fake))
		}
		if reason := tracker.ExclusionReason(fake.Endpoint()); reason != routing.ReasonNone {
			t.Errorf("exclusion reason = %v, want the member to stay in rotation", reason)
		}
	})
}

func TestAuth_PointsOutStrayCharactersInRejectedPassword(t *testing.T) {
	const trailingSpace = "secret "
	for password, wantHints := range map[string]int{trailingSpace: 1, `"secret"`: 1, "secret\nnote": 1, "wrong": 0} {
		synctest.Test(t, func(t *testing.T) {
			c := etcdtest.Start(t, 1, 7)
			enableAuth(c)
			cfg := cluster.Config{Endpoints: c.Endpoints(), Credentials: credentialsWithPasswordFile(t, password)}
			_, log := startTracker(t, cfg)
			waitForLogOnce(t, log, "authentication as user parallax failed")
			assert.Equal(t, wantHints, log.Count("stray spaces"), "%q", password)
		})
	}
}

// The confidentiality guarantee also covers failed logins and lost connections.
func TestAuth_NeverLogsPasswordOrToken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 2, 7)
		enableAuth(c)
		c.Members[1].Update(func(m *etcdtest.Member) { m.Password = "token-another" })
		cfg := cluster.Config{Endpoints: c.Endpoints(), Credentials: credentialsWithPasswordFile(t, "secret")}
		tracker, log := startTracker(t, cfg)
		waitFor(t, "one successful and one failed login", func() bool {
			return tracker.ExclusionReason(c.Members[0].Endpoint()) == routing.ReasonNone &&
				log.Count("authentication as user") == 1
		})

		c.Members[0].Restart(t)
		waitFor(t, "a login after the restart", func() bool { return numLogins(c.Members[0]) >= 2 })
		c.Members[0].Stop()
		waitForLogOnce(t, log, "the endpoint is unreachable")

		if log.Count("secret") != 0 || log.Count("token-") != 0 {
			t.Errorf("a password or token was logged:\n%s", log.String())
		}
	})
}

func TestAuth_LogsInAtVoterToReadLearner(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 2, 7)
		enableAuth(c)
		voter, learner := c.Members[0], c.Members[1]
		learner.Update(func(m *etcdtest.Member) { m.IsLearner = true })
		voter.Update(func(m *etcdtest.Member) {
			m.MutateResponse = func(resp any) {
				if login, ok := resp.(*pb.AuthenticateResponse); ok {
					learner.AcceptToken(login.GetToken())
				}
			}
		})
		tracker, _ := startTracker(t, cluster.Config{
			Endpoints: c.Endpoints(), Credentials: credentialsWithPasswordFile(t, "secret"),
		})
		waitFor(t, "a successful read from the learner", func() bool {
			m := tracker.View().Member(learner.ID)
			return m != nil && m.PinnedRange(t.Context(), []byte("a"), nil, 7, 0).Err == nil
		})
	})
}

func TestIsAuthError_RecognizesUnconvertedErrors(t *testing.T) {
	for message, want := range map[string]bool{
		"auth: permission denied":                      true,
		"auth: user name is empty":                     true,
		"mvcc: required revision is a future revision": false,
	} {
		if got := cluster.IsAuthError(status.Error(codes.Unknown, message)); got != want {
			t.Errorf("IsAuthError(%q) = %t, want %t", message, got, want)
		}
	}
}

// Any user of this host can listen at a loopback address that a remote member advertises.
func TestAuth_SendsNothingToUnlistedLoopbackAddress(t *testing.T) {
	for _, host := range []string{"127.0.0.1", "localhost", "0.0.0.0", "alias.test"} {
		t.Run(host, func(t *testing.T) {
			c := etcdtest.Start(t, 2, 7)
			enableAuth(c)
			c.Members[0].Update(func(m *etcdtest.Member) {
				m.MemberListOverride = []*pb.Member{
					{ID: 1, Name: "m1", ClientURLs: c.URLs()[:1]},
					{ID: 2, Name: "m2", ClientURLs: []string{"http://" + host + ":1"}},
				}
			})
			tracker, _ := startTracker(t, cluster.Config{
				Endpoints: c.Endpoints()[:1], DiscoverMembers: true,
				Credentials: credentialsWithPasswordFile(t, "secret"),
				DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
					if address == host+":1" {
						address = c.Members[1].Addr()
					}
					return etcdtest.Dial(ctx, network, address)
				},
			})
			waitFor(t, "the address to be refused", func() bool {
				return tracker.MemberProblem(2).Cause == cluster.CauseNoAddress
			})
			if n := numCalls(c.Members[1], pb.Maintenance_Status_FullMethodName) + numLogins(c.Members[1]); n > 0 {
				t.Errorf("the address received %d requests", n)
			}
		})
	}
}
