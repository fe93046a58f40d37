package e2e

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/inject"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// responseCounts holds the number of divergent and correct responses.
type responseCounts struct{ divergent, correct int }

// readStats counts the correct and divergent responses that clients receive in
// each second after the first divergent response. Its maps are keyed by the
// kind of connection, "new" or "old".
type readStats struct {
	mu               sync.Mutex
	firstDivergentAt time.Time // zero if no divergent response was received
	perSecond        map[string][]responseCounts
	lastDivergentAt  map[string]time.Time // time of the last divergent response
}

// record counts one response. Responses before the first divergent one are
// ignored.
func (s *readStats) record(connKind string, wrong bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.firstDivergentAt.IsZero() {
		if !wrong {
			return
		}
		s.firstDivergentAt = time.Now()
	}
	second := int(time.Since(s.firstDivergentAt) / time.Second)
	for len(s.perSecond[connKind]) <= second {
		s.perSecond[connKind] = append(s.perSecond[connKind], responseCounts{})
	}
	if counts := &s.perSecond[connKind][second]; wrong {
		counts.divergent++
		s.lastDivergentAt[connKind] = time.Now()
	} else {
		counts.correct++
	}
}

func (s *readStats) String() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	var out strings.Builder
	for _, connKind := range []string{"new", "old"} {
		fmt.Fprintf(&out,
			"\n%s connections, divergent/total responses per second since the first divergent one:", connKind)
		for _, counts := range s.perSecond[connKind] {
			fmt.Fprintf(&out, " %d/%d", counts.divergent, counts.divergent+counts.correct)
		}
		if at := s.lastDivergentAt[connKind]; !at.IsZero() {
			fmt.Fprintf(&out, "; the last after %v", at.Sub(s.firstDivergentAt).Round(10*time.Millisecond))
		}
	}
	return out.String()
}

