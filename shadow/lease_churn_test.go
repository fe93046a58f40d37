package shadow

import (
	"math"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

// longLivedLease is never replaced. It has the highest ID, so it is the first lease that the
// monitor leaves out when there are too many mismatches to track.
const longLivedLease = math.MaxInt64

// A churnFixture runs a Detector, with the shipped intervals, on three members whose oldest lease
// is constantly replaced by a new one.
type churnFixture struct {
	t                    *testing.T
	members              []*etcdtest.Member
	detector             *Detector
	numLeases, perSecond int

	mu        sync.Mutex
	isPaused  bool
	churnTime time.Duration // how long leases had been changing at updatedAt
	updatedAt time.Time
	findings  []divergence.Finding
}

func startChurn(t *testing.T, leader quorum.MemberID) *churnFixture {
	c := etcdtest.Start(t, 3, 10)
	f := &churnFixture{t: t, members: c.Members, numLeases: 100_000, perSecond: 60, updatedAt: time.Now()}
	if !testutil.IsFull() {
		// Short lists are compared more often. At this rate, more leases still change between
		// two rounds than the monitor can track.
		f.numLeases, f.perSecond = 1500, 300
	}

	for _, m := range c.Members {
		// These are the times that real members need to list 100,000 leases.
		listTime := 75 * time.Millisecond
		if m.ID == leader {
			listTime = 620 * time.Millisecond
		}
		m.Update(func(m *etcdtest.Member) {
			m.LeaderID, m.RaftIndex, m.AppliedIndex, m.Leases = leader, 100, 100, []int64{longLivedLease}
			m.MutateResponse = func(resp any) { f.addChurn(resp, listTime) }
		})
	}

	f.detector, _ = runAllComponents(t, c, config.Default().ScanInterval, func(cfg *Config) {
		cfg.OnEvent = func(e incident.Event) {
			f.mu.Lock()
			defer f.mu.Unlock()
			if e.Type == incident.Found {
				f.findings = append(f.findings, *e.Finding)
			}
		}
	})
	return f
}

func (f *churnFixture) addChurn(resp any, listTime time.Duration) {
	numReplaced := f.advance()
	switch resp := resp.(type) {
	case *pb.StatusResponse:
		// A replacement consists of a revocation and a grant.
		resp.RaftIndex += 2 * uint64(numReplaced)
		resp.RaftAppliedIndex += 2 * uint64(numReplaced)
	case *pb.LeaseLeasesResponse:
		for i := 1; i < f.numLeases; i++ {
			resp.Leases = append(resp.Leases, &pb.LeaseStatus{ID: int64(numReplaced + i)})
		}
		select {
		case <-time.After(listTime):
		case <-f.t.Context().Done():
		}
	}
}

// advance returns the number of leases that have been replaced by now.
func (f *churnFixture) advance() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	if !f.isPaused {
		f.churnTime += time.Since(f.updatedAt)
	}
	f.updatedAt = time.Now()
	return int(f.churnTime.Seconds() * float64(f.perSecond))
}

func (f *churnFixture) setPaused(isPaused bool) {
	f.advance()
	f.mu.Lock()
	defer f.mu.Unlock()
	f.isPaused = isPaused
}

// restart restarts a member with the given long-lived leases.
func (f *churnFixture) restart(m *etcdtest.Member, leases ...int64) {
	m.Stop()
	m.Update(func(m *etcdtest.Member) { m.Leases = leases })
	m.Listen(f.t, m.Addr())
	synctest.Wait()
}

func (f *churnFixture) isConsistent() bool {
	return f.detector.ScanStatus().Verdict == divergence.Consistent && !f.detector.Incident().IsOpen()
}

func (f *churnFixture) eventually(description string, cond func() bool) {
	f.t.Helper()
	start := time.Now()
	for ; !cond(); time.Sleep(50 * time.Millisecond) {
		if time.Since(start) > 3*time.Minute {
			f.t.Fatalf("timed out waiting until %s", description)
		}
	}
	f.t.Logf("%s after %v", description, time.Since(start))
}

// always requires cond to hold for several rounds of comparisons, and also in the middle of a round.
func (f *churnFixture) always(description string, cond func() bool) {
	f.t.Helper()
	for start := time.Now(); time.Since(start) < 2*time.Minute; time.Sleep(50 * time.Millisecond) {
		if !cond() {
			f.t.Fatalf("after %v, it is no longer true that %s", time.Since(start), description)
		}
	}
}

func TestDetector_ComparesLeasesUnderChurn(t *testing.T) {
	testutil.SkipIfShort(t)
	for name, leader := range map[string]quorum.MemberID{"damaged leader": 1, "damaged follower": 2} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := startChurn(t, leader)
				damaged, isOpen := f.members[0], f.detector.Incident().IsOpen
				f.eventually("the healthy cluster is consistent", f.isConsistent)
				f.always("the healthy cluster is consistent", f.isConsistent)

				f.restart(damaged)
				f.always("the missing lease prevents a consistent verdict", func() bool { return !f.isConsistent() })

				// Any of the grants could have granted the missing lease again, so the proof needs a lull.
				f.setPaused(true)
				f.eventually("the missing lease is reported", isOpen)
				f.setPaused(false)

				// A restart discards the proof, but repairs nothing.
				f.restart(damaged)
				f.always("the incident is open", isOpen)

				f.restart(damaged, longLivedLease)
				f.eventually("the repaired cluster is consistent", f.isConsistent)

				f.mu.Lock()
				defer f.mu.Unlock()
				for _, finding := range f.findings {
					if finding.Subject != cluster.FormatID(longLivedLease) {
						t.Errorf("got the finding %+v, want only the missing lease", finding)
					}
				}
				if got := f.findings[0].Suspects(); !slices.Contains(got, damaged.ID) {
					t.Errorf("the suspects are %v, want them to include %v", got, damaged.ID)
				}
			})
		})
	}
}
