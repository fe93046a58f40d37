package shadow

import (
	"context"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/sampler"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

func TestDetector_WaitsForMemberToCatchUp(t *testing.T) {
	f := newFixtureWithLaggingMember(t, 2, func(d *Detector) { d.sampled.lagTimeout = 20 * time.Second })
	f.Sampler().Observe(f.putCall())
	f.waitFor("two reads of the lagging member", func() bool { return f.numReads(2) >= 2 })
	f.cluster.Members[2].Update(func(m *membertest.Member) { m.Revision = 7 })

	if f.waitAndCountChecks(1, sampler.TriggerWrite, verify.Consistent, "") != 1 {
		t.Fatal("the check is not consistent, although the member caught up")
	}
	if got := f.numReads(0); got != 1 {
		t.Errorf("a member that was not lagging was read %d times, want 1", got)
	}
}

func TestDetector_CheckIsInconclusiveIfMemberKeepsLagging(t *testing.T) {
	f := newFixtureWithLaggingMember(t, 2)
	f.Sampler().Observe(f.putCall())
	if f.waitAndCountChecks(1, sampler.TriggerWrite, verify.Inconclusive, kvcheck.FutureRevision.Reason()) != 1 {
		t.Fatal("the check was not counted as inconclusive because of lag")
	}
	if got := f.numReads(2); got > 8 {
		t.Errorf("the lagging member was read %d times, want at most 8", got)
	}
}

// Waiting for a lagging member in every check would exhaust its rate limit, and
// all other checks would queue behind it.
func TestDetector_ReadsKnownLaggingMemberOncePerCheck(t *testing.T) {
	f := newFixtureWithLaggingMember(t, 2, func(d *Detector) { d.sampled.lagRetryInterval = time.Hour })
	f.Sampler().Observe(f.putCall())
	f.waitAndCountChecks(1, sampler.TriggerWrite, verify.Inconclusive, kvcheck.FutureRevision.Reason())

	readsBefore := f.numReads(2)
	f.Sampler().Observe(f.putCall())
	numChecks := f.waitAndCountChecks(2, sampler.TriggerWrite, verify.Inconclusive, kvcheck.FutureRevision.Reason())
	if newReads := f.numReads(2) - readsBefore; numChecks != 2 || newReads != 1 {
		t.Errorf("got %v inconclusive checks and %d new reads of the lagging member, want 2 and 1", numChecks, newReads)
	}
}

// A check that cannot wait because of the memory limit must not mark a member
// as lagging.
func TestLagTracker_IgnoresShortenedDeadline(t *testing.T) {
	f := newFixtureWithLaggingMember(t, 2)
	f.sampled.lagWaitBytes.Add(maxLagWaitBytes)
	f.Sampler().Observe(f.putCall())
	f.waitAndCountChecks(1, sampler.TriggerWrite, verify.Inconclusive, kvcheck.FutureRevision.Reason())
	if awaited := f.sampled.lagTracker.selectAwaited(f.members.View().Members, time.Hour); len(awaited) != 3 {
		t.Errorf("the next check waits for %v, want all three members", awaited)
	}
}

func TestLagTracker_AwaitsLaggingMemberOncePerInterval(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var tracker lagTracker
		members := []*cluster.Member{{ID: 1}, {ID: 2}, {ID: 3}}
		allIDs := []quorum.MemberID{1, 2, 3}
		healthyIDs := []quorum.MemberID{1, 2}
		checkAwaited := func(when string, want []quorum.MemberID) {
			if got := tracker.selectAwaited(members, time.Minute); !slices.Equal(got, want) {
				t.Errorf("%s: selectAwaited() = %v, want %v", when, got, want)
			}
		}

		checkAwaited("initially", allIDs)
		tracker.recordOutcome(allIDs, []quorum.MemberID{3})
		checkAwaited("after member 3 lagged", healthyIDs)
		tracker.recordOutcome(healthyIDs, nil)
		checkAwaited("after a check that did not wait for member 3", healthyIDs)

		time.Sleep(time.Minute)
		checkAwaited("after the interval", allIDs)
		checkAwaited("while another check waits for member 3", healthyIDs)
		tracker.recordOutcome(allIDs, nil)
		checkAwaited("after member 3 caught up", allIDs)
	})
}

