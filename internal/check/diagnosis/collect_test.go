package diagnosis

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.uber.org/goleak"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const testTimeout = 20 * time.Second

// sampleKVs returns 160 sorted keys with Kubernetes-style names.
func sampleKVs() []*mvccpb.KeyValue {
	var kvs []*mvccpb.KeyValue
	for _, resource := range []string{"configmaps", "events", "pods", "secrets"} {
		for i := range 40 {
			kvs = append(kvs, &mvccpb.KeyValue{
				Key:   fmt.Appendf(nil, "/registry/%s/default/name-%02d", resource, i),
				Value: []byte("v"), CreateRevision: 2, ModRevision: 2, Version: 1,
			})
		}
	}
	return kvs
}

// startFakeCluster starts a healthy cluster whose members all serve sampleKVs.
func startFakeCluster(t *testing.T, size int) *membertest.Cluster {
	t.Helper()
	c := membertest.Start(t, size, 100)
	for _, m := range c.Members {
		m.Update(func(m *membertest.Member) {
			m.Version = "3.7.3"
			m.RaftIndex, m.AppliedIndex = 200, 200
			m.RangeFunc = membertest.ServeKVs(sampleKVs()...)
		})
	}
	return c
}

func setServedKVs(m *membertest.Member, kvs []*mvccpb.KeyValue) {
	m.Update(func(m *membertest.Member) { m.RangeFunc = membertest.ServeKVs(kvs...) })
}

// startTrackerAndWrites connects a tracker to c, and simulates client writes
// until the test ends.
func startTrackerAndWrites(t *testing.T, c *membertest.Cluster) *cluster.Tracker {
	t.Helper()
	tracker := cluster.NewTracker(cluster.Config{Endpoints: c.Endpoints(), DiscoverMembers: true})
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() { _ = tracker.Run(ctx) })
	wg.Go(func() { simulateWrites(ctx, c) })
	t.Cleanup(func() {
		cancel()
		wg.Wait()
	})

	select {
	case <-tracker.Ready():
	case <-time.After(testTimeout):
		t.Fatal("timed out waiting for the members to be discovered")
	}
	return tracker
}

// simulateWrites advances every member's revision and raft indexes until ctx
// ends.
func simulateWrites(ctx context.Context, c *membertest.Cluster) {
	ticker := time.NewTicker(5 * time.Millisecond)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
		for _, m := range c.Members {
			m.Update(func(m *membertest.Member) {
				m.Revision++
				m.RaftIndex++
				m.AppliedIndex++
			})
		}
	}
}

func testOptions(tracker *cluster.Tracker, monitorDuration time.Duration) Options {
	return Options{
		Members:          tracker,
		Breaker:          kvcheck.NewOneShotBreaker(tracker),
		MonitorDuration:  monitorDuration,
		OnProgress:       func(string) {},
		FormatKey:        func(key []byte, _ int64) string { return strconv.Quote(string(key)) },
		NextStepCommands: testCommands,
	}
}

// diagnoseUntil repeats the diagnosis until isExpected accepts the result. It
// doubles the duration each time, because a short run observes too little when
// the CPU is overloaded.
func diagnoseUntil(t *testing.T, tracker *cluster.Tracker, isExpected func(Observations, Conclusion) bool) {
	t.Helper()
	for duration := 200 * time.Millisecond; ; duration *= 2 {
		obs := Collect(t.Context(), testOptions(tracker, duration))
		conclusion := Analyze(obs)
		if isExpected(obs, conclusion) {
			return
		}
		t.Logf("after %s: %+v\n%+v", duration, conclusion, obs)
		if duration > testTimeout {
			t.Fatal("the diagnosis never reached the expected conclusion")
		}
	}
}

// evidenceContains reports whether the evidence or a notice of c contains
// substring.
func evidenceContains(c Conclusion, substring string) bool {
	return strings.Contains(fmt.Sprint(c.Evidence, c.InconclusiveReasons, c.Warnings), substring)
}