// TestDrain_StopsDivergentReads checks that clients stop receiving divergent
// data once Parallax has confirmed the divergence. Clients read and write
// continuously while one member differs in a value or in its revisions.
// Parallax runs with three endpoints and default settings.
func TestDrain_StopsDivergentReads(t *testing.T) {
	for _, scenario := range append(inject.Scenarios(), inject.Issue18667Scenario()) {
		if scenario.ID == "lease" {
			continue // the keys do not differ until the lease expires
		}
		t.Run(scenario.ID, func(t *testing.T) {
			// Draining works the same way for every scenario, and the track record
			// shows that each one is detected.
			if scenario.ID != "value" && scenario.ID != "18667" {
				harness.SkipUnlessFull(t)
			}
			c := cluster.StartT(t, cluster.Options{})
			divergent := pickFollower(t, c)
			p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Race: true})
			for _, m := range c.Members {
				waitForRoutingState(t, p, m, inRotation)
			}

			writer := harness.StartWriter(t, p.ClientURL, 20)
			writer.WaitForRounds(t, 20)
			writer.Stop(t) // the injection requires an idle cluster
			require.NoError(t, scenario.Inject(t.Context(), c, divergent, true))

			listKeys := func(ctx context.Context, client *clientv3.Client) (string, error) {
				got, err := client.Get(ctx, scenario.Prefix, clientv3.WithPrefix())
				if err != nil {
					return "", err
				}
				var out strings.Builder
				for _, kv := range got.Kvs {
					fmt.Fprintf(&out, "%s=%s, version %d\n", kv.Key, kv.Value, kv.Version)
				}
				return out.String(), nil
			}
			right, err := listKeys(t.Context(), c.OtherMembers(divergent)[0].Client())
			require.NoError(t, err)
			if wrong, err := listKeys(t.Context(), divergent.Client()); err != nil || wrong == right {
				t.Fatalf("the member has not diverged: %q, %v", wrong, err)
			}

			stats := &readStats{
				perSecond:       map[string][]responseCounts{},
				lastDivergentAt: map[string]time.Time{},
			}
			readers := load.Start(t.Context())
			defer readers.Stop()
			readAndRecord := func(ctx context.Context, client *clientv3.Client, connKind string) error {
				got, err := listKeys(ctx, client)
				if err == nil {
					stats.record(connKind, got != right)
				}
				return err
			}
			for range 60 {
				client := harness.Connect(t, p.ClientURL)
				readers.Go(200*time.Millisecond, func(ctx context.Context, _ int) error {
					return readAndRecord(ctx, client, "old")
				})
			}
			for range 3 {
				readers.Go(20*time.Millisecond, func(ctx context.Context, _ int) error {
					client, err := clientv3.New(clientv3.Config{Endpoints: []string{p.ClientURL}, Logger: zap.NewNop()})
					if err != nil {
						return err
					}
					defer func() { _ = client.Close() }()
					return readAndRecord(ctx, client, "new")
				})
			}
			writer = harness.StartWriter(t, p.ClientURL, 20)
			writer.AllowDisconnects(1)

			waitForRoutingState(t, p, divergent, "divergent")
			detectedAt := time.Now()
			harness.Eventually(t, "the member to be drained", func() bool {
				return numProxiedConns(t, p, divergent) == 0
			})
			drainedAt := time.Now()
			require.NoError(t, readers.WaitForRequests(t.Context(), 300))
			readers.Stop()
			writer.Stop(t)

			// Parallax detected the revision mismatch before any client read
			// from the member.
			if stats.firstDivergentAt.IsZero() {
				t.Log("no client received divergent data")
				return
			}
			t.Logf("the member left the rotation %v after the first divergent response, and was drained %v later%s",
				detectedAt.Sub(stats.firstDivergentAt).Round(10*time.Millisecond),
				drainedAt.Sub(detectedAt).Round(10*time.Millisecond), stats)

			// Allow one second for requests that were already in flight.
			if at := stats.lastDivergentAt["new"]; at.After(detectedAt.Add(time.Second)) {
				t.Errorf("a new connection received divergent data %v after the detection", at.Sub(detectedAt))
			}
			if at := stats.lastDivergentAt["old"]; at.After(drainedAt.Add(time.Second)) {
				t.Errorf("a client received divergent data %v after the drain had finished", at.Sub(drainedAt))
			}
		})
	}
}

// TestDrain_SurvivesRestart restarts Parallax during an incident, while clients
// reconnect in a loop. Not even their first reads may reach the divergent member.
func TestDrain_SurvivesRestart(t *testing.T) {
	t.Parallel()
	const numClients, numRestarts = 12, 3
	c := startDivergentCluster(t, 1)
	divergent := c.Members[1]
	url := unusedURL(t)
	options := harness.WithClientURL(url, parallax.Options{Endpoints: c.Endpoints(), Race: true,
		Flags: []string{"--state-dir=" + t.TempDir()}})
	p := parallax.StartT(t, options)
	waitForRoutingState(t, p, divergent, "divergent")

	var divergentReads atomic.Int64
	readers := load.Start(t.Context())
	defer readers.Stop()
	for range numClients {
		readers.Go(5*time.Millisecond, func(ctx context.Context, _ int) error {
			client, err := cluster.Connect([]string{url}, nil)
			if err != nil {
				return err
			}
			defer func() { _ = client.Close() }()
			// Unlike client.Get, this call does not back off if the port is closed.
			got, err := pb.NewKVClient(client.ActiveConnection()).Range(ctx, &pb.RangeRequest{Key: []byte("/k")})
			if got.GetHeader().GetMemberId() == divergent.ID {
				divergentReads.Add(1)
			}
			return err
		})
	}
	for range numRestarts {
		require.NoError(t, p.Close())
		p = parallax.StartT(t, options)
		require.NoError(t, readers.WaitForRequests(t.Context(), 5*numClients))
	}
	readers.Stop()
	if n := divergentReads.Load(); n > 0 {
		t.Errorf("%d of %d reads reached the divergent member", n, readers.Succeeded.Load())
	}
}
