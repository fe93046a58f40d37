package shadow

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/sampler"
)

func TestDetector_RetriesKeyOnLaggingMember(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newDetectorFixture(t)
		f.setRecordOnAll(nil)
		var hasCaughtUp atomic.Bool
		f.cluster.Members[2].Update(func(m *etcdtest.Member) {
			m.RangeFunc = func(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
				if !hasCaughtUp.Swap(true) {
					return nil, etcdtest.ErrFutureRev
				}
				return &pb.RangeResponse{}, nil
			}
		})
		f.observe(f.putCall())
		if f.waitAndCountChecks(1, sampler.TriggerWrite, divergence.Consistent, "") != 1 {
			t.Error("the check is not consistent, although the member caught up")
		}
	})
}

func TestDetector_CheckIsInconclusiveIfMemberKeepsLagging(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixtureWithLaggingMember(t, 2)
		f.observe(f.putCall())
		if f.waitAndCountChecks(1, sampler.TriggerWrite, divergence.Inconclusive,
			compare.FutureRevision.Reason()) != 1 {
			t.Fatal("the check was not counted as inconclusive because of lag")
		}
		if got := f.numReads(2); got != 2 {
			t.Errorf("the lagging member was read %d times, want 2", got)
		}
	})
}

// The task's revision may be compacted while the task is queued, or between the
// two rounds of reads. The divergence must then be found at a newer revision.
func TestDetector_RetriesAtNewerRevisionAfterCompaction(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		for roundsBeforeCompaction := range 2 {
			f := newDetectorFixture(t)
			var readsAtTaskRevision atomic.Int64
			for i := range f.cluster.Members {
				f.setRecord(i, defaultRecord())
				f.cluster.Members[i].Update(func(m *etcdtest.Member) {
					serveRecord := m.RangeFunc
					m.RangeFunc = func(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
						switch {
						case req.GetRevision() == 7 && readsAtTaskRevision.Add(1) > int64(3*roundsBeforeCompaction):
							return nil, etcdtest.ErrCompacted
						case i == 2: // The key is missing on the third member.
							return &pb.RangeResponse{}, nil
						}
						return serveRecord(ctx, req)
					}
				})
			}
			f.observe(f.putCall())
			f.waitForDivergence()
		}
	})
}

// A slow member is in backoff after its first response, but its mismatch must
// still be confirmed.
func TestDetector_ConfirmsMismatchOnSlowMember(t *testing.T) {
	t.Parallel()
	for name, version := range map[string]string{"batched": "3.6.16", "unbatched": "3.5.6"} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { testMismatchOnSlowMember(t, version) })
		})
	}
}

func testMismatchOnSlowMember(t *testing.T, version string) {
	fake := etcdtest.Start(t, 3, 10)
	for _, m := range fake.Members {
		m.Update(func(m *etcdtest.Member) { m.Version = version })
	}
	f := startDetector(t, fake)
	f.waitForMemberCount(3)
	f.waitFor("a voter to spare", func() bool { return f.breaker.Status() == compare.OK })
	f.setRecordOnAll(defaultRecord())
	f.cluster.Members[2].Update(func(m *etcdtest.Member) {
		m.RangeFunc = func(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
			time.Sleep(550 * time.Millisecond) // A read counts as slow after 500 ms.
			return &pb.RangeResponse{}, nil
		}
	})
	f.observe(f.putCall())
	f.waitForDivergence()
}
