package simtest

import (
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/shadow/compare"
)

const (
	// burstSize is the number of keys that putBurst writes.
	burstSize = 600
	// maxBatchKeys is the size of a full batch.
	maxBatchKeys = 128
)

func burstKey(i int) string { return fmt.Sprintf("/burst/%04d", i) }

// putBurst writes burstSize keys through the first member, at 1,200 keys per
// second, and then waits for the comparisons.
func (h *harness) putBurst() {
	var wg sync.WaitGroup
	for i := range burstSize {
		c := h.newClient(i)
		wg.Go(func() { c.put(burstKey(i), "v") })
		time.Sleep(time.Second / 1200)
	}
	wg.Wait()
	time.Sleep(4 * time.Second)
}

// countVerifiedWrites returns the number of writes on which all voters agreed.
func (h *harness) countVerifiedWrites() int {
	for _, family := range h.gatherMetrics() {
		if family.GetName() == "parallax_shadow_verified_writes_total" {
			return int(family.GetMetric()[0].GetCounter().GetValue())
		}
	}
	panic("the metric of verified writes is not registered")
}

// countPlainReads returns the number of Range requests at a revision that
// Parallax has sent to all members.
func (h *harness) countPlainReads() (n int) {
	h.recorder.mu.Lock()
	defer h.recorder.mu.Unlock()
	for _, call := range h.recorder.rpcs {
		req, ok := call.request.(*pb.RangeRequest)
		if ok && req.GetRevision() > 0 {
			n++
		}
	}
	return n
}

func TestBatch_VerifiesBurstWithFewRequests(t *testing.T) {
	for name, tc := range map[string]struct {
		configure            func(c *Cluster)
		minVerified, maxTxns int
	}{
		"healthy": {func(*Cluster) {}, burstSize, 24},
		// Batches of 128, 64 and 32 keys are rejected.
		"few operations": {func(c *Cluster) { c.MaxTxnOps = 20 }, burstSize - 128 - 64 - 32, 130},
		"forbidden key": {func(c *Cluster) {
			for _, m := range c.Members() {
				m.ForbidReads([]byte(burstKey(200)))
			}
		}, burstSize - maxBatchKeys, 24},
		"lagging member": {func(c *Cluster) { c.Members()[2].SetReplicationLag(300 * time.Millisecond) },
			burstSize, 40},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, 1, 3, func(h *harness) {
				time.Sleep(5 * time.Second)
				h.putBurst()
				if got := h.countVerifiedWrites(); got < tc.minVerified || got > burstSize {
					t.Errorf("%d writes were verified, want %d to %d", got, tc.minVerified, burstSize)
				}
				if got := h.recorder.countCalls(pb.KV_Txn_FullMethodName); got > tc.maxTxns {
					t.Errorf("%d transactions were sent, want at most %d", got, tc.maxTxns)
				}
				if got := h.countPlainReads(); got > burstSize/10 {
					t.Errorf("%d keys were read individually", got)
				}
			}, withoutScan, func(h *harness) { tc.configure(h.cluster) })
		})
	}
}

func TestBatch_UnavailableMemberDoesNotCauseIndividualReads(t *testing.T) {
	for name, impair := range map[string]func(*Member){
		"killed":      (*Member).Kill,
		"slow":        func(m *Member) { m.SetLatency(3 * time.Second) },
		"partitioned": func(m *Member) { m.SetPartitioned(true) },
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, 1, 3, func(h *harness) {
				time.Sleep(5 * time.Second)
				impair(h.cluster.Members()[2])
				time.Sleep(5 * time.Second)
				h.putBurst()
				time.Sleep(time.Minute)
				if got := h.countPlainReads(); got > burstSize/2 {
					t.Errorf("%d keys were read individually", got)
				}
				if got := h.countVerifiedWrites(); got != 0 {
					t.Errorf("%d writes count as verified without the third member", got)
				}
			}, withoutScan)
		})
	}
}

