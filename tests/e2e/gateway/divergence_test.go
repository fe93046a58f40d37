package gateway

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestSkippedWrite_LosesNoGatewayWrite has eight clients send conditional updates to the member that skips a write.
func TestSkippedWrite_LosesNoGatewayWrite(t *testing.T) {
	t.Parallel()
	numRuns := 1
	if testutil.IsFull() {
		numRuns = 20
	}
	forEachProtocol(t, func(t *testing.T, proto protocol) {
		for i := range numRuns {
			t.Run(fmt.Sprint("run ", i+1), func(t *testing.T) {
				harness.RepeatIfSkipped(t, func(t *testing.T) { testSkippedWrite(t, proto) })
			})
		}
	})
}

func testSkippedWrite(t *testing.T, proto protocol) {
	s := startSite(t, proto.clusterOptions())
	p := s.startProxy(t, parallax.Options{})
	stalls := harness.MonitorStalls(t, s.Members...)

	var acknowledged sync.Map // the values, which are unique
	traffic := load.Start(t.Context())
	defer traffic.Stop()
	traffic.Timeout = harness.RequestTimeout
	for i := range 8 {
		c, key := s.newClient(t, p.ClientURL, proto), fmt.Sprint(prefix, i)
		var modRevision int64
		traffic.Go(time.Millisecond, func(ctx context.Context, n int) error {
			value, startedAt := fmt.Sprintf("write %d of client %d", n, i), time.Now()
			resp, err := c.txn(ctx, &pb.TxnRequest{
				Compare: ifModRevision(key, modRevision), Success: ops(putOp(key, value)), Failure: ops(getOp(key, 0)),
			})
			if err != nil {
				return err
			}
			if resp.Succeeded {
				acknowledged.Store(value, cluster.Since(startedAt))
				modRevision = resp.Header.Revision
			} else if kvs := resp.Responses[0].GetResponseRange().Kvs; len(kvs) > 0 {
				modRevision = kvs[0].ModRevision
			}
			return nil
		})
	}
	require.NoError(t, traffic.WaitForRequests(testContext(t), 80))
	s.skipWrite(t)
	waitForDrain(t, p)
	require.NoError(t, traffic.WaitForRequests(testContext(t), 80))
	traffic.Finish()

	written := s.valuesEverWritten(t)
	var numAcknowledged int
	var lost []cluster.Period
	for value, took := range acknowledged.Range {
		numAcknowledged++
		if !written[value.(string)] {
			lost = append(lost, took.(cluster.Period))
		}
	}
	t.Logf("%d of %d acknowledged writes were lost, and %d requests failed",
		len(lost), numAcknowledged, traffic.Failed.Load())
	harness.SkipIfStallCoveredWrites(t, stalls, p, lost...)
	assert.Empty(t, lost, "lost writes")
	assert.Positive(t, numAcknowledged, "acknowledged writes")
}

// valuesEverWritten returns the values in the leader's history of prefix.
func (s *site) valuesEverWritten(t *testing.T) map[string]bool {
	t.Helper()
	last := s.put(t, prefix+"last", "v")
	values := map[string]bool{}
	for resp := range s.leader.Client().Watch(testContext(t), prefix, clientv3.WithPrefix(), clientv3.WithRev(1)) {
		for _, event := range resp.Events {
			values[string(event.Kv.Value)] = true
			if event.Kv.ModRevision == last {
				return values
			}
		}
	}
	t.Fatal("the watch ended before the last write")
	return nil
}

// TestCorruptValue_IsNeverDelivered gives each kind of call a new proxy. The scan is off, because it would
// find the damage before any client does.
func TestCorruptValue_IsNeverDelivered(t *testing.T) {
	t.Parallel()
	forEachProtocol(t, testCorruptValue)
}

