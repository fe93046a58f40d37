package retries

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// TestStall_KeepsGatewayWatch blocks a member's database for long enough that requests leave the member. Some
// clients of the gateway never watch again once their connection has closed.
func TestStall_KeepsGatewayWatch(t *testing.T) {
	t.Parallel()
	harness.RepeatIfSkipped(t, testStallKeepsGatewayWatch)
}

func testStallKeepsGatewayWatch(t *testing.T) {
	// After stalledGrace, Parallax moves watches too.
	const stall, stalledGrace = 4 * time.Second, 10 * time.Second
	s := startSite(t, cluster.Options{})
	for i := range 4 {
		s.put(t, fmt.Sprint("/large/", i), strings.Repeat("v", 512<<10)) // for the defragmentation to copy
	}
	// A stall moves clients only among the listed endpoints. Stall the member that the proxy chooses for the watch.
	p := s.startProxy(t, parallax.Options{Endpoints: s.Endpoints()})
	proxiedWatch, m := s.startGatewayWatch(t, p.ClientURL, keyOf(t))
	directWatch, _ := s.startGatewayWatch(t, m.ClientURL, keyOf(t))
	var c *clientv3.Client
	harness.Eventually(t, "a client to reach "+m.Name, func() bool {
		c = harness.Connect(t, p.ClientURL)
		resp, err := c.Get(testContext(t), readKey)
		return err == nil && resp.Header.MemberId == m.ID
	})

	stalls, startedAt := harness.MonitorStalls(t, s.OtherMembers(m)...), time.Now()
	finish := harness.StartBlockedDefrag(t, m)
	waitToLeave(t, c, m)
	wait.Sleep(t.Context(), stall-time.Since(startedAt))
	finish()
	if time.Since(startedAt) >= stalledGrace {
		harness.SkipIfStalled(t, stalls, time.Second) // enough to fail a probe
	}

	s.put(t, keyOf(t), "v")
	for route, watch := range map[string]*json.Decoder{"directly": directWatch, "through Parallax": proxiedWatch} {
		var message watchMessage
		require.NoError(t, watch.Decode(&message), route)
		assert.Len(t, message.Result.Events, 1, route)
	}
}

// A watchMessage is a response of the gateway to a watch.
type watchMessage struct {
	Result struct {
		Header struct {
			MemberID uint64 `json:"member_id,string"`
		}
		Created bool
		Events  []json.RawMessage
	}
}

// startGatewayWatch returns the messages that follow the confirmation of a watch, and the member that serves it.
func (s *site) startGatewayWatch(t *testing.T, url, key string) (*json.Decoder, *cluster.Member) {
	t.Helper()
	body := fmt.Sprintf(`{"create_request":{"key":%q}}`, encodeKey(key))
	messages := json.NewDecoder(post(t, url+"/v3/watch", body, http.Header{}).Body) //nolint:bodyclose // post does
	var first watchMessage
	require.NoError(t, messages.Decode(&first))
	require.True(t, first.Result.Created)
	i := slices.IndexFunc(s.Members, func(m *cluster.Member) bool { return m.ID == first.Result.Header.MemberID })
	return messages, s.Members[i]
}

// A slowConn imitates a network on which a large request arrives in parts.
type slowConn struct{ net.Conn }

func (c slowConn) Write(b []byte) (int, error) {
	time.Sleep(2 * time.Millisecond)
	return c.Conn.Write(b)
}

// TestLargeRefusal_FailsNoOtherCall sends transactions whose frames span TLS records, while the same connection
// carries valid writes.
func TestLargeRefusal_FailsNoOtherCall(t *testing.T) {
	t.Parallel()
	const size, numTries = 100 << 10, 10
	s := startSite(t, cluster.Options{TLS: true})
	compacted := s.put(t, readKey, "old")
	s.compact(t)
	p := s.startProxy(t, parallax.Options{})

	sendLarge := func(t *testing.T, url string) {
		var numDials atomic.Int64
		c, err := clientv3.New(clientv3.Config{
			Endpoints: []string{url}, TLS: s.ClientTLS(), Logger: zap.NewNop(),
			DialOptions: []grpc.DialOption{
				grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
					numDials.Add(1)
					conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
					return slowConn{conn}, err
				}),
				grpc.WithWriteBufferSize(4 << 10), // limits a TLS record to less than the last frame
			},
		})
		require.NoError(t, err)
		defer func() { _ = c.Close() }()

		ctx, bystander := testContext(t), harness.NewStrictClients(t)
		bystander.Go(func(n int) error {
			_, err := c.Put(ctx, prefix+"bystander", fmt.Sprint(n))
			return err
		})
		bystander.WaitForRounds(t, 1)
		require.ErrorIs(t, putAndRead(ctx, c, keyOf(t), strings.Repeat("v", size), compacted), rpctypes.ErrCompacted)
		bystander.WaitForRounds(t, 1)
		bystander.Stop(t)
		assert.EqualValues(t, 1, numDials.Load(), "connections")
	}
	t.Run("through Parallax", func(t *testing.T) {
		for range numTries {
			sendLarge(t, p.ClientURL)
		}
		s.requireNoMemberHas(t, keyOf(t))
		harness.AssertNoDivergence(t, p)
	})
	t.Run("directly", func(t *testing.T) {
		sendLarge(t, s.follower.ClientURL)
		assert.Equal(t, []string{s.follower.Name}, s.damagedMembers(t, keyOf(t)))
	})
}