// A learner serves no batches, which must not slow the comparison of the voters.
func TestBatch_LearnerDoesNotReduceVerifiedWrites(t *testing.T) {
	simulate(t, 1, 3, func(h *harness) {
		time.Sleep(5 * time.Second)
		h.afterDelay(100*time.Millisecond, func() { h.cluster.AddLearner(nil) })
		const numBursts = 6
		for range numBursts {
			h.putBurst()
		}
		if got := len(h.tracker.View().Members); got != 4 {
			t.Errorf("%d members are known, want 4", got)
		}
		if got := h.countVerifiedWrites(); got != numBursts*burstSize {
			t.Errorf("%d writes were verified, want %d", got, numBursts*burstSize)
		}
	}, withoutScan)
}

func TestBatch_FindsDivergentKeyInBurst(t *testing.T) {
	for _, hasLearner := range []bool{false, true} {
		simulate(t, 1, 3, func(h *harness) {
			time.Sleep(5 * time.Second)
			if hasLearner {
				h.cluster.AddLearner(nil).Start()
				time.Sleep(20 * time.Second)
			}
			h.mustInject(faultWrongWrite, h.cluster.Members()[2])
			h.putBurst()
			if keys := h.divergentKeys(); len(keys) != 1 {
				t.Errorf("with learner %v: the divergent keys are %v, want one", hasLearner, keys)
			}
		}, withoutScan)
	}
}

func TestBatch_FatalKeyCrashesOneMember(t *testing.T) {
	simulate(t, 1, 3, func(h *harness) {
		members := h.cluster.Members()
		time.Sleep(5 * time.Second)
		for _, m := range members {
			m.CrashOnRead([]byte(burstKey(200)))
		}
		h.putBurst()
		h.expectDown(t, "after the first batch", "m1")

		// A retry of the batch would crash the next member.
		restartAfterCrash(members[0])
		time.Sleep(2 * time.Minute)
		h.expectDown(t, "after the member restarted")
	}, withoutScan)
}

// batchesSentTo returns the transactions that Parallax has sent to m.
func (h *harness) batchesSentTo(m *Member) (batches []recordedRPC) {
	h.recorder.mu.Lock()
	defer h.recorder.mu.Unlock()
	for _, call := range h.recorder.rpcs {
		if call.url == m.URL && call.method == pb.KV_Txn_FullMethodName {
			batches = append(batches, call)
		}
	}
	return batches
}

// A put with ignore_value does not reveal how large the value is.
func TestBatch_IsSmallForPutsThatKeepValue(t *testing.T) {
	const numWrites, maxKeys = 20, 4
	simulate(t, 1, 3, func(h *harness) {
		time.Sleep(5 * time.Second)
		c, m := h.newClient(0), h.cluster.Members()[0]
		require.NoError(t, putDirectly(h.ctx, h.connectDirectly(m), "k", "v"))
		put := &pb.PutRequest{Key: []byte("k"), IgnoreValue: true}
		for range numWrites / 2 {
			c.sendPut(m, put)
			c.sendTxn(m, unconditionalTxn(&pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}}))
		}
		time.Sleep(4 * time.Second)
		for _, batch := range h.batchesSentTo(m) {
			if got := countBatchedKeys(batch); got > maxKeys {
				t.Errorf("a batch has %d keys, want at most %d", got, maxKeys)
			}
		}
		if got := h.countVerifiedWrites(); got != numWrites {
			t.Errorf("%d writes were verified, want %d", got, numWrites)
		}
	}, withoutScan)
}

func TestBatch_ComparedKeysDoNotLowerSizeEstimate(t *testing.T) {
	// A batch is full once it reaches 512 KiB, which one value may overshoot.
	const numTxns, valueBytes, maxResponseBytes = 30, 60 << 10, 600 << 10
	simulate(t, 1, 3, func(h *harness) {
		time.Sleep(5 * time.Second)
		m := h.cluster.Members()[0]
		for i := range numTxns {
			put := &pb.PutRequest{Key: []byte(burstKey(i)), Value: make([]byte, valueBytes)}
			txn := &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: put}}}}
			for j := range 7 {
				txn.Compare = append(txn.Compare, &pb.Compare{Key: fmt.Append(nil, "absent", j)})
			}
			c := h.newClient(i)
			h.wg.Go(func() { c.sendTxn(m, txn) })
		}
		time.Sleep(10 * time.Second)
		for _, batch := range h.batchesSentTo(m) {
			if got := proto.Size(batch.response); got > maxResponseBytes {
				t.Errorf("a response has %d bytes, want at most %d", got, maxResponseBytes)
			}
		}
		if got := h.countVerifiedWrites(); got != numTxns {
			t.Errorf("%d writes were verified, want %d", got, numTxns)
		}
	}, withoutScan)
}

