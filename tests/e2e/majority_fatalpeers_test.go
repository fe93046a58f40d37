package e2e

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const (
	ballastPrefix = "/ballast/"

	intactPrefix  = "/intact/"
	numIntactKeys = 1000

	// samplerBatchKeys is the size at which the sampler compares a batch without waiting for more keys.
	samplerBatchKeys = 128

	// hedgeDelay is the shortest time after which verification asks a second peer.
	hedgeDelay = 200 * time.Millisecond
)

// A fatalPeersEnv is a cluster in which the client's member is healthy, and both of its peers can be
// made to crash on garbledKey.
type fatalPeersEnv struct {
	*cluster.Cluster
	local, preferred *cluster.Member
	peers            []*cluster.Member
	// peerMiB is the resident size of each peer. The larger a process is, the later it closes its
	// sockets after a crash.
	peerMiB int
}

// TestMajority_TwoFatalPeersTrials measures how often one read of a record that is fatal on both
// peers costs the quorum. It only logs that number, because a hedged request reaches the second peer
// whenever the host is so slow that the first has not exited after 200 ms.
//
// The trials are subtests, so RUN='TwoFatalPeersTrials/400/^0' selects the first ten. The test is not
// parallel, because other tests would distort the result.
func TestMajority_TwoFatalPeersTrials(t *testing.T) {
	harness.SkipUnlessFull(t)
	t.Run("400MiB", func(t *testing.T) { startFatalPeersEnv(t, 400).runTrials(t, 40) })
	t.Run("3GiB", func(t *testing.T) { startFatalPeersEnv(t, 3<<10).runTrials(t, 4) })
}

func (e *fatalPeersEnv) runTrials(t *testing.T, numTrials int) {
	var numDiscarded, numCounted, numOnlyOtherPeer, numLost, numLostBeforeHedge int
	for i := range numTrials {
		passed := t.Run(fmt.Sprintf("%02d", i), func(t *testing.T) {
			crashedAfter := e.runTrial(t)
			if len(crashedAfter) == 0 {
				numDiscarded++
				return
			}
			numCounted++
			if _, ok := crashedAfter[e.preferred]; !ok {
				numOnlyOtherPeer++ // on a busy host, the round-trip times can change the preference
			}
			if len(crashedAfter) == len(e.peers) {
				numLost++
				if max(crashedAfter[e.peers[0]], crashedAfter[e.peers[1]]) < hedgeDelay {
					numLostBeforeHedge++
				}
			}
		})
		if !passed {
			return // the records may still be garbled
		}
	}

	t.Logf("%d of %d trials lost the quorum, %d of them too early for a hedged request to be the cause",
		numLost, numCounted, numLostBeforeHedge)
	t.Logf("in %d of these trials, only the peer that was not paused read the record", numOnlyOtherPeer)
	t.Logf("%d more trials were discarded, because the record was not read from any peer", numDiscarded)
	require.Positive(t, numCounted, "no trial exercised the fatal read")
}

func startFatalPeersEnv(t *testing.T, peerMiB int) *fatalPeersEnv {
	t.Helper()
	ctx := t.Context()
	c := cluster.StartT(t, cluster.Options{ElectionTimeout: time.Second, Prepare: func(m *cluster.Member) error {
		// Let garbage stand in for a large database, which would make each restart slow.
		m.Command = func(etcdPath string, flags []string) ([]string, error) {
			limit := fmt.Sprintf("GOMEMLIMIT=%dMiB", peerMiB*5/4)
			return append([]string{"/usr/bin/env", "GOGC=off", limit, etcdPath}, flags...), nil
		}
		return nil
	}})

	// The sampler starts with the lowest ID, and verification with the next higher ID. They choose
	// different peers only for the member in the middle.
	byID := slices.Clone(c.Members)
	slices.SortFunc(byID, func(a, b *cluster.Member) int { return cmp.Compare(a.ID, b.ID) })
	e := &fatalPeersEnv{Cluster: c, local: byID[1], preferred: byID[2], peers: c.OtherMembers(byID[1])}
	e.peerMiB = peerMiB

	_, err := c.Put(ctx, garbledKey, "v")
	require.NoError(t, err)
	populateKeys(t, c, intactPrefix, numIntactKeys, 100)
	populateKeys(t, c, ballastPrefix, 10, 1<<20)
	for _, m := range e.peers {
		require.NoError(t, m.Restart(ctx)) // it could otherwise serve the record from its read buffer
		_, err = m.Client().Defragment(ctx, m.ClientURL)
		require.NoError(t, err)
	}
	return e
}