func TestCollect_HealthyClusterIsConsistent(t *testing.T) {
	t.Parallel()
	diagnoseUntil(t, startTrackerAndWrites(t, startFakeCluster(t, 3)), func(obs Observations, got Conclusion) bool {
		if got.Verdict == verify.Divergent {
			t.Fatalf("false positive: %+v", obs.Divergences)
		}
		for _, m := range obs.Members {
			if m.NumLeases == nil || len(m.MemberList) != 3 || m.Version != "3.7.3" ||
				m.AppliedIndexAtDiagnosisStart == 0 {
				return false
			}
		}
		return obs.KeyScan.NumKeysCompared == 160 && obs.KeyScan.Complete && obs.ClusterID == 100 &&
			got.Verdict == verify.Consistent
	})
}

func TestCollect_DetectsMemberWithLowerRevision(t *testing.T) {
	t.Parallel()
	c := startFakeCluster(t, 3)
	c.Members[2].Update(func(m *membertest.Member) { m.Revision -= 5 })

	diagnoseUntil(t, startTrackerAndWrites(t, c), func(_ Observations, got Conclusion) bool {
		if slices.Contains(got.DivergentMembers, 1) || slices.Contains(got.DivergentMembers, 2) ||
			got.Verdict == verify.Consistent {
			t.Fatalf("the conclusion is consistent or blames a healthy member: %+v", got)
		}
		return got.Verdict == verify.Divergent && got.Cause == CauseApply && slices.Equal(got.DivergentMembers,
			memberIDs{3})
	})
}

func TestCollect_DetectsKeyPresentOnOneMember(t *testing.T) {
	t.Parallel()
	c := startFakeCluster(t, 3)
	extraKey := &mvccpb.KeyValue{
		Key: []byte("/registry/configmaps/default/aaa"), CreateRevision: 3, ModRevision: 3, Version: 1,
	}
	setServedKVs(c.Members[1], append([]*mvccpb.KeyValue{extraKey}, sampleKVs()...))

	diagnoseUntil(t, startTrackerAndWrites(t, c), func(obs Observations, got Conclusion) bool {
		return got.Verdict == verify.Divergent && got.Cause == CauseStorage &&
			slices.Equal(got.DivergentMembers, memberIDs{2}) && strings.Contains(obs.Divergences[0].DisplayKey, "/aaa")
	})
}

func TestCollect_InconclusiveWithStoppedMember(t *testing.T) {
	t.Parallel()
	c := startFakeCluster(t, 3)
	c.Members[2].Stop()

	diagnoseUntil(t, startTrackerAndWrites(t, c), func(obs Observations, got Conclusion) bool {
		return got.Verdict == verify.Inconclusive && evidenceContains(got, "could not query C") &&
			evidenceContains(got, "cannot spare a voter") && obs.KeyScan.NumKeysCompared == 0
	})
}

// One member is missing more keys than the report can list. A second member is
// missing only the last key, and must still be identified.
func TestCollect_IdentifiesAllDivergentMembersAboveKeyLimit(t *testing.T) {
	t.Parallel()
	c := startFakeCluster(t, 5)
	setServedKVs(c.Members[3], sampleKVs()[maxReportedKeys+1:])
	setServedKVs(c.Members[4], sampleKVs()[:len(sampleKVs())-1])

	diagnoseUntil(t, startTrackerAndWrites(t, c), func(_ Observations, got Conclusion) bool {
		return slices.Equal(got.DivergentMembers, memberIDs{4, 5})
	})
}