func testCorruptValue(t *testing.T, proto protocol) {
	const key, correct, corrupt = prefix + "damaged", "correct", "corrupt"
	s := startSite(t, proto.clusterOptions())
	s.put(t, key, correct)
	harness.EditDB(t, s.Cluster, s.follower, func(db string) error { return fault.ChangeValue(db, key, corrupt) })

	for _, tc := range []struct {
		name string
		// read returns the value of key as the client sees it.
		read func(t *testing.T, c *client) ([]byte, error)
	}{
		{"range", func(t *testing.T, c *client) ([]byte, error) {
			resp := new(pb.RangeResponse)
			if err := c.call(testContext(t), "kv/range", &pb.RangeRequest{Key: []byte(key)}, resp); err != nil {
				return nil, err
			}
			return resp.Kvs[0].Value, nil
		}},
		{"transaction", func(t *testing.T, c *client) ([]byte, error) {
			resp, err := c.txn(testContext(t), always(getOp(key, 0)))
			if err != nil {
				return nil, err
			}
			return resp.Responses[0].GetResponseRange().Kvs[0].Value, nil
		}},
		// With ignore_value, each member writes the value that it has.
		{"watch", func(t *testing.T, c *client) ([]byte, error) {
			w, err := c.watch(testContext(t), &pb.WatchCreateRequest{Key: []byte(key)})
			if err != nil {
				return nil, err
			}
			defer w.Close()
			if _, err := w.next(); err != nil {
				return nil, err
			}
			_, err = s.leader.Client().Put(testContext(t), key, "", clientv3.WithIgnoreValue())
			require.NoError(t, err)
			resp, err := w.next()
			if err != nil {
				return nil, err
			}
			if len(resp.Events) == 0 {
				return nil, fmt.Errorf("got %v instead of an event", resp)
			}
			return resp.Events[0].Kv.Value, nil
		}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			harness.RepeatIfSkipped(t, func(t *testing.T) {
				p := s.startProxy(t, parallax.Options{Flags: []string{"--scan-interval=0"}})
				stalls := harness.MonitorStalls(t, s.Members...)
				c := s.newClient(t, p.ClientURL, proto)
				if isDrained(p) {
					t.Skip("the member was drained before the first call")
				}

				var got []byte
				harness.Eventually(t, "a response", func() bool {
					var err error
					got, err = tc.read(t, c) // a withheld response closes the connection
					return err == nil
				})
				if string(got) != correct {
					harness.SkipIfStallCovered(t, stalls, p, harness.JustNow())
				}
				require.Equal(t, correct, string(got))
				harness.Eventually(t, "the damaged member to be drained", func() bool {
					return harness.StatusReport(t, p).Member(s.follower.HexID()).Routing == report.RoutingDrained
				})
			})
		})
	}
}

// TestTie_WithholdsGatewayWrites runs two members that disagree, so that neither can be drained.
func TestTie_WithholdsGatewayWrites(t *testing.T) {
	t.Parallel()
	forEachProtocol(t, func(t *testing.T, proto protocol) {
		s := startSite(t, proto.clusterOptions())
		p := s.startProxy(t, parallax.Options{})
		require.NoError(t, s.OtherMembers(s.leader)[1].Kill())
		s.skipWrite(t)
		s.put(t, prefix+"later", "v")
		harness.Eventually(t, "a dispute", func() bool {
			return harness.StatusReport(t, p).Monitoring.Clients.Majority.State == report.MajorityWithholding
		})

		c := s.newClient(t, p.ClientURL, proto)
		c.requireMonitoringWorks(t)
		ctx := testContext(t)
		_, err := c.txn(ctx, always(putOp(prefix+"withheld", "v")))
		require.Error(t, err)
		require.NoError(t, ctx.Err(), "the connection was not closed")
		harness.Eventually(t, "a withheld response", func() bool { return countResponses(t, p, withheldLabel) == 1 })

		// Some clients read only the status. Whether the member sends it ahead of the body is up to chance.
		var wg sync.WaitGroup
		for range 20 {
			c := s.newClient(t, p.ClientURL, proto)
			wg.Go(func() {
				if body, err := c.post(ctx, "kv/put", &pb.PutRequest{Key: []byte(prefix + "withheld")}); err == nil {
					_ = body.Close()
					t.Error("a withheld write got the status 200")
				}
			})
		}
		wg.Wait()
	})
}