// runTrial reads the garbled record once through a new instance of Parallax, and then repairs the
// records. For each peer that has crashed, it returns how long after the client's request that was.
func (e *fatalPeersEnv) runTrial(t *testing.T) map[*cluster.Member]time.Duration {
	ctx := t.Context()
	require.NoError(t, e.StartAll(ctx))
	for _, m := range e.peers {
		e.inflate(t, m)
	}
	p := startWaitingProxy(t, []string{e.local.ClientURL}, "--scan-interval=0")
	harness.WaitForMembers(t, p, len(e.Members))
	require.NoError(t, p.WaitProtected(ctx))
	client := harness.Connect(t, p.ClientURL)
	_, err := client.Get(ctx, numberedKey(ballastPrefix, 0), clientv3.WithSerializable(), clientv3.WithKeysOnly())
	require.NoError(t, err) // the client is now connected
	for _, m := range e.peers {
		_, err := fault.GarbleRecord(m.DBPath(), garbledKey)
		require.NoError(t, err)
	}

	stopReading := startReadingIntactKeys(t, p)
	sentAt := e.getDuringPause(t, client)
	stopReading()
	waitForIdleSampler(t, p)
	require.NoError(t, p.Close())

	crashedAfter := map[*cluster.Member]time.Duration{}
	for _, m := range e.peers {
		if hasExited(t, m) {
			delay := lastFatalReadAt(t, m).Sub(sentAt)
			require.Positive(t, delay, "%s did not exit because of the record", m.Name)
			t.Logf("%s (paused: %t) crashed after %v", m.Name, m == e.preferred, delay.Round(time.Millisecond))
			crashedAfter[m] = delay
		}
		// etcd reads every record when it starts, so restore the length that precedes the key.
		_, err := fault.Overwrite(m.DBPath(), "\xff"+garbledKey, string(rune(len(garbledKey)))+garbledKey)
		require.NoError(t, err)
	}
	return crashedAfter
}

// inflate makes m produce garbage until its resident size is e.peerMiB.
func (e *fatalPeersEnv) inflate(t *testing.T, m *cluster.Member) {
	t.Helper()
	harness.Eventually(t, m.Name+" to grow", func() bool {
		if harness.MemberMetrics(t, e.Cluster, m)["process_resident_memory_bytes"] >= float64(e.peerMiB<<20) {
			return true
		}
		// To sort by value, etcd loads all of the records, although it returns only one key.
		_, err := m.Client().Get(t.Context(), ballastPrefix, clientv3.WithPrefix(), clientv3.WithSerializable(),
			clientv3.WithSort(clientv3.SortByValue, clientv3.SortAscend), clientv3.WithLimit(1))
		require.NoError(t, err)
		return false
	})
}

// startReadingIntactKeys reads a different key every 5 ms. It returns at a random point in the last
// 100 ms before the sampler's first batch is full, and is compared.
func startReadingIntactKeys(t *testing.T, p *parallax.Process) (stop func()) {
	t.Helper()
	client := harness.Connect(t, p.ClientURL)
	ctx, cancel := context.WithCancel(t.Context())
	numWarmUpReads, isWarm := samplerBatchKeys-2-rand.N(20), make(chan struct{})
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error {
		ticks := time.Tick(5 * time.Millisecond)
		for i := 0; i < numIntactKeys && ctx.Err() == nil; i++ {
			if i == numWarmUpReads {
				close(isWarm)
			}
			<-ticks
			// Let the last read finish, because waitForIdleSampler cannot account for a canceled call.
			readCtx, cancel := context.WithTimeout(t.Context(), harness.RequestTimeout)
			_, err := client.Get(readCtx, numberedKey(intactPrefix, i), clientv3.WithSerializable())
			cancel()
			if err != nil {
				return err
			}
		}
		return nil
	})

	select {
	case <-isWarm:
	case <-ctx.Done():
	}
	return func() {
		cancel()
		require.NoError(t, group.Wait())
	}
}

// getDuringPause suspends the preferred peer for 60 ms, and reads garbledKey at the start of that
// time. It returns when it sent the request.
func (e *fatalPeersEnv) getDuringPause(t *testing.T, client *clientv3.Client) time.Time {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), harness.RequestTimeout)
	defer cancel()

	require.NoError(t, e.preferred.Pause())
	start := time.Now()
	var took time.Duration
	var group errgroup.Group
	group.Go(func() error {
		_, err := client.Get(ctx, garbledKey, clientv3.WithSerializable())
		took = time.Since(start)
		return err
	})
	time.Sleep(60 * time.Millisecond)
	require.NoError(t, e.preferred.Resume())
	paused := time.Since(start)
	require.NoError(t, group.Wait())
	t.Logf("the pause lasted %v, and the read took %v", paused.Round(time.Millisecond), took.Round(time.Millisecond))
	return start
}

// waitForIdleSampler waits until each sampled call has been compared or dropped. Each call must have
// read a single key.
func waitForIdleSampler(t *testing.T, p *parallax.Process) {
	t.Helper()
	harness.Eventually(t, "the sampler to finish", func() bool {
		samples := harness.Metrics(t, p)
		numFinished := parallax.Sum(samples, "parallax_shadow_comparisons_total") +
			parallax.Sum(samples, "parallax_shadow_samples_dropped_total")
		return numFinished >= parallax.Sum(samples, "parallax_shadow_client_requests_total", `decision="sampled"`)
	})
}

// hasExited waits until m has either responded or exited, and reports whether it has exited.
func hasExited(t *testing.T, m *cluster.Member) bool {
	t.Helper()
	harness.Eventually(t, m.Name+" to respond or exit", func() bool {
		if !m.Running() {
			return true
		}
		ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
		defer cancel()
		_, err := m.Status(ctx)
		return err == nil
	})
	return !m.Running()
}

// lastFatalReadAt returns when m last logged that it could not decode a record, or the zero time.
func lastFatalReadAt(t *testing.T, m *cluster.Member) time.Time {
	t.Helper()
	log, err := os.ReadFile(m.LogPath)
	require.NoError(t, err)
	var entry struct {
		Time time.Time `json:"ts"`
	}
	for line := range bytes.Lines(log) {
		if bytes.Contains(line, []byte(`"msg":"failed to unmarshal`)) {
			require.NoError(t, json.Unmarshal(line, &entry))
		}
	}
	return entry.Time
}
