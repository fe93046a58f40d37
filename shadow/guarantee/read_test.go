package guarantee

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/assert"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/shadow/pause"
)

// A readFixture connects a Checker to three fake members. The Checker does not
// run, so that a test controls when it polls. The fixture is also the Checker's
// RevisionSkewDetector, and treats the members as having applied the same
// entries.
type readFixture struct {
	*Checker
	t       *testing.T
	members []*etcdtest.Member

	hasSkew          bool
	hasNoCommonIndex bool
	numComparisons   int
}

// newReadFixture returns a fixture whose watermarks are at revision 10.
func newReadFixture(t *testing.T) *readFixture {
	fake := etcdtest.Start(t, 3, 10)
	tracker := cluster.NewTracker(cluster.Config{
		Endpoints: fake.Endpoints(), ProbeInterval: 250 * time.Millisecond, DialContext: etcdtest.Dial,
	})
	f := &readFixture{t: t, members: fake.Members}
	f.Checker = New(Config{
		Members: tracker, RevisionSkewDetector: f, Pause: new(pause.Switch),
		Registerer: prometheus.NewRegistry(),
	})

	var wg sync.WaitGroup
	wg.Go(func() { tracker.Run(t.Context()) })
	t.Cleanup(wg.Wait)
	f.awaitWatermarks(10, 10, 10)
	return f
}

func (f *readFixture) HasRevisionSkew() bool { return f.hasSkew }

func (f *readFixture) RevisionsAtIndex(_ context.Context, members []*cluster.Member) cluster.RevisionsAtIndex {
	f.numComparisons++
	if f.hasNoCommonIndex {
		return nil
	}
	revisions := cluster.RevisionsAtIndex{}
	for _, member := range members {
		f.members[member.ID-1].Update(func(m *etcdtest.Member) {
			revisions[m.ID] = cluster.ConnRevision{Conn: member.Conn(), Revision: m.Revision}
		})
	}
	return revisions
}

func (f *readFixture) setRevisions(revisions ...int64) {
	for i, revision := range revisions {
		f.members[i].Update(func(m *etcdtest.Member) { m.Revision = revision })
	}
}

// await calls isDone until it returns true.
func (f *readFixture) await(description string, isDone func() bool) {
	f.t.Helper()
	ticker, timeout := time.NewTicker(5*time.Millisecond), time.After(time.Minute)
	defer ticker.Stop()
	for !isDone() {
		select {
		case <-ticker.C:
		case <-timeout:
			f.t.Fatalf("timed out waiting for %s", description)
		}
	}
}

// awaitWatermarks updates the watermarks until they have the given revisions.
func (f *readFixture) awaitWatermarks(revisions ...int64) {
	f.t.Helper()
	f.await("the watermarks", func() bool {
		f.readRule.updateRevisionWatermarks(f.cfg.Members.View())
		marks := *f.readRule.liveRevisionWatermarks.Load()
		for i, revision := range revisions {
			if len(marks) != len(revisions) || marks[i].revision.Load() != revision {
				return false
			}
		}
		return true
	})
}

// suspectRead makes member 2 serve revision 10 after member 1 has acknowledged
// revision 11.
func (f *readFixture) suspectRead() {
	f.setRevisions(11)
	serveKVCall(f.Checker, pb.KV_Put_FullMethodName, 1, 11)
	serveKVCall(f.Checker, pb.KV_Range_FullMethodName, 2, 10)
}

// decide polls until no read is held, and verifies that the suspected read was
// skipped for the given reason or, if that is empty, reported.
func (f *readFixture) decide(wantSkip SkipReason) {
	f.t.Helper()
	f.await("a decision", func() bool {
		f.readRule.confirmSuspectedReads(f.t.Context())
		return len(f.readRule.unconfirmedReads) == 0
	})

	events := f.LatestEvents()
	if wantSkip != "" {
		if skipped := countSkippedReads(f.Checker, wantSkip); len(events) > 0 || skipped != 1 {
			f.t.Errorf("reported %+v and skipped %d reads as %q, want only one skipped read", events, skipped, wantSkip)
		}
		return
	}
	if len(events) != 1 {
		f.t.Fatalf("reported %+v, want one violation", events)
	}
	v := events[0]
	assert.Equal(f.t, LinearizableRead, v.Guarantee)
	assert.Equal(f.t, ReasonStaleRevision, v.Reason)
	assert.Equal(f.t, quorum.MemberID(2), v.MemberID)
	assert.Equal(f.t, kvEndpoint, v.Endpoint)
	assert.Equal(f.t, int64(10), v.Revision)
	assert.Equal(f.t, int64(11), v.MinAllowedRevision)
	assert.Equal(f.t, int64(1), v.TotalViolations)
}

