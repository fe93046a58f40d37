package e2e

// These tests are not parallel, because responses are unprotected if other tests delay the members.

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/kubedata"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const (
	numStreamedPods = 6500 // 52 MB
	// These are positions in key order. They are even, because only the odd positions are updated.
	earlyPod = 4 // in the first message
	latePod  = 6000

	farPeers = 60 * time.Millisecond
)

var updatedPod = kubedata.Pod.Value(0, 2)

func TestMajorityStream_WithholdsDamagedRecords(t *testing.T) {
	changeValue := func(db, key string) error { return fault.ChangeValue(db, key, "damaged") }
	loseKey := func(db, key string) error {
		// Keep the number of keys, whose comparison would otherwise reveal the damage.
		return errors.Join(fault.DeleteKey(db, key), fault.AddPhantomKey(db, "/phantom", "v"))
	}
	pods := newPodSnapshot(t)
	for _, tc := range []struct {
		name      string
		damage    func(db, key string) error
		position  int
		roundTrip time.Duration
		hasWrites bool
	}{
		{"early value", changeValue, earlyPod, farPeers, true},
		{"early missing key", loseKey, earlyPod, 0, true},
		{"early mod_revision", fault.FlipModRevisionBit, earlyPod, 0, false},
		{"late value", changeValue, latePod, farPeers, false},
		{"late missing key", loseKey, latePod, farPeers, true},
		{"late mod_revision", fault.FlipModRevisionBit, latePod, farPeers, true},
	} {
		t.Run(fmt.Sprintf("%s,peers=%v,writes=%t", tc.name, tc.roundTrip, tc.hasWrites), func(t *testing.T) {
			harness.RepeatIfSkipped(t, func(t *testing.T) {
				c := pods.startCluster(t, tc.roundTrip)
				local, key := c.Members[0], string(pods.records[tc.position].Key)
				harness.EditDB(t, c, local, func(db string) error { return tc.damage(db, key) })
				p, client := startStreamProxy(t, c)
				if tc.hasWrites {
					pods.startUpdates(t, client)
				}

				pods.requireNoWrongRecord(t, c, p, client)
				waitForOnlyDrain(t, p, local)
			})
		})
	}
}

func TestMajorityStream_WithholdsNothingOnHealthyCluster(t *testing.T) {
	pods := newPodSnapshot(t)
	harness.RepeatIfSkipped(t, func(t *testing.T) {
		c := pods.startCluster(t, farPeers)
		p, client := startStreamProxy(t, c)
		pods.startUpdates(t, client)
		stalls := harness.MonitorStalls(t, c.Members...)
		nextRevision := func() int64 {
			revision, err := c.Put(t.Context(), "/last", "v")
			require.NoError(t, err)
			return revision
		}
		streamAndCompact := func(revision func() int64) (records, error) {
			got, err := streamPods(t, client, func() {
				_, err := c.Client().Compact(t.Context(), revision())
				require.NoError(t, err)
			})
			require.Zero(t, majorityOf(t, p).Withheld)
			require.NoError(t, pods.checkStream(got, err == nil))
			harness.AssertNoDivergence(t, p)
			if err != nil && !errors.Is(err, rpctypes.ErrCompacted) {
				// Parallax moves the clients of a member whose probes time out.
				if harness.SumMetric(t, p, "parallax_proxy_member_connections",
					fmt.Sprintf("etcd_endpoint=%q", c.Members[0].ClientURL)) == 0 {
					harness.SkipIfStalled(t, stalls, time.Second)
				}
				t.Fatal(err)
			}
			return got, err
		}

		// kube-apiserver compacts at a revision from the past, which leaves the stream readable.
		beforeStream := nextRevision()
		_, err := streamAndCompact(func() int64 { return beforeStream })
		require.NoError(t, err)

		// If the stream's own revision is compacted, etcd ends the stream with ErrCompacted, and the
		// peers can no longer confirm the messages that are still in flight.
		got, err := streamAndCompact(nextRevision)
		t.Logf("%d records and error %v after compacting the stream's revision; %d protected; unprotected: %v",
			len(got), err, majorityOf(t, p).Protected, parallax.UnprotectedByReason(harness.Metrics(t, p)))
	})
}

// A podSnapshot is a snapshot file of numStreamedPods Pods.
type podSnapshot struct {
	path    string
	records records // in key order
}

