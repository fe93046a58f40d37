package simtest

import (
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// No simulated time passes after the first finding, so no ticker fires.
func TestDetector_ReroutesOnceAndWithoutDelay(t *testing.T) {
	var numUpdates atomic.Int64
	countUpdates := func(h *harness) { h.trackerConfig.OnRoutes = func(endpoint.Routes) { numUpdates.Add(1) } }
	simulate(t, 1, 3, func(h *harness) {
		time.Sleep(time.Minute)
		synctest.Wait()
		numUpdates.Store(0)
		m := h.cluster.Members()
		groups := []divergence.Group{
			{Members: []quorum.MemberID{m[0].ID, m[1].ID}, State: divergence.State{KV: &divergence.KV{Version: 1}}},
			{Members: []quorum.MemberID{m[2].ID}},
		}
		for i := range 100 {
			h.incidents.Record(divergence.Finding{
				Rule: divergence.RuleKey, Key: fmt.Append(nil, i), Fields: divergence.FieldPresence, Groups: groups,
			})
			synctest.Wait()
			action := h.tracker.RoutingDecision().Actions[m[2].endpoint()]
			if n := numUpdates.Load(); action != endpoint.Close || n != 1 {
				t.Errorf("finding %d: action %v after %d routing updates, want close after 1", i, action, n)
				return
			}
		}
	}, countUpdates)
}

// startConditionalLoad sends what kube-apiserver does: nine updates that depend on a
// key's mod revision for each creation. A member with a revision gap fails all of those
// updates. Each client writes once per round trip to the first member, and bypasses the proxy.
func (h *harness) startConditionalLoad(numClients int, roundTrip time.Duration) {
	for _, m := range h.cluster.Members() {
		m.SetLatency(roundTrip)
	}
	var numWrites atomic.Int64
	for id := range numClients {
		kv := pb.NewKVClient(h.connectDirectly(h.cluster.Members()[0]))
		h.wg.Go(func() {
			var key []byte
			var modRevision int64
			time.Sleep(roundTrip * time.Duration(id) / time.Duration(numClients))
			for h.ctx.Err() == nil {
				if n := numWrites.Add(1); n%10 == 0 || modRevision == 0 {
					key, modRevision = fmt.Append(nil, "/load/", n), 0
				}
				resp, _ := kv.Txn(h.ctx, conditionalPut(key, []byte("v"), modRevision))
				modRevision = resp.GetHeader().GetRevision()
			}
		})
	}
	time.Sleep(3 * time.Second)
}

// revisionOffset returns the true offset of m after the last entry.
func (h *harness) revisionOffset(m *Member) (offset int64) {
	h.modifyStore(m, func(s *store) { offset = s.latestState().revision - m.log.correctStore.latestState().revision })
	return offset
}

// At about 450 writes a second, a faulty member's exact revision is never known.
func TestDetector_AttributesGrowingGap(t *testing.T) {
	for _, tt := range []struct{ numVoters, numFaulty int }{{3, 1}, {5, 2}} {
		t.Run(fmt.Sprint(tt.numFaulty, " of ", tt.numVoters), func(t *testing.T) {
			simulate(t, firstSeed(), tt.numVoters, func(h *harness) {
				h.startConditionalLoad(20, 40*time.Millisecond)
				faulty := h.cluster.Members()[tt.numVoters-tt.numFaulty:]
				h.cluster.InjectFault(faultByName(faultSkippedEntry), faulty...)
				_ = putDirectly(h.ctx, h.connectDirectly(h.cluster.Members()[0]), "skipped", "v")
				time.Sleep(5 * time.Second)

				trueGap, isBlamed := -h.revisionOffset(faulty[0]), map[quorum.MemberID]bool{}
				for _, event := range h.takeFindings() {
					for _, f := range event.Findings {
						if f.RevisionGap > trueGap {
							t.Errorf("the gap is only %d: %s", trueGap, event.text)
						}
						for _, id := range f.Divergent {
							isBlamed[id] = isBlamed[id] || f.Rule == divergence.RuleRevision
						}
					}
				}
				isMissed := func(m *Member) bool { return !isBlamed[m.ID] }
				if len(isBlamed) != len(faulty) || slices.ContainsFunc(faulty, isMissed) {
					t.Errorf("the gap is not attributed to exactly the faulty members: %v", isBlamed)
				}
			}, withoutScan)
		})
	}
}

// At about 100 writes a second, the gap changes during every page of the scan.
func TestDetector_NamesKeysWhileGapGrows(t *testing.T) {
	const numLost = 20
	simulate(t, firstSeed(), 3, func(h *harness) {
		h.newClient(0).putPodKeys(500)
		h.startConditionalLoad(2, 20*time.Millisecond)
		m3, conn := h.cluster.Members()[2], h.connectDirectly(h.cluster.Members()[0])
		h.detector.SetPaused(true)
		h.cluster.InjectFault(Fault{onApply: skipEveryPut}, m3)
		for i := range numLost {
			_ = putDirectly(h.ctx, conn, fmt.Sprint("lost/", i), "v")
		}
		h.detector.SetPaused(false)

		for i := range numLost {
			if h.waitForKeyBlamedOn(fmt.Sprint("lost/", i), m3, 30*time.Second) != nil {
				t.Errorf("lost key %d was not named: %s", i, h.incidentStatus().summary)
				return
			}
		}
		if offset := h.revisionOffset(m3); offset > -2*numLost {
			t.Errorf("the gap did not grow: the offset is %d", offset)
		}
		if got := h.incidentStatus().blamedMembers(); got != m3.Name {
			t.Errorf("the divergence is attributed to %q, want %s", got, m3.Name)
		}
	})
}

// startUpdates updates each of n keys conditionally, through the proxy and the first member.
func (h *harness) startUpdates(n, valueBytes int, interval time.Duration) {
	for i := range n {
		c, key := h.newClient(i), fmt.Append(nil, "/updated/", valueBytes, "/", i)
		h.wg.Go(func() {
			var resp pb.TxnResponse
			for time.Sleep(interval * time.Duration(i) / time.Duration(n)); h.ctx.Err() == nil; time.Sleep(interval) {
				txn := conditionalPut(key, make([]byte, valueBytes), resp.GetHeader().GetRevision())
				_ = c.invoke(c.firstMember(), pb.KV_Txn_FullMethodName, txn, &resp)
			}
		})
	}
}

// The member that serves the clients skips a write. With hot keys, it then runs ahead of
// the others. Large values exceed the rate limit of the samples.
func TestDetector_DrainsPromptlyUnderLoad(t *testing.T) {
	for name, startLoad := range map[string]func(*harness){
		"hot keys": func(h *harness) { h.startUpdates(5, 10, 10*time.Millisecond) },
		"large values": func(h *harness) {
			h.startUpdates(50, 10, 500*time.Millisecond)
			h.startUpdates(30, 100_000, time.Second)
		},
	} {
		for _, warmUp := range []time.Duration{4120 * time.Millisecond, 4450 * time.Millisecond} {
			simulate(t, 1, 3, func(h *harness) {
				time.Sleep(5 * time.Second)
				startLoad(h)
				time.Sleep(warmUp)
				m1 := h.cluster.Members()[0]
				h.cluster.InjectFault(faultByName(faultSkippedEntry), m1)
				_ = putDirectly(h.ctx, h.connectDirectly(h.cluster.Members()[1]), "skipped", "v")
				time.Sleep(300 * time.Millisecond)
				if !slices.Contains(h.tracker.AvoidedMembers(), m1.ID) {
					t.Errorf("%s: the member is not drained 300 ms after a fault at %v", name, warmUp)
				}
			}, withoutScan)
		}
	}
}