func TestLinearizableRead_ReportsStaleReadAfterTappedWrite(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newReadFixture(t)
		f.suspectRead()
		f.setRevisions(11, 11)
		f.members[2].Stop() // a member that is not involved does not matter
		f.decide("")
	})
}

func TestLinearizableRead_ReportsStaleReadAfterProbe(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newReadFixture(t)
		f.setRevisions(11)
		f.awaitWatermarks(11, 10, 10)
		serveKVCall(f.Checker, pb.KV_RangeStream_FullMethodName, 2, 10)
		f.setRevisions(11, 11)
		f.decide("")
	})
}

func TestLinearizableRead_IsSilentIfRevisionsAreSkewed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newReadFixture(t)
		f.suspectRead()
		f.setRevisions(21, 20, 20)
		f.decide(SkipUnknownHistory)
	})
}

func TestLinearizableRead_DismissesHeldReadsOnceSkewIsKnown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newReadFixture(t)
		f.hasNoCommonIndex = true
		for range maxSuspectedReads {
			f.suspectRead()
		}
		f.readRule.confirmSuspectedReads(t.Context())

		f.hasSkew = true
		f.suspectRead()
		f.readRule.confirmSuspectedReads(t.Context())
		assert.Equal(t, 1, countSkippedReads(f.Checker, SkipOverloaded))
		assert.Equal(t, maxSuspectedReads, countSkippedReads(f.Checker, SkipUnknownHistory))
		assert.Equal(t, 1, f.numComparisons, "known skew needs no further evidence")
	})
}

func TestChecker_RunReportsStaleReadAndRollback(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newReferenceFixture(t)
		f.run()
		time.Sleep(2 * time.Second) // for the watermarks and the checkpoint
		reads := &readFixture{Checker: f.checker, t: t, members: f.fakes}

		reads.suspectRead()
		reads.setRevisions(11, 11, 11)
		time.Sleep(2 * time.Second)
		reads.restartWith(memberState{revision: 5}, f.fakes...)
		time.Sleep(2 * time.Second)

		var got []APIGuarantee
		for _, e := range f.checker.LatestEvents() {
			got = append(got, e.Guarantee)
		}
		assert.Equal(t, []APIGuarantee{LinearizableRead, Durability}, got)
	})
}

// The restored cluster has passed the floor by the time of the confirmation.
func TestLinearizableRead_IsSilentAcrossRestore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newReadFixture(t)
		f.suspectRead()
		f.setRevisions(12, 12, 12)
		for _, m := range f.members {
			m.Restart(t)
		}
		f.decide(SkipUnknownHistory)

		// The watermarks start over, even if no poll has seen the members disconnected.
		f.restartWith(memberState{revision: 5}, f.members...)
		time.Sleep(time.Second)
		f.awaitWatermarks(5, 5, 5)
	})
}

// The connections stay open, as they do behind etcd grpc-proxy. Checking resumes
// at the restored revision.
func TestLinearizableRead_IsSilentAcrossRestoreBehindIntermediary(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newReadFixture(t)
		f.suspectRead()
		f.setRevisions(5, 5, 5)
		f.decide(SkipUnknownHistory)

		f.awaitWatermarks(5, 5, 5)
		serveKVCall(f.Checker, pb.KV_Range_FullMethodName, 2, 5)
		if got := takeSuspectedReads(f.Checker); len(got) > 0 {
			t.Errorf("suspected %+v after the restore", got)
		}
	})
}

func TestLinearizableRead_BacksOffAndDropsUnconfirmedRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newReadFixture(t)
		f.hasNoCommonIndex = true
		f.suspectRead()
		f.decide(SkipNotCovered)
		if f.numComparisons == 0 || f.numComparisons > 7 {
			t.Errorf("compared the members %d times, want 1 to 7", f.numComparisons)
		}
	})
}

func TestLinearizableRead_DoesNotQueryMembersWhilePaused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newReadFixture(t)
		f.cfg.Pause.SetPaused(true)
		f.suspectRead()
		f.setRevisions(11, 11)
		if _, ok := f.readRule.requestCurrentRevision(t.Context(), f.cfg.Members.View().Members[0]); ok {
			t.Error("sent a Status request")
		}
		f.decide(SkipNotCovered)
		if f.numComparisons > 0 {
			t.Errorf("compared the members %d times", f.numComparisons)
		}
	})
}