// One member hangs when a mismatching page is read for the second time. The key
// scan must still have enough time to identify another, divergent member.
func TestCollect_IdentifiesDivergentMemberWhileAnotherHangs(t *testing.T) {
	t.Parallel()
	c := startFakeCluster(t, 5)
	setServedKVs(c.Members[3], sampleKVs()[1:])
	serve := membertest.ServeKVs(sampleKVs()...)
	var requestedKeys sync.Map
	c.Members[4].Update(func(m *membertest.Member) {
		m.RangeFunc = func(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
			if _, isRepeat := requestedKeys.LoadOrStore(string(req.GetKey()), true); !isRepeat {
				return serve(ctx, req)
			}
			<-ctx.Done()
			return nil, ctx.Err()
		}
	})

	got := Analyze(Collect(t.Context(), testOptions(startTrackerAndWrites(t, c), time.Millisecond)))
	if !slices.Equal(got.DivergentMembers, memberIDs{4}) {
		t.Errorf("got %+v, want member 4 to be divergent", got)
	}
}

// If all members stop after the key scan, their revisions are never compared,
// and the cluster must not be reported as consistent.
func TestCollect_InconclusiveWhenAllMembersStop(t *testing.T) {
	t.Parallel()
	c := startFakeCluster(t, 3)
	opts := testOptions(startTrackerAndWrites(t, c), 100*time.Millisecond)
	opts.OnProgress = func(phase string) {
		if strings.HasPrefix(phase, "monitoring") {
			for _, m := range c.Members {
				m.Stop()
			}
		}
	}

	obs := Collect(t.Context(), opts)
	if got := Analyze(obs); got.Verdict != verify.Inconclusive || obs.KeyScan.NumKeysCompared == 0 {
		t.Errorf("got %+v, want an inconclusive verdict after comparing keys\n%+v", got, obs)
	}
}

func TestCollect_DetectsMemberListsWithDifferentPeerURLs(t *testing.T) {
	t.Parallel()
	c := startFakeCluster(t, 3)
	for i, m := range c.Members {
		var list []*pb.Member
		for _, listed := range c.Members {
			list = append(list, &pb.Member{
				ID: uint64(listed.ID), Name: "x", ClientURLs: []string{listed.URL},
				PeerURLs: []string{fmt.Sprintf("http://10.0.0.%d:2380", i/2)},
			})
		}
		m.Update(func(m *membertest.Member) { m.MemberListOverride = list })
	}

	diagnoseUntil(t, startTrackerAndWrites(t, c), func(_ Observations, got Conclusion) bool {
		if got.Verdict == verify.Consistent {
			t.Fatalf("the mismatch was not detected: %+v", got)
		}
		return got.Cause == CauseMembership
	})
}

func TestCollect_InconclusiveWithoutReadPermission(t *testing.T) {
	t.Parallel()
	c := startFakeCluster(t, 3)
	for _, m := range c.Members {
		m.Update(func(m *membertest.Member) {
			m.ReadErr = status.Error(codes.PermissionDenied, "etcdserver: permission denied")
		})
	}

	diagnoseUntil(t, startTrackerAndWrites(t, c), func(_ Observations, got Conclusion) bool {
		return got.Verdict == verify.Inconclusive && evidenceContains(got, "permission was denied")
	})
}

// After a read has crashed one member, no more keys are read from any member.
func TestCollect_StopsKeyScanWhenReadCrashesMember(t *testing.T) {
	t.Parallel()
	// On an overloaded CPU the read may time out before the connection breaks.
	for range 5 {
		c := startFakeCluster(t, 3)
		c.Members[1].Update(func(m *membertest.Member) {
			m.RangeFunc = func(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
				go m.Stop()
				<-t.Context().Done()
				return nil, context.Canceled
			}
		})

		obs := Collect(t.Context(), testOptions(startTrackerAndWrites(t, c), time.Millisecond))
		got := Analyze(obs)
		if got.Verdict == verify.Divergent || obs.KeyScan.NumKeysCompared != 0 {
			t.Fatalf("got %+v and key scan %+v, want no divergence and no compared keys", got, obs.KeyScan)
		}
		if len(obs.KeyScan.InterruptedReadMessages) == 1 && got.Cause == CauseMemberLost {
			return
		}
	}
	t.Fatal("the broken connection was never reported")
}

