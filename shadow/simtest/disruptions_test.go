package simtest

import (
	"context"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// A disruption is an event that can happen to a healthy cluster without making
// its members diverge.
type disruption struct {
	name string
	// begin starts the disruption. It may affect m or the whole cluster, and d
	// is a guide to its duration.
	begin func(h *harness, m *Member, d time.Duration)
}

// These are the disruptions that some tests exclude.
const (
	disruptionRestartBehind     = "restart with a lower commit index"
	disruptionReplace           = "replace a member"
	disruptionRemovePartitioned = "remove a partitioned member"
	disruptionTemporaryLearner  = "add a temporary learner"
	disruptionRestore           = "restore"
	disruptionStaleReads        = "stale reads"
)

// The order of disruptions determines which ones a given seed selects.
var disruptions = []disruption{
	{"kill", func(h *harness, m *Member, d time.Duration) {
		m.Kill()
		h.afterDelay(d, m.Start)
	}},
	{"restart", func(_ *harness, m *Member, _ time.Duration) { killAndStart(m) }},
	{disruptionRestartBehind, (*harness).restartWithLowerCommitIndex},
	{"kill all", func(h *harness, _ *Member, d time.Duration) {
		for _, m := range h.cluster.Members() {
			m.Kill()
			h.afterDelay(d/8, m.Start)
		}
	}},
	// The restart does not wait for one member to recover before the next.
	{"rolling restart", func(h *harness, _ *Member, d time.Duration) {
		for i, m := range h.cluster.Members() {
			h.afterDelay(time.Duration(i)*d/8, func() { killAndStart(m) })
		}
	}},
	{"pause", func(h *harness, m *Member, d time.Duration) {
		m.SetPaused(true)
		h.afterDelay(d, func() { m.SetPaused(false) })
	}},
	{"pause repeatedly", func(h *harness, m *Member, d time.Duration) {
		for i := range 20 {
			h.afterDelay(time.Duration(i)*d/20, func() { m.SetPaused(i%2 == 0) })
		}
	}},
	{"partition", func(h *harness, m *Member, d time.Duration) {
		m.SetPartitioned(true)
		h.afterDelay(d, func() { m.SetPartitioned(false) })
	}},
	{"blackhole", func(h *harness, m *Member, d time.Duration) {
		m.SetBlackholed(true)
		h.afterDelay(d, func() { m.SetBlackholed(false) })
	}},
	{"drop connections", func(_ *harness, m *Member, _ time.Duration) { m.DropConnections() }},
	{"latency", func(h *harness, m *Member, d time.Duration) {
		m.SetLatency(d / 20)
		h.afterDelay(d, func() { m.SetLatency(0) })
	}},
	{"replication lag", func(h *harness, m *Member, d time.Duration) {
		m.SetReplicationLag(randomDuration(h.rng, d+1))
		h.afterDelay(d, func() { m.SetReplicationLag(0) })
	}},
	{disruptionStaleReads, (*harness).serveStaleReadsBriefly},
	// The member reports an outdated member list while it applies a backlog.
	{"lag across a membership change", func(h *harness, m *Member, _ time.Duration) {
		m.SetReplicationLag(time.Minute)
		learner := h.cluster.AddUnstartedLearner()
		h.afterDelay(time.Minute, func() {
			m.SetReplicationLag(0)
			h.removeAndDestroy(learner)
		})
	}},
	{"fail reads", func(h *harness, m *Member, d time.Duration) {
		m.FailReads(pickRandom(h.rng,
			rpctypes.ErrGRPCPermissionDenied, rpctypes.ErrGRPCRequestTooManyRequests,
			rpctypes.ErrGRPCUnhealthy, rpctypes.ErrGRPCCorrupt))
		h.afterDelay(d, func() { m.FailReads(nil) })
	}},
	{"lease churn", (*harness).churnLeases},
	// Learners are added and removed without ever starting.
	{"membership churn", func(h *harness, _ *Member, d time.Duration) {
		h.wg.Go(func() {
			for range 50 {
				learner := h.cluster.AddUnstartedLearner()
				time.Sleep(d / 100)
				h.removeAndDestroy(learner)
				time.Sleep(d / 100)
			}
		})
	}},
	{"operator pauses the detector", func(h *harness, _ *Member, d time.Duration) {
		h.detector.SetPaused(true)
		h.afterDelay(d/4, func() { h.detector.SetPaused(false) })
	}},
	{"compact all history repeatedly", func(h *harness, _ *Member, d time.Duration) {
		c := h.newClient(h.randomClientID())
		h.wg.Go(func() {
			for range 20 {
				time.Sleep(d / 100)
				c.compact(0)
			}
		})
	}},
	{disruptionReplace, func(h *harness, m *Member, d time.Duration) {
		if len(h.cluster.Members()) > 1 {
			h.replaceMember(m, d, h.rng.IntN(2) == 0)
		}
	}},
	// The member never learns of its removal, and keeps serving its old state.
	{disruptionRemovePartitioned, func(h *harness, m *Member, d time.Duration) {
		m.SetPartitioned(true)
		reuseURLs := h.rng.IntN(2) == 0
		h.wg.Go(func() {
			time.Sleep(3 * time.Second) // Let the others elect a leader.
			if !h.replaceMember(m, 10*d, reuseURLs) {
				m.SetPartitioned(false)
			}
		})
	}},
	{disruptionTemporaryLearner, func(h *harness, _ *Member, d time.Duration) {
		if learner := h.cluster.AddLearner(nil); learner != nil {
			h.afterDelay(d, func() { h.removeAndDestroy(learner) })
		}
	}},
	{"change a peer URL", func(h *harness, m *Member, _ time.Duration) {
		h.cluster.UpdatePeerURL(m, fmt.Sprintf("http://%s.test:%d", m.Name, 2380+h.rng.IntN(3)))
	}},
	// Many users are added in quick succession.
	{"auth changes", func(h *harness, _ *Member, d time.Duration) {
		rng := newScenarioRNG(h.rng.Uint64())
		h.wg.Go(func() {
			for start := time.Now(); time.Since(start) < d && h.ctx.Err() == nil; {
				h.cluster.ChangeAuth()
				time.Sleep(randomDuration(rng, 20*time.Millisecond))
			}
		})
	}},
	{disruptionRestore, (*harness).restoreUnderLoad},
	{"write burst", func(h *harness, _ *Member, _ time.Duration) { h.startWriteBurst(h.randomClientID(), 200) }},
}

func killAndStart(m *Member) {
	m.Kill()
	m.Start()
}

// randomClientID returns an ID for a temporary client. It is distinct from the
// IDs of the workload's clients.
func (h *harness) randomClientID() int { return 1000 + h.rng.IntN(1000) }

// afterDelay calls f in the background after d, or earlier if the simulation
// ends.
func (h *harness) afterDelay(d time.Duration, f func()) {
	h.wg.Go(func() {
		select {
		case <-time.After(d):
		case <-h.ctx.Done():
		}
		f()
		h.reapplyDegradation()
	})
}

// restartWithLowerCommitIndex lets m report a commit index that the other
// members have not reached yet, and then restarts it in a partition so that it
// reports a lower one. Only etcd36Alpha serves requests in that state. Behind a
// service mesh, the lower index is the only sign of the restart. The detector
// is paused until then, so that its comparisons do not see the index drop.
func (h *harness) restartWithLowerCommitIndex(m *Member, _ time.Duration) {
	const lag = 15 * time.Second
	others := slices.DeleteFunc(h.cluster.Members(), func(other *Member) bool { return other == m })
	for _, other := range others {
		other.SetReplicationLag(lag)
	}
	h.detector.SetPaused(true)

	c := h.newClient(h.randomClientID())
	h.wg.Go(func() {
		// Lease grants advance the raft index without creating revisions.
		for range 60 {
			c.grantLease(m, 0, 60)
		}
		for range 20 {
			time.Sleep(100 * time.Millisecond)
			c.sendPut(m, &pb.PutRequest{Key: c.randomKey(), Value: c.randomValue()})
		}
		time.Sleep(1500 * time.Millisecond) // Let the tracker probe the member.

		m.SetPartitioned(true)
		killAndStart(m)
		h.detector.SetPaused(false)
		time.Sleep(lag)

		m.SetPartitioned(false)
		for _, other := range others {
			other.SetReplicationLag(0)
		}
	})
}

// serveStaleReadsBriefly makes m lag behind a write and serve stale
// linearizable reads for a few seconds. It does so at most once a minute,
// because a cluster that serves stale reads continuously is not healthy.
func (h *harness) serveStaleReadsBriefly(m *Member, _ time.Duration) {
	if time.Since(h.lastStaleReadsAt) < time.Minute {
		return
	}
	h.lastStaleReadsAt = time.Now()
	m.SetReplicationLag(15 * time.Second)
	m.SetStaleReads(true)
	h.startWriteBurst(h.randomClientID(), 1)
	h.afterDelay(8*time.Second, func() { m.SetStaleReads(false) })
	h.afterDelay(15*time.Second, func() { m.SetReplicationLag(0) })
}

// churnLeases grants and revokes the same few leases so quickly that
// consecutive reads can find a lease present on one member and absent on
// another, again and again.
func (h *harness) churnLeases(_ *Member, d time.Duration) {
	for i := range 4 {
		c := h.newClient(h.randomClientID())
		id := int64(0x900 + i)
		h.wg.Go(func() {
			for start := time.Now(); time.Since(start) < d && h.ctx.Err() == nil; {
				c.grantLease(c.randomMember(), id, 600)
				time.Sleep(randomDuration(c.rng, 10*time.Millisecond))
				c.revokeLease(c.randomMember(), id)
				time.Sleep(randomDuration(c.rng, 10*time.Millisecond))
			}
		})
	}
}

// restoreUnderLoad restores the cluster from a new or an old backup while m is
// lagging, and writes to the restored cluster immediately.
func (h *harness) restoreUnderLoad(m *Member, d time.Duration) {
	if h.lastBackup == nil || h.rng.IntN(2) == 0 {
		h.lastBackup = h.cluster.Backup()
	}
	m.SetReplicationLag(d / 4)
	keepRaftIndex := h.rng.IntN(2) == 0
	clientID := h.randomClientID()
	h.afterDelay(d/20, func() {
		h.cluster.Restore(h.lastBackup, RestoreOptions{KeepRaftIndex: keepRaftIndex})
		h.startWriteBurst(clientID, 100)
		m.SetReplicationLag(0)
	})
}

// startWriteBurst makes one client send numWrites puts back to back, in the
// background.
func (h *harness) startWriteBurst(clientID, numWrites int) {
	h.wg.Go(func() {
		c := h.newClient(clientID)
		for range numWrites {
			if h.ctx.Err() != nil {
				return
			}
			c.sendPut(c.randomMember(), &pb.PutRequest{Key: c.randomKey(), Value: c.randomValue()})
		}
	})
}

// removeAndDestroy removes m as soon as there is a quorum, and then kills it.
func (h *harness) removeAndDestroy(m *Member) {
	for !h.cluster.Remove(m) && h.ctx.Err() == nil {
		time.Sleep(100 * time.Millisecond)
	}
	h.cluster.Destroy(m)
}

// replaceMember removes m, and then adds and promotes a new member in the
// background. It reports false if m could not be removed.
func (h *harness) replaceMember(m *Member, d time.Duration, reuseURLs bool) bool {
	if !h.cluster.Remove(m) {
		return false
	}
	h.wg.Go(func() {
		time.Sleep(d / 20) // The removed member keeps serving for a while.
		h.cluster.Destroy(m)

		var predecessor, replacement *Member
		if reuseURLs {
			predecessor = m
		}
		for replacement == nil && h.ctx.Err() == nil {
			replacement = h.cluster.AddLearner(predecessor)
			if replacement == nil {
				time.Sleep(time.Second)
			}
		}
		time.Sleep(d / 2)
		for replacement != nil && !h.cluster.Promote(replacement) && h.ctx.Err() == nil {
			time.Sleep(time.Second)
		}
	})
	return true
}

// runDisruptions causes random disruptions until ctx ends. Each simulation uses
// its own random subset of the disruptions that are not excluded, and its own
// mean interval of up to maxMeanInterval.
func (h *harness) runDisruptions(ctx context.Context, maxMeanInterval time.Duration, excluded ...string) {
	kinds := slices.DeleteFunc(slices.Clone(disruptions), func(d disruption) bool {
		return slices.Contains(excluded, d.name) || (h.onlyDisruption != "" && d.name != h.onlyDisruption)
	})
	if len(kinds) == 0 {
		<-ctx.Done()
		return
	}
	h.rng.Shuffle(len(kinds), func(i, j int) { kinds[i], kinds[j] = kinds[j], kinds[i] })
	kinds = kinds[:1+h.rng.IntN(len(kinds))]
	meanInterval := time.Duration(1+h.rng.IntN(15)) * maxMeanInterval / 15

	for ctx.Err() == nil {
		select {
		case <-ctx.Done():
		case <-time.After(exponentialDuration(h.rng, meanInterval)):
		}
		members := h.cluster.Members()
		kind := pickRandom(h.rng, kinds...)
		m := pickRandom(h.rng, members...)
		duration := exponentialDuration(h.rng, 6*time.Second)
		if h.rng.IntN(8) == 0 {
			duration *= 6
		}
		if ctx.Err() == nil {
			h.disruptionCounts[kind.name]++
			kind.begin(h, m, duration)
			h.reapplyDegradation()
		}
	}
}