// validClients send transactions that resemble those that Parallax refuses. Each of these functions returns a
// function that adds one stroke to the tally in key.
var validClients = map[string]func(t *testing.T, c *clientv3.Client, key string) (increment func() error){
	"STM": func(t *testing.T, c *clientv3.Client, key string) func() error {
		ctx := testContext(t)
		return func() error {
			_, err := concurrency.NewSTM(c, func(stm concurrency.STM) error {
				stm.Get(readKey) // makes the next read name a revision
				stm.Put(key, stm.Get(key)+"|")
				return nil
			}, concurrency.WithAbortContext(ctx))
			return err
		}
	},
	"lock": func(t *testing.T, c *clientv3.Client, key string) func() error {
		ctx := testContext(t)
		session, err := concurrency.NewSession(c)
		require.NoError(t, err)
		t.Cleanup(func() { _ = session.Close() })
		lock := concurrency.NewMutex(session, key+"lock")
		return func() error {
			if err := lock.Lock(ctx); err != nil {
				return err
			}
			tally, _, err := readTally(ctx, c, key)
			if err == nil {
				_, err = c.Put(ctx, key, tally+"|")
			}
			return errors.Join(err, lock.Unlock(ctx))
		}
	},
	"write with a read at a revision": func(t *testing.T, c *clientv3.Client, key string) func() error {
		ctx := testContext(t)
		return func() error {
			for ctx.Err() == nil {
				tally, revision, err := readTally(ctx, c, key)
				if err != nil {
					return err
				}
				resp, err := c.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(key), "<", revision+1)).
					Then(clientv3.OpPut(key, tally+"|"), clientv3.OpGet(readKey, clientv3.WithRev(revision))).Commit()
				if err != nil || resp.Succeeded {
					return err
				}
			}
			return ctx.Err()
		}
	},
}

// readTally returns the value of key, and the revision at which it was read.
func readTally(ctx context.Context, c *clientv3.Client, key string) (tally string, revision int64, err error) {
	resp, err := c.Get(ctx, key)
	if err != nil {
		return "", 0, err
	}
	if len(resp.Kvs) > 0 {
		tally = string(resp.Kvs[0].Value)
	}
	return tally, resp.Header.Revision, nil
}

// TestValidTransactions_KeepWorking runs competing clients that have a token, first on a healthy cluster, and then
// while a member is drained for damage that did not come through Parallax.
func TestValidTransactions_KeepWorking(t *testing.T) {
	t.Parallel()
	s := startSite(t, cluster.Options{})
	s.enableAuth(t)
	p := s.startProxy(t, parallax.Options{Endpoints: s.Endpoints(), Flags: rootFlags()})
	runClients := func(situation string) {
		for route, url := range map[string]string{"directly": s.leader.ClientURL, "through Parallax": p.ClientURL} {
			for name, newClient := range validClients {
				t.Run(situation+"/"+route+"/"+name, func(t *testing.T) {
					const numClients, numIncrements = 2, 5
					var clients sync.WaitGroup
					defer clients.Wait()
					for range numClients {
						increment := newClient(t, logIn(t, url), keyOf(t))
						clients.Go(func() {
							for range numIncrements {
								assert.NoError(t, increment())
							}
						})
					}
					clients.Wait()
					tally, _, err := readTally(testContext(t), s.leader.Client(), keyOf(t))
					require.NoError(t, err)
					assert.Len(t, tally, numClients*numIncrements)
				})
			}
		}
	}

	runClients("healthy")
	harness.AssertNoDivergence(t, p)
	require.NoError(t, fault.ReproduceIssue18667(t.Context(), s.follower.Client(), "/read", "/skipped", "v"))
	s.waitForDrain(t, p, logIn(t, p.ClientURL))
	runClients("incident")
}

// logIn returns a client of user, which is closed when the test ends.
func logIn(t *testing.T, url string) *clientv3.Client {
	t.Helper()
	c, err := clientv3.New(clientv3.Config{
		Endpoints: []string{url}, Username: user, Password: password,
		DialTimeout: harness.RequestTimeout, Logger: zap.NewNop(),
	})
	require.NoError(t, err)
	t.Cleanup(func() { _ = c.Close() })
	return c
}
