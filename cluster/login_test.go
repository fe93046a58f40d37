package cluster_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

func TestLoginFailure_BlamesCredentialsOnlyIfNoMemberAcceptsThem(t *testing.T) {
	user := &cluster.Credentials{User: "parallax", Password: "secret"}
	accepts := func(m *etcdtest.Member) { m.User, m.Password = "parallax", "secret" }
	rejects := func(m *etcdtest.Member) { m.User, m.Password = "parallax", "another" }
	timesOut := func(m *etcdtest.Member) {
		m.MethodErrors = map[string]error{pb.Auth_Authenticate_FullMethodName: rpctypes.ErrGRPCTimeout}
	}
	for name, tt := range map[string]struct {
		credentials   *cluster.Credentials
		first, second func(*etcdtest.Member)
		want          string
	}{
		"authentication is disabled":   {user, noFault, noFault, ""},
		"one member accepts":           {user, rejects, accepts, ""},
		"both logins time out":         {user, timesOut, timesOut, ""},
		"the only answer is rejection": {user, rejects, timesOut, "authentication as user parallax failed"},
		"one member needs no user":     {nil, rejects, noFault, ""},
		"the only answer needs a user": {nil, rejects, hangStatus, "set --user"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := etcdtest.Start(t, 2, 7)
				c.Members[0].Update(tt.first)
				c.Members[1].Update(tt.second)
				tracker := newTracker(cluster.Config{Endpoints: c.Endpoints(), Credentials: tt.credentials})
				runRounds(t, tracker, 1)
				tracker.LogIn(t.Context())
				if tt.want == "" {
					require.NoError(t, tracker.LoginFailure())
				} else {
					require.ErrorContains(t, tracker.LoginFailure(), tt.want)
				}
			})
		})
	}
}

// The learner cannot log users in, so it looks for a voter, which must meet the same conditions.
func TestLogIn_SendsPasswordOnlyToOwnVotersWithLeader(t *testing.T) {
	for name, tt := range map[string]struct {
		fault      func(*etcdtest.Member)
		wantLogins int
	}{
		"healthy":         {noFault, 2},
		"no leader":       {loseLeader, 0},
		"Status hangs":    {hangStatus, 0},
		"foreign cluster": {changeCluster, 0},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := etcdtest.Start(t, 2, 7)
				c.Members[0].Update(becomeLearner)
				tracker := newTracker(cluster.Config{Endpoints: c.Endpoints(), Credentials: &cluster.Credentials{}})
				runRounds(t, tracker, 1)
				c.Members[1].Update(tt.fault)
				runRounds(t, tracker, 2)

				tracker.LogIn(t.Context())
				assert.Equal(t, tt.wantLogins, numLogins(c.Members[1]))
			})
		})
	}
}

func TestLogIn_BacksOffOnlyAfterRejections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 1, 7)
		fake := c.Members[0]
		tracker := newTracker(cluster.Config{Endpoints: c.Endpoints(), Credentials: &cluster.Credentials{}})
		runRounds(t, tracker, 1)

		// waitsForLogins returns the seconds that pass before each of the next n logins, which end with err.
		waitsForLogins := func(n int, err error) []int {
			fake.Update(func(m *etcdtest.Member) {
				m.MethodErrors = map[string]error{pb.Auth_Authenticate_FullMethodName: err}
			})
			waits := make([]int, n)
			for i := range waits {
				for before := numLogins(fake); waits[i] < 100; waits[i]++ {
					if tracker.LogIn(t.Context()); numLogins(fake) > before {
						break
					}
					time.Sleep(time.Second)
				}
			}
			return waits
		}
		assert.Equal(t, []int{0, 2, 4, 8, 16, 30, 30}, waitsForLogins(7, rpctypes.ErrGRPCAuthFailed))
		assert.Equal(t, []int{30, 1, 1}, waitsForLogins(3, rpctypes.ErrGRPCTimeout))
		assert.Equal(t, []int{1, 2, 4}, waitsForLogins(3, rpctypes.ErrGRPCAuthFailed))

		// A restored member may have different passwords.
		fake.Restart(t)
		synctest.Wait()
		tracker.RunProbeRound(t)
		assert.Equal(t, []int{0, 2}, waitsForLogins(2, rpctypes.ErrGRPCAuthFailed))
		assert.Equal(t, []int{4, 1}, waitsForLogins(2, rpctypes.ErrGRPCAuthNotEnabled))
	})
}

func TestAuth_RetriesWithNewTokenAndWarnsOnlyAboutRealKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 1, 7)
		enableAuth(c)
		var log testutil.LogBuffer
		credentials := &cluster.Credentials{User: "parallax", Password: "secret"}
		tracker := newTracker(cluster.Config{Endpoints: c.Endpoints(), Credentials: credentials, Logger: log.Logger()})
		runRounds(t, tracker, 2)
		fake, member := c.Members[0], tracker.View().Member(1)

		fake.ExpireTokens()
		require.NoError(t, readTestKey(t.Context(), member).Err)

		time.Sleep(time.Minute)
		fake.Update(func(m *etcdtest.Member) {
			m.ReadErr = rpctypes.ErrGRPCPermissionDenied
			m.StatusErr = status.Error(codes.Unknown, "auth: permission denied")
		})
		tracker.LogIn(t.Context())
		member.Status(t.Context())
		member.LinearizableRevision(t.Context())
		assert.Zero(t, log.Count("denied permission"))
		member.PinnedBatch(t.Context(), testBatch)
		assert.Equal(t, 1, log.Count("denied permission"))
		assert.Equal(t, 2, numLogins(fake), "a valid token must be kept")
	})
}

func TestLogIn_LearnerDoesNotUsePlaintextVoter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, _, certs := startTLSCluster(t, 1)
		c.Members[0].Update(becomeLearner)
		voter := etcdtest.Start(t, 2, 7).Members[1]
		tracker := newTracker(cluster.Config{
			Endpoints: append(c.Endpoints(), voter.Endpoint()), TLSConfigFor: certs.configFor,
			Credentials: &cluster.Credentials{},
		})
		runRounds(t, tracker, 1)
		tracker.LogIn(t.Context())
		assert.Equal(t, 1, numLogins(c.Members[0]))
		assert.Zero(t, numLogins(voter))
		assert.NoError(t, tracker.LoginFailure())
	})
}