// The task's revision may be compacted while the task is queued, or between the
// two rounds of reads. The divergence must then be found at a newer revision.
func TestDetector_RetriesAtNewerRevisionAfterCompaction(t *testing.T) {
	for roundsBeforeCompaction := range 2 {
		f := newDetectorFixture(t)
		var readsAtTaskRevision atomic.Int64
		for i := range f.cluster.Members {
			f.setRecord(i, defaultRecord())
			f.cluster.Members[i].Update(func(m *membertest.Member) {
				serveRecord := m.RangeFunc
				m.RangeFunc = func(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
					switch {
					case req.GetRevision() == 7 && readsAtTaskRevision.Add(1) > int64(3*roundsBeforeCompaction):
						return nil, membertest.ErrCompacted
					case i == 2: // The key is missing on the third member.
						return &pb.RangeResponse{}, nil
					}
					return serveRecord(ctx, req)
				}
			})
		}
		f.Sampler().Observe(f.putCall())
		f.waitForDivergence()
	}
}

// A slow member is in backoff after its first response, but its mismatch must
// still be confirmed.
func TestDetector_ConfirmsMismatchOnSlowMember(t *testing.T) {
	f := newDetectorFixture(t)
	f.setRecordOnAll(defaultRecord())
	f.cluster.Members[2].Update(func(m *membertest.Member) {
		m.RangeFunc = func(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
			time.Sleep(550 * time.Millisecond) // A read counts as slow after 500 ms.
			return &pb.RangeResponse{}, nil
		}
	})
	f.Sampler().Observe(f.putCall())
	f.waitForDivergence()
}

// In an idle cluster, a member whose revision has run ahead serves a client at
// a revision that the other members never reach. A key that only this member
// has must still be reported, and nothing must be reported if there is no such
// key.
func TestDetector_FindsExtraKeyOnMemberWithHigherRevision(t *testing.T) {
	record := func(key string) *mvccpb.KeyValue { return &mvccpb.KeyValue{Key: []byte(key), ModRevision: 7} }
	for name, tc := range map[string]struct {
		method    string
		req, resp proto.Message
	}{
		"single-key read": {
			pb.KV_Range_FullMethodName,
			&pb.RangeRequest{Key: []byte("stray")},
			&pb.RangeResponse{Kvs: []*mvccpb.KeyValue{record("stray")}},
		},
		"range read": {
			pb.KV_Range_FullMethodName,
			&pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("z")},
			&pb.RangeResponse{Kvs: []*mvccpb.KeyValue{record("k"), record("stray")}},
		},
		"deletion": {
			pb.KV_DeleteRange_FullMethodName,
			&pb.DeleteRangeRequest{Key: []byte("stray")},
			&pb.DeleteRangeResponse{Deleted: 1},
		},
	} {
		for _, isDivergent := range []bool{true, false} {
			t.Run(name, func(t *testing.T) {
				f := newDetectorFixture(t)
				for i := range 3 {
					f.setKeys(i, "k", "stray")
				}
				if isDivergent {
					f.setKeys(0, "k")
					f.setKeys(1, "k")
				}
				ahead := f.cluster.Members[2]
				ahead.Update(func(m *membertest.Member) { m.Revision = 15 })
				resp := tc.resp.ProtoReflect()
				header := protoreflect.ValueOfMessage(responseHeader(ahead, 15).ProtoReflect())
				resp.Set(resp.Descriptor().Fields().ByName("header"), header)

				f.Sampler().Observe(callServedBy(ahead, tc.method, tc.req, tc.resp))
				f.waitFor("the check to complete", func() bool { return f.numCompletedChecks() == 1 })
				if !isDivergent {
					if f.hasDivergence() {
						t.Error("members that are only lagging were reported as divergent")
					}
					return
				}
				f.waitForDivergence()
				f.checkOnlyDivergentKey("stray", "C")
			})
		}
	}
}