func newPodSnapshot(t *testing.T) *podSnapshot {
	t.Helper()
	data := kubedata.Set{Pods: numStreamedPods}
	byKey := func(a, b *mvccpb.KeyValue) int { return bytes.Compare(a.Key, b.Key) }
	s := &podSnapshot{path: filepath.Join(t.TempDir(), "snapshot"), records: slices.SortedFunc(data.Records(), byKey)}
	require.NoError(t, data.WriteSnapshot(t.Context(), s.path))
	return s
}

func (s *podSnapshot) startCluster(t *testing.T, roundTrip time.Duration) *cluster.Cluster {
	t.Helper()
	c := cluster.StartT(t, cluster.Options{
		Version: binary.Etcd37, ElectionTimeout: time.Second, RemoteRoundTrip: roundTrip,
	})
	require.NoError(t, c.RestoreSnapshot(t.Context(), s.path))
	return c
}

// startUpdates updates 100 Pods per second until the test ends.
func (s *podSnapshot) startUpdates(t *testing.T, client *clientv3.Client) {
	t.Helper()
	updates := load.Start(t.Context())
	t.Cleanup(updates.Stop)
	updates.GoAtRate(100, load.Forever, func(ctx context.Context, _ int) error {
		_, err := client.Put(ctx, string(s.records[rand.IntN(numStreamedPods)|1].Key), string(updatedPod))
		return err
	})
	require.NoError(t, updates.WaitForRequests(t.Context(), 10))
}

// checkStream returns an error unless got has the right records in the right order, apart from
// updates. Only a stream that is not complete may end early.
func (s *podSnapshot) checkStream(got records, isComplete bool) error {
	for i, kv := range got {
		want := s.records[i]
		isUpdated := bytes.Equal(kv.Key, want.Key) && bytes.Equal(kv.Value, updatedPod)
		if !isUpdated && !isSameRecord(kv, want) {
			const format = "%s (mod_revision %d, %d bytes)"
			return fmt.Errorf("record %d is "+format+", want "+format,
				i, kv.Key, kv.ModRevision, len(kv.Value), want.Key, want.ModRevision, len(want.Value))
		}
	}
	if isComplete && len(got) != len(s.records) {
		return fmt.Errorf("got %d records, want %d", len(got), len(s.records))
	}
	return nil
}

// requireNoWrongRecord streams the Pods from the damaged first member, until a response is withheld.
func (s *podSnapshot) requireNoWrongRecord(
	t *testing.T, c *cluster.Cluster, p *parallax.Process, client *clientv3.Client,
) {
	t.Helper()
	stalls := harness.MonitorStalls(t, c.Members...)
	harness.Eventually(t, "a response to be withheld", func() bool {
		got, err := streamPods(t, client, nil)
		if err := s.checkStream(got, err == nil); err != nil {
			harness.SkipIfStallCovered(t, stalls, p, harness.JustNow())
			t.Fatalf("the client got wrong data: %v; %+v", err, majorityOf(t, p))
		}
		wasWithheld := majorityOf(t, p).Withheld > 0
		if err == nil && !wasWithheld {
			harness.SkipUnexposed(t, p, "a healthy member has served the stream", c.Members[0])
		}
		t.Logf("%d records and error %v; unprotected: %v",
			len(got), err, parallax.UnprotectedByReason(harness.Metrics(t, p)))
		return wasWithheld
	})
}

// startStreamProxy starts an instance for the first member, and connects to it. There is no scan,
// so that nothing but a stream can reveal damage.
func startStreamProxy(t *testing.T, c *cluster.Cluster) (*parallax.Process, *clientv3.Client) {
	t.Helper()
	p := safetyCase{flags: []string{"--scan-interval=0"}}.startInstance(t, c, c.Members[0].ClientURL)
	harness.WaitForMembers(t, p, len(c.Members))
	require.NoError(t, p.WaitProtected(t.Context()))
	return p, harness.Connect(t, p.ClientURL)
}

// streamPods returns every record that arrives, even if an error follows, because a client can act
// on each message. It calls midway, unless it is nil, when a quarter of the Pods has arrived.
func streamPods(t *testing.T, client *clientv3.Client, midway func()) (got records, _ error) {
	t.Helper()
	// Like a cache fill, the call has no deadline.
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	defer time.AfterFunc(5*time.Minute, cancel).Stop()
	messages, err := client.GetStream(ctx, kubedata.Prefix, clientv3.WithPrefix())
	if err != nil {
		return nil, err
	}
	for message := range messages {
		err = errors.Join(err, message.Err())
		got = append(got, message.GetKvs()...)
		if midway != nil && len(got) >= numStreamedPods/4 {
			midway()
			midway = nil
		}
	}
	return got, err
}