func TestCompareBatch_ReportsMismatchForAnyMemberOrder(t *testing.T) {
	const numKeys = maxBatchKeys
	simulate(t, 1, 2, func(h *harness) {
		time.Sleep(5 * time.Second)
		h.mustInject(faultWrongWrite, h.cluster.Members()[1])
		require.NoError(t, putDirectly(h.ctx, h.connectDirectly(h.cluster.Members()[0]), burstKey(0), "v"))
		time.Sleep(time.Second)
		var keys []compare.Range
		for i := range numKeys {
			keys = append(keys, compare.Range{Key: []byte(burstKey(i)), Revision: 2})
		}
		m := h.tracker.View().Members
		for _, members := range [][]*cluster.Member{{m[0], m[1]}, {m[1], m[0]}} {
			numMismatches := 0
			comparer := compare.NewComparer(defaultLimits.Sampled, compare.NewBreaker(h.tracker))
			comparer.OnMismatch = func() { numMismatches++ }
			_, _ = comparer.CompareBatch(h.ctx, members, keys, time.Now())
			if numMismatches != 1 {
				t.Errorf("with %s listed first, %d mismatches were reported, want 1", members[0].Name, numMismatches)
			}
		}
	}, withoutScan)
}

// countBatchedKeys returns the total number of reads in batches.
func countBatchedKeys(batches ...recordedRPC) (n int) {
	for _, batch := range batches {
		n += len(batch.request.(*pb.TxnRequest).GetSuccess())
	}
	return n
}

func TestBatch_FailingMemberDoesNotShrinkBatches(t *testing.T) {
	for name, err := range map[string]error{
		"server error":      rpctypes.ErrGRPCCorrupt,
		"permission denied": rpctypes.ErrGRPCPermissionDenied,
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, 1, 3, func(h *harness) {
				time.Sleep(5 * time.Second)
				members := h.cluster.Members()
				members[1].FailReads(err)
				h.putBurst()
				for _, m := range []*Member{members[0], members[2]} {
					batches := h.batchesSentTo(m)
					if n := countBatchedKeys(batches...); n != burstSize || len(batches) > 8 {
						t.Errorf("%s read %d keys in %d batches, want %d in at most 8",
							m.Name, n, len(batches), burstSize)
					}
				}
			}, withoutScan)
		})
	}
}

func TestBatch_TransientErrorDoesNotShrinkBatches(t *testing.T) {
	simulate(t, 1, 3, func(h *harness) {
		time.Sleep(5 * time.Second)
		c, m := h.newClient(0), h.cluster.Members()[1]
		m.FailReads(rpctypes.ErrGRPCCorrupt)
		c.put("a", "v")
		c.put("b", "v")
		time.Sleep(time.Second)
		m.FailReads(nil)
		h.putBurst()
		if got := h.countVerifiedWrites(); got != burstSize {
			t.Errorf("%d writes were verified, want %d", got, burstSize)
		}
	}, withoutScan)
}

// corruptAllWrites makes m store a wrong value for every later put.
func (h *harness) corruptAllWrites(m *Member) {
	var fault applyFault
	fault = func(s *store, request any) bool {
		s.pendingFault = fault
		return applyPutWithWrongValue(s, request)
	}
	h.mustInject(faultWrongWrite, m)
	h.setPendingFault(m, fault)
}

func TestBatch_HotDivergentKeyDoesNotStarveOtherKeys(t *testing.T) {
	const writesPerSecond, numColdKeys = 200, 5
	simulate(t, 1, 3, func(h *harness) {
		// The test runs between two rechecks, which would also confirm the keys.
		time.Sleep(11 * time.Second)
		h.corruptAllWrites(h.cluster.Members()[2])
		for i := range (numColdKeys + 3) * writesPerSecond {
			key := "/a/hot"
			if i%writesPerSecond == writesPerSecond/2 && i < numColdKeys*writesPerSecond {
				key = burstKey(i)
			}
			c := h.newClient(i)
			h.wg.Go(func() { c.put(key, "v") })
			time.Sleep(time.Second / writesPerSecond)
		}
		if keys := h.divergentKeys(); len(keys) != numColdKeys+1 {
			t.Errorf("the divergent keys are %v, want %d", keys, numColdKeys+1)
		}
	}, withoutScan)
}

