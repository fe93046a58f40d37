package simtest

import (
	"fmt"
	"slices"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// inconclusiveScenarios pairs each reason for an inconclusive key comparison with a
// function that provokes it. The functions do not always succeed, so the test
// repeats each one until the reason has been counted often enough.
var inconclusiveScenarios = []struct {
	reason  compare.Reason
	provoke func(h *harness, c *client, m3 *Member)
}{
	{compare.FutureRevision.Reason(), func(_ *harness, c *client, m3 *Member) {
		m3.SetReplicationLag(time.Minute)
		c.putRandomKey()
		time.Sleep(3 * time.Second)
	}},
	{compare.Compacted.Reason(), func(_ *harness, c *client, m3 *Member) {
		// The others compact the only revisions that m3 can serve.
		m3.SetReplicationLag(time.Minute)
		c.putRandomKey()
		c.putRandomKey()
		c.compact(0)
		time.Sleep(3 * time.Second)
	}},
	{compare.PermissionDenied.Reason(), provokeReadError(rpctypes.ErrGRPCPermissionDenied)},
	{compare.ServerError.Reason(), provokeReadError(rpctypes.ErrGRPCCorrupt)},
	{compare.ResourceExhausted.Reason(), func(h *harness, c *client, m3 *Member) {
		provokeReadError(rpctypes.ErrGRPCRequestTooManyRequests)(h, c, m3)
		// The size of the failed response is unknown, so the read uses up the
		// rate limit for a while.
		time.Sleep(10 * time.Second)
	}},
	{compare.Unreachable.Reason(), func(_ *harness, c *client, m3 *Member) {
		m3.Kill()
		c.putRandomKey()
		time.Sleep(time.Second)
	}},
	{compare.Timeout.Reason(), func(_ *harness, c *client, m3 *Member) {
		m3.SetPaused(true)
		c.putRandomKey()
		time.Sleep(5 * time.Second)
		m3.SetPaused(false)
		c.putRandomKey()
		time.Sleep(5 * time.Second)
	}},
	{compare.BackingOff.Reason(), func(_ *harness, c *client, m3 *Member) {
		m3.SetLatency(700 * time.Millisecond)
		c.putRandomKey()
		time.Sleep(900 * time.Millisecond)
		c.putRandomKey()
		time.Sleep(time.Second)
	}},
	// Another cluster briefly responds on the same connections, as it can behind an intermediary.
	{compare.ConnChanged.Reason(), func(h *harness, c *client, m3 *Member) {
		c.putRandomKey()
		for _, d := range []time.Duration{batchWindow - 50*time.Millisecond, 100 * time.Millisecond} {
			time.Sleep(d)
			m3.withCurrentState(func(time.Time) { h.cluster.clusterID ^= 1 })
		}
		time.Sleep(5100 * time.Millisecond)
	}},
	{droppedAfterBrokenRead, provokeBrokenRead},
	{compare.RateLimited.Reason(), func(h *harness, c *client, _ *Member) {
		limits := defaultLimits
		limits.Sampled.BytesPerSecond = 1
		h.detector.SetLimits(limits)
		c.putRandomKey()
		time.Sleep(time.Second)
		// A sample whose size is known would be dropped before it is read.
		c.sendPut(c.firstMember(), &pb.PutRequest{Key: []byte("k0"), IgnoreValue: true})
		time.Sleep(time.Minute)
	}},
	{compare.Paused.Reason(), func(h *harness, c *client, m3 *Member) {
		m3.SetLatency(100 * time.Millisecond)
		c.putRandomKey()
		time.Sleep(batchWindow + 50*time.Millisecond)
		h.detector.SetPaused(true)
		time.Sleep(time.Second)
		h.detector.SetPaused(false)
	}},
	// This scenario runs on a cluster with one member.
	{compare.TooFewMembers, func(_ *harness, c *client, _ *Member) {
		c.putRandomKey()
		time.Sleep(time.Second)
	}},
	// This scenario runs on a cluster to which nothing has ever been written.
	{compare.NoRevision, func(_ *harness, c *client, _ *Member) {
		c.sendRejectedTxn()
		time.Sleep(10 * time.Second)
	}},
	// m3 responds to a read of one key with the record of a different key.
	{compare.InvalidResponse.Reason(), func(h *harness, c *client, m3 *Member) {
		name := c.randomUnusedKey()
		if !m3.HasInjectedFault() {
			h.mustInject(faultPhantomKey, m3)
		}
		h.modifyStore(m3, func(s *store) {
			revision := s.latestState().revision
			kv := &mvccpb.KeyValue{Key: []byte("z"), CreateRevision: revision, ModRevision: revision, Version: 1}
			txn := &writeTxn{store: s, baseRevision: revision - 1}
			txn.addRecord(name, kv, mvccpb.Event_PUT)
		})
		c.get(string(name))
		time.Sleep(time.Second)
	}},
	// m3 returns a different value every time that it is read.
	{compare.ChangedOnReread, func(h *harness, c *client, m3 *Member) {
		if !m3.HasInjectedFault() {
			h.mustInject(faultCorruptValue, m3)
		}
		c.putRandomKey()
		for range 2000 { // until the retry has ended
			time.Sleep(time.Millisecond)
			h.randomizeValues(c, m3, "k")
		}
	}},
}

// provokeReadError returns a scenario in which a member fails reads with err.
func provokeReadError(err error) func(*harness, *client, *Member) {
	return func(_ *harness, c *client, m3 *Member) {
		m3.FailReads(err)
		c.putRandomKey()
		time.Sleep(time.Second)
	}
}

// droppedAfterBrokenRead counts the samples that the breaker would refuse.
const droppedAfterBrokenRead = "broken_read"

// provokeBrokenRead kills m3 during a read, while another sample is waiting.
func provokeBrokenRead(_ *harness, c *client, m3 *Member) {
	time.Sleep(20 * time.Second)
	m3.SetLatency(300 * time.Millisecond)
	c.putRandomKey()
	time.Sleep(batchWindow + 50*time.Millisecond)
	c.putRandomKey()
	time.Sleep(time.Millisecond)
	m3.Kill()
	time.Sleep(time.Second)
	m3.Start()
}

// countInconclusive returns how many comparisons were inconclusive for the given
// reason, according to the metrics.
func (h *harness) countInconclusive(reason compare.Reason) int {
	n := 0
	for _, family := range h.gatherMetrics() {
		for _, m := range family.GetMetric() {
			isInconclusive := labelValue(m, "verdict") == divergence.Inconclusive.String()
			if (isInconclusive || reason == droppedAfterBrokenRead) && labelValue(m, "reason") == string(reason) {
				n += int(m.GetCounter().GetValue())
			}
		}
	}
	return n
}

// randomizeValues overwrites the values of the keys with the given prefix in
// the store of m, without changing their revisions.
func (h *harness) randomizeValues(c *client, m *Member, prefix string) {
	h.modifyStore(m, func(s *store) {
		for _, k := range s.keysInRange([]byte(prefix), []byte(prefix+"~")) {
			k.modifyLatest(func(kv *mvccpb.KeyValue) { kv.Value = c.randomValue() })
		}
	})
}

// sendRejectedTxn sends a transaction with a put that etcd rejects, because the
// transaction also reads a future revision.
func (c *client) sendRejectedTxn() {
	c.sendTxn(c.firstMember(), unconditionalTxn(putOp(c.randomUnusedKey(), nil), getOp([]byte("k"), farFutureRevision)))
}

func (c *client) randomUnusedKey() []byte { return fmt.Appendf(nil, "unwritten/%x", c.rng.Uint64()) }

// putRandomKey writes a random value to one of the keys k0 to k99.
func (c *client) putRandomKey() { c.putRandomValue(fmt.Sprint("k", c.rng.IntN(100))) }

// Every reason for which a key comparison can be inconclusive must show up in the
// metrics, and none may cause a healthy member to be blamed.
func TestDetector_CountsEveryInconclusiveReason(t *testing.T) {
	// NotConfirmed is omitted, because it is only the intermediate result of a
	// comparison whose confirming read is still to come.
	var uncovered []compare.Reason
	for status := compare.OK + 1; status <= compare.Paused; status++ {
		if status != compare.NoSpareVoter && status != compare.ReadsSuspended { // see droppedAfterBrokenRead
			uncovered = append(uncovered, status.Reason())
		}
	}
	uncovered = append(uncovered, compare.TooFewMembers, compare.NoRevision, compare.ChangedOnReread)

	wantCount := numRuns(1, 1, 100)
	for _, scenario := range inconclusiveScenarios {
		reason := scenario.reason
		uncovered = slices.DeleteFunc(uncovered, func(r compare.Reason) bool { return r == reason })
		t.Run(string(reason), func(t *testing.T) {
			numMembers := 4
			if reason == compare.TooFewMembers {
				numMembers = 1
			}
			simulate(t, firstSeed(), numMembers, func(h *harness) {
				c := h.newClient(0)
				m3 := h.cluster.Members()[min(2, numMembers-1)]
				time.Sleep(5 * time.Second)
				if reason != compare.NoRevision {
					c.putInitialKeys()
				}
				for attempt := 0; attempt < 20*wantCount && h.countInconclusive(reason) < wantCount; attempt++ {
					scenario.provoke(h, c, m3)
				}

				if n := h.countInconclusive(reason); n < wantCount {
					t.Errorf("the reason was counted %d times, want at least %d", n, wantCount)
				}
				for _, f := range h.takeFindings() {
					if !m3.HasInjectedFault() || f.blamesOtherThan(m3.Name) {
						t.Errorf("%s: %s", msgFalsePositive, f.text)
					}
				}
				if t.Failed() {
					t.Error(describeRerun(firstSeed()))
				}
			})
		})
	}
	if len(uncovered) > 0 {
		t.Errorf("no scenario covers the reasons %q", uncovered)
	}
}