func TestCollect_ReturnsPromptlyWhenCanceled(t *testing.T) {
	t.Parallel()
	opts := testOptions(startTrackerAndWrites(t, startFakeCluster(t, 3)), time.Hour)
	phases := make(chan string, 10)
	opts.OnProgress = func(phase string) { phases <- phase }

	ctx, cancel := context.WithCancel(t.Context())
	result := make(chan Observations)
	go func() { result <- Collect(ctx, opts) }()
	for phase := range phases {
		if strings.HasPrefix(phase, "monitoring") {
			break
		}
	}
	cancel()

	select {
	case obs := <-result:
		if got := Analyze(obs); !obs.Interrupted || got.Verdict != verify.Inconclusive ||
			obs.KeyScan.NumKeysCompared == 0 {
			t.Errorf("got %+v, want an interrupted, inconclusive diagnosis that has compared keys", obs)
		}
	case <-time.After(2 * time.Second):
		t.Fatal("Collect did not return after it was canceled")
	}
}

// At a common revision, the two members with higher revisions are missing the
// latest writes, which the third member has. That must not count as a quorum
// against the third member.
func TestCollect_BlamesNoMemberWhenAllRevisionsDiffer(t *testing.T) {
	t.Parallel()
	const revisionGap = 10
	c := startFakeCluster(t, 3)
	for i, m := range c.Members {
		baseRevision := int64(100 + revisionGap*i)
		m.Update(func(m *membertest.Member) {
			m.Revision = baseRevision
			m.RangeFunc = func(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
				// Each raft log entry creates one key.
				var kvs []*mvccpb.KeyValue
				for revision := baseRevision + 1; revision <= req.GetRevision(); revision++ {
					kvs = append(kvs, &mvccpb.KeyValue{
						Key: fmt.Appendf(nil, "/%06d", revision-baseRevision), Value: []byte("v"),
						CreateRevision: revision, ModRevision: revision, Version: 1,
					})
				}
				return membertest.ServeKVs(kvs...)(ctx, req)
			}
		})
	}

	diagnoseUntil(t, startTrackerAndWrites(t, c), func(obs Observations, got Conclusion) bool {
		hasRevisionSkew := obs.hasDivergence(verify.RuleRevision)
		if len(got.DivergentMembers) > 0 && obs.KeyScan.NumKeysCompared > 0 && hasRevisionSkew {
			t.Fatalf("blamed %s without a majority: %+v", obs.memberNames(got.DivergentMembers...), obs.Divergences)
		}
		return got.Verdict == verify.Divergent && hasRevisionSkew && obs.hasDivergence(verify.RuleKey)
	})
}

// Under revision skew the keys are compared last, which can take minutes. A
// snapshot transfer during that time affects what the comparison found.
func TestCollect_RecordsSnapshotTransferDuringSecondKeyScan(t *testing.T) {
	t.Parallel()
	c := startFakeCluster(t, 3)
	c.Members[0].Update(func(m *membertest.Member) { m.Revision -= 5 })
	receiver := c.Members[1]
	tracker := startTrackerAndWrites(t, c)

	for duration := 200 * time.Millisecond; duration < testTimeout; duration *= 2 {
		opts := testOptions(tracker, duration)
		opts.OnProgress = func(phase string) {
			if !strings.HasPrefix(phase, "comparing keys again") {
				return
			}
			receiver.Update(func(m *membertest.Member) { m.SnapshotsFrom = []quorum.MemberID{1} })
			receiver.Restart(t)
			testkit.Eventually(t, "the transfer to be visible", func() bool {
				return len(tracker.SnapshotTransfers(t.Context()).Transfers) > 0
			})
		}
		if obs := Collect(t.Context(), opts); obs.hasDivergence(verify.RuleRevision) {
			if got := obs.RaftSnapshotTransfers; len(got) != 1 || got[0].From != 1 || got[0].To != 2 {
				t.Errorf("transfers = %v, want one from 1 to 2", got)
			}
			return
		}
	}
	t.Fatal("the revision gap was not found")
}