func TestBatch_OversizedResponseFallsBackToIndividualReads(t *testing.T) {
	simulate(t, 1, 3, func(h *harness) {
		time.Sleep(5 * time.Second)
		c, value := h.newClient(0), strings.Repeat("v", 1500)
		c.put("a", value)
		c.put("b", value)
		// An oversized response uses up four seconds of the byte limit.
		time.Sleep(30 * time.Second)
		if got := h.countVerifiedWrites(); got != 2 {
			t.Errorf("%d writes were verified, want 2", got)
		}
	}, withoutScan, func(h *harness) { h.cluster.MaxResponseBytes = 2 << 10 })
}

// Confirming every key takes minutes. That must neither delay the first report,
// nor stop the batches, nor exceed the rate limit.
func TestBatch_HandlesThousandsOfDifferingKeys(t *testing.T) {
	testutil.SkipIfShort(t)
	const numKeys, writesPerSecond = 3000, 1000
	simulate(t, 1, 3, func(h *harness) {
		time.Sleep(5 * time.Second)
		startedAt := time.Now()
		faulty := h.cluster.Members()[2]
		h.corruptAllWrites(faulty)
		for i := range numKeys {
			c := h.newClient(i)
			h.wg.Go(func() { c.put(burstKey(i), "v") })
			time.Sleep(time.Second / writesPerSecond)
			if i == writesPerSecond && len(h.divergentKeys()) == 0 {
				t.Error("no divergent key was reported within a second")
			}
		}
		time.Sleep(30 * time.Second)

		batches := h.batchesSentTo(faulty)
		if got := countBatchedKeys(batches...); got < numKeys*9/10 {
			t.Errorf("%d keys were read in batches, want at least 90%% of %d", got, numKeys)
		}
		if got := len(h.divergentKeys()); got != numKeys {
			t.Errorf("%d keys are reported as divergent, want %d", got, numKeys)
		}
		if got := h.incidentStatus().blamedMembers(); got != faulty.Name {
			t.Errorf("the divergence is attributed to %q, want %s", got, faulty.Name)
		}
		numRequests := h.countPlainReads() + h.recorder.countCalls(pb.KV_Txn_FullMethodName)
		if limit := int(3 * h.readsPerSecond * time.Since(startedAt).Seconds()); numRequests > limit {
			t.Errorf("%d requests were sent, want at most %d", numRequests, limit)
		}
	}, withoutScan)
}

func TestBatch_FillsLongerOnlyWhileResponsesAreProtected(t *testing.T) {
	const short = batchWindow + 50*time.Millisecond
	count := &pb.RangeRequest{Key: []byte(otherKey), CountOnly: true}
	failing := &pb.TxnRequest{Success: []*pb.RequestOp{
		{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(otherKey), Lease: 404}}},
	}}
	for name, tt := range map[string]struct {
		then   func(*client, *Member)
		within time.Duration
	}{
		"all protected":        {func(*client, *Member) {}, time.Second},
		"unprotected response": {func(c *client, m *Member) { c.sendRange(m, count) }, short},
		"failed write": {func(c *client, m *Member) {
			require.Error(t, c.invoke(m, pb.KV_Txn_FullMethodName, failing, &pb.TxnResponse{}))
		}, short + 300*time.Millisecond},
	} {
		t.Run(name, func(t *testing.T) {
			simulateAfterScan(t, 3, func(h *harness, members []*Member) {
				c := h.newClient(0)
				c.put("k", "v")
				time.Sleep(2 * short)
				require.Zero(t, h.countVerifiedWrites())

				tt.then(c, members[0])
				time.Sleep(tt.within)
				require.Equal(t, 1, h.countVerifiedWrites())
			})
		})
	}
}
