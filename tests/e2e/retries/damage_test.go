package retries

import (
	"encoding/base64"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const numWriters = 4

// TestCompaction_DamagesOnlyOneMember compacts between a preflight and its transaction, which no proxy can prevent.
// The drain then takes the writers to a healthy member, which the next compactions must not damage.
func TestCompaction_DamagesOnlyOneMember(t *testing.T) {
	t.Parallel()
	for _, route := range []string{"directly", "through Parallax"} {
		t.Run(route, func(t *testing.T) {
			t.Parallel()
			s := startSite(t, cluster.Options{})
			var c *clientv3.Client
			if route == "directly" {
				c = harness.Connect(t, s.follower.ClientURL)
				s.compactUntilDamaged(t, c)
			} else {
				p := s.startProxy(t, parallax.Options{})
				c = harness.Connect(t, p.ClientURL)
				s.compactUntilDamaged(t, c)
				s.waitForDrain(t, p, c)
			}

			for range 3 {
				s.compactUnderWriters(t, c)
				require.Equal(t, []string{s.follower.Name}, s.damagedMembers(t, keyOf(t)))
			}
			_, err := c.Put(testContext(t), prefix+"other", "v")
			require.NoError(t, err)
		})
	}
}

// compactUntilDamaged repeats the race between the writers and a compaction until the follower has skipped a write.
func (s *site) compactUntilDamaged(t *testing.T, c *clientv3.Client) {
	t.Helper()
	harness.Eventually(t, "a compaction to damage a member", func() bool {
		s.compactUnderWriters(t, c)
		return len(s.damagedMembers(t, keyOf(t))) > 0
	})
	require.Equal(t, []string{s.follower.Name}, s.damagedMembers(t, keyOf(t)))
}

// compactUnderWriters compacts a revision that writers keep reading. Each writer adds new keys until its first error.
func (s *site) compactUnderWriters(t *testing.T, c *clientv3.Client) {
	t.Helper()
	// The other members are ahead of a damaged member, so take the revision from the writers' member.
	ctx := testContext(t)
	start, err := c.Put(ctx, readKey, "old")
	require.NoError(t, err)
	revision := start.Header.Revision

	var writers sync.WaitGroup
	var numWrites, numStopped atomic.Int64
	for i := range numWriters {
		writers.Go(func() {
			defer numStopped.Add(1)
			for n := 0; putAndRead(ctx, c, fmt.Sprint(keyOf(t), revision, "/", i, "/", n), "v", revision) == nil; n++ {
				numWrites.Add(1)
			}
		})
	}
	harness.Eventually(t, "the writers to be busy or refused", func() bool {
		return numWrites.Load() >= 5*numWriters || numStopped.Load() == numWriters
	})

	// A damaged member has this revision too, because the writers' member has returned it.
	next, err := c.Put(ctx, readKey, "new")
	require.NoError(t, err)
	_, err = s.leader.Client().Compact(ctx, next.Header.Revision)
	require.NoError(t, err)
	writers.Wait()
	require.NoError(t, ctx.Err(), "a writer hung")
}

// TestLeaderStall_LetsNoRefusedTransactionThrough stalls the leader for longer than Parallax holds a request, so
// that no quorum can confirm that the revision is compacted.
func TestLeaderStall_LetsNoRefusedTransactionThrough(t *testing.T) {
	t.Parallel()
	const stall = 1500 * time.Millisecond
	s := startSite(t, cluster.Options{})
	compacted := s.put(t, readKey, "old")
	s.compact(t)
	p := s.startProxy(t, parallax.Options{})

	ctx, clients := testContext(t), harness.NewStrictClients(t)
	for range numWriters {
		c := harness.Connect(t, p.ClientURL)
		require.ErrorIs(t, putAndRead(ctx, c, keyOf(t), "v", compacted), rpctypes.ErrCompacted)
		clients.Go(func(int) error {
			err := putAndRead(ctx, c, keyOf(t), "v", compacted)
			if errors.Is(err, rpctypes.ErrCompacted) || status.Code(err) == codes.Unavailable {
				return nil
			}
			return fmt.Errorf("want a refusal, got %v", err) //nolint:errorlint // err may be nil
		})
	}
	require.NoError(t, s.leader.Pause())
	wait.Sleep(ctx, stall)
	require.NoError(t, s.leader.Resume())
	clients.WaitForRounds(t, 5*numWriters)
	clients.Stop(t)
	s.requireNoMemberHas(t, keyOf(t))
	harness.AssertNoDivergence(t, p)

	t.Run("directly", func(t *testing.T) {
		require.ErrorIs(t, putAndRead(ctx, s.follower.Client(), keyOf(t), "v", compacted), rpctypes.ErrCompacted)
		assert.Equal(t, []string{s.follower.Name}, s.damagedMembers(t, keyOf(t)))
	})
}

// TestForbiddenRead_DamagesNoMember retries a transaction whose user may make its write, but not its read. Each try
// has a new connection, and so may reach another member.
func TestForbiddenRead_DamagesNoMember(t *testing.T) {
	t.Parallel()
	const forbiddenKey, numTries = "/forbidden", 6
	s := startSite(t, cluster.Options{})
	token, revision := s.enableAuth(t), s.put(t, forbiddenKey, "v")
	p := s.startProxy(t, parallax.Options{Endpoints: s.Endpoints(), Flags: rootFlags()})

	overGRPC := func(isInOtherBranch bool) func(*testing.T, string) {
		return func(t *testing.T, url string) {
			success := []clientv3.Op{clientv3.OpPut(keyOf(t), "v"), clientv3.OpGet(forbiddenKey)}
			var failure []clientv3.Op
			if isInOtherBranch {
				success, failure = success[:1], success[1:]
			}
			ctx := cluster.WithToken(testContext(t), token)
			_, err := harness.Connect(t, url).Txn(ctx).Then(success...).Else(failure...).Commit()
			assert.ErrorIs(t, err, rpctypes.ErrPermissionDenied)
		}
	}
	overGateway := func(tokenField string, revision int64) func(*testing.T, string) {
		return func(t *testing.T, url string) {
			body := fmt.Sprintf(`{"success":[{"request_put":{"key":%q}},{"request_range":{"key":%q,"revision":%d}}]}`,
				encodeKey(keyOf(t)), encodeKey(forbiddenKey), revision)
			resp := post(t, url+"/v3/kv/txn", body, http.Header{tokenField: {token}}) //nolint:bodyclose // post does
			assert.Equal(t, http.StatusForbidden, resp.StatusCode)
		}
	}
	variants := map[string]func(t *testing.T, url string){
		"same branch":                       overGRPC(false),
		"other branch":                      overGRPC(true),
		"Authorization":                     overGateway("Authorization", 0),
		"Grpc-Metadata-Token":               overGateway("Grpc-Metadata-Token", 0),
		"Grpc-Metadata-Token at a revision": overGateway("Grpc-Metadata-Token", revision),
	}

	for name, requestDenied := range variants {
		t.Run("through Parallax/"+name, func(t *testing.T) {
			for range numTries {
				requestDenied(t, p.ClientURL)
			}
			s.requireNoMemberHas(t, keyOf(t))
		})
	}
	harness.AssertNoDivergence(t, p)

	// These come last, because they damage the follower.
	for name, requestDenied := range variants {
		t.Run("directly/"+name, func(t *testing.T) {
			requestDenied(t, s.follower.ClientURL)
			assert.Equal(t, []string{s.follower.Name}, s.damagedMembers(t, keyOf(t)))
		})
	}
}

// encodeKey returns key as the JSON gateway expects it.
func encodeKey(key string) string { return base64.StdEncoding.EncodeToString([]byte(key)) }
