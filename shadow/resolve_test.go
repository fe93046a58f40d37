package shadow

import (
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/sampler"
)

// A key that no member has is not divergent, but that cannot be established
// while the member that differed is unreachable.
func TestDetector_ResolvesDeletedKeyOnceMemberIsReachable(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newDetectorFixture(t)
		f.dropKeysOnThirdMember()
		f.observe(f.putCall())
		f.waitForDivergence()

		f.breaker.Force() // Rechecks continue, as they would in a larger cluster.
		f.cluster.Members[2].Stop()
		f.setRecordOnAll(nil)
		numFailedRechecks := func() float64 {
			return f.waitAndCountChecks(1, sampler.TriggerRecheck, divergence.Inconclusive,
				compare.Unreachable.Reason())
		}
		before := numFailedRechecks()
		f.waitFor("a recheck without the stopped member", func() bool {
			return numFailedRechecks() > before
		})
		if !f.hasDivergence() {
			t.Fatal("the divergence was resolved while the divergent member is unreachable")
		}

		f.cluster.Members[2].Restart(t)
		f.waitUntilDivergenceResolved()
	})
}

// A divergence is resolved when the members that differed agree, even if the
// member list has another member that Parallax cannot connect to.
func TestDetector_ResolvesDivergenceDespiteUninvolvedUnreachableMember(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newDetectorFixture(t)
		var memberList []*pb.Member
		for i, url := range append(f.cluster.URLs(), "http://localhost:2379") {
			memberList = append(memberList, &pb.Member{ID: uint64(i + 1), Name: url, ClientURLs: []string{url}})
		}
		for _, m := range f.cluster.Members {
			m.Update(func(m *etcdtest.Member) { m.MemberListOverride = memberList })
		}
		f.waitForMemberCount(4)
		f.breaker.Force() // Rechecks continue, as they would in a larger cluster.

		f.dropKeysOnThirdMember()
		f.observe(f.putCall())
		f.waitForDivergence()
		f.setRecordOnAll(defaultRecord())
		f.waitUntilDivergenceResolved()
	})
}

// Member discovery finds all members although a configured endpoint is dead.
// The divergent member is identified, and removing it resolves the divergence.
func TestDetector_ResolvesRemovedMemberDespiteDeadEndpoint(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fake := etcdtest.Start(t, 3, 10)
		cfg := cluster.Config{
			Endpoints:       []endpoint.Endpoint{fake.Members[0].Endpoint(), {Scheme: "http", Address: "127.0.0.1:1"}},
			DiscoverMembers: true,
		}
		f := startDetectorWithTracker(t, fake, cfg)
		f.waitFor("three reachable members", func() bool {
			conns := f.members.View().Conns()
			return len(conns) == 3 && !slices.Contains(conns, nil)
		})

		f.dropKeysOnThirdMember()
		f.observe(f.putCall())
		f.waitForDivergence()
		f.checkOnlyDivergentKey("a")

		fake.Members[2].Update(func(m *etcdtest.Member) { m.Removed = true })
		f.waitUntilDivergenceResolved()
	})
}

// newMemberList returns a member list with the given IDs, of which the last
// numLearners are learners.
func newMemberList(numLearners int, ids ...uint64) (members []*pb.Member) {
	for i, id := range ids {
		members = append(members, &pb.Member{ID: id, IsLearner: len(ids)-i <= numLearners})
	}
	return members
}

// setVersionAndLagFirstMember makes all members report the given etcd version,
// and the first member report a lower raft index than the others. It waits
// until each member has been probed again.
func (f *detectorFixture) setVersionAndLagFirstMember(version string) {
	for i, m := range f.cluster.Members {
		var changedAt time.Time
		m.Update(func(m *etcdtest.Member) {
			m.Version = version
			m.RaftIndex = 100
			if i == 0 {
				m.RaftIndex = 50
			}
			m.AppliedIndex = m.RaftIndex
			changedAt = time.Now()
		})
		f.waitFor("the next status probe", func() (wasProbed bool) {
			m.Update(func(m *etcdtest.Member) { wasProbed = m.LastStatusAt.After(changedAt) })
			return wasProbed
		})
	}
}

// A member that is lagging, partitioned or without a quorum may return an
// outdated member list. The divergent member counts as removed only if a quorum
// confirms that.
func TestDetector_UnconfirmedMemberListDoesNotResolveDivergence(t *testing.T) {
	t.Parallel()
	withoutThirdMember := func(m *etcdtest.Member) { m.MemberListOverride = newMemberList(0, 1, 2) }
	for name, injectFault := range map[string]func(f *detectorFixture){
		"3.4 member that is replaying its log": func(f *detectorFixture) {
			f.setVersionAndLagFirstMember("3.4.23")
			f.cluster.Members[0].Update(withoutThirdMember)
		},
		"3.4 member that was partitioned before a learner joined": func(f *detectorFixture) {
			f.setVersionAndLagFirstMember("3.4.23")
			f.cluster.Members[2].Update(func(m *etcdtest.Member) { m.IsLearner = true })
			f.cluster.Members[1].Update(func(m *etcdtest.Member) { m.MemberListOverride = newMemberList(1, 1, 2, 3) })
			f.cluster.Members[0].Update(withoutThirdMember)
		},
		"learner": func(f *detectorFixture) {
			f.setVersionAndLagFirstMember("3.4.23")
			f.cluster.Members[0].Update(func(m *etcdtest.Member) {
				m.IsLearner = true
				withoutThirdMember(m)
			})
		},
		"3.6 member without a quorum": func(f *detectorFixture) {
			f.setVersionAndLagFirstMember("3.6.16")
			f.cluster.Members[0].Update(withoutThirdMember)
			f.cluster.Members[1].Stop()
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newDetectorFixture(t)
				f.dropKeysOnThirdMember()
				f.observe(f.putCall())
				f.waitForDivergence()

				injectFault(f)
				for range 20 {
					before := f.numMemberListRequests()
					f.waitFor("another member list request", func() bool { return f.numMemberListRequests() > before })
					f.incident.Update()
				}
				if !f.hasDivergence() {
					t.Error("the divergence was resolved because of a single member's list")
				}
			})
		})
	}
}

// A restored cluster has a new ID, so the old cluster's incident is abandoned.
// This must also happen if Parallax was not running during the restore.
func TestDetector_AbandonsIncidentAfterClusterRestore(t *testing.T) {
	t.Parallel()
	for name, restartDetector := range map[string]bool{"detector running": false, "detector stopped": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newFixtureWithOpenIncident(t)
				if restartDetector {
					f.stopDetector()
				}
				for _, m := range f.cluster.Members {
					m.Stop()
					m.Update(func(m *etcdtest.Member) {
						m.ID += 10
						m.ClusterID = 200
						m.RaftIndex = 3 // a restore starts a new log
					})
				}
				// All members were restored from the same snapshot.
				f.setRecordOnAll(defaultRecord())
				for _, m := range f.cluster.Members {
					m.Listen(t, m.Addr())
				}
				if restartDetector {
					f.startNewDetector()
				}

				f.waitFor("the incident to be abandoned", func() bool {
					events := f.events.ofType(incident.Abandoned)
					return len(events) == 1 && events[0].ClusterID == 0x64
				})
			})
		})
	}
}

// A single endpoint of another cluster is a configuration error. It must not
// close the incident, even if no other endpoint responds.
func TestDetector_ForeignEndpointDoesNotCloseIncident(t *testing.T) {
	t.Parallel()
	for name, restartDetector := range map[string]bool{"detector running": false, "detector stopped": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				foreign := etcdtest.Start(t, 1, 10)
				foreign.Members[0].Update(func(m *etcdtest.Member) {
					m.ID = 77
					m.ClusterID = 200
				})
				f := newFixtureWithOpenIncident(t, foreign.Endpoints()...)
				if restartDetector {
					f.stopDetector()
				}
				for _, m := range f.cluster.Members {
					m.Stop()
				}
				if restartDetector {
					f.startNewDetector()
				}

				f.waitFor("the members to be unreachable", func() bool {
					isConnected := func(m *cluster.Member) bool { return m.Liveness() >= cluster.Connected }
					return !slices.ContainsFunc(f.members.View().Members, isConnected)
				})
				<-time.After(3 * time.Second) // Let the detector poll the members several times.
				if !f.incident.Snapshot().IsOpen() {
					t.Error("the incident was closed because a foreign endpoint responded")
				}
			})
		})
	}
}

// A restartableFixture is a detectorFixture whose Detector can be replaced by a
// new one, which restores the state that Parallax persists in --state-dir.
type restartableFixture struct {
	*detectorFixture
	// savedClusterPin is the persisted identity of the cluster.
	savedClusterPin atomic.Pointer[routing.ClusterPin]
	// startNewDetector starts a Detector from the persisted state.
	startNewDetector func()
}

// newFixtureWithOpenIncident returns a fixture with an open incident, because
// the key "a" is missing on the third member.
func newFixtureWithOpenIncident(t *testing.T, extraEndpoints ...endpoint.Endpoint) *restartableFixture {
	fake := etcdtest.Start(t, 3, 10)
	f := new(restartableFixture)
	f.startNewDetector = func() {
		cfg := cluster.Config{
			Endpoints: append(fake.Endpoints(), extraEndpoints...),
			OnRoutingDecision: func(d routing.Decision) {
				if d.Pin.ClusterID != 0 {
					f.savedClusterPin.Store(&d.Pin)
				}
			},
		}
		f.detectorFixture = startDetectorWithTracker(t, fake, cfg, func(d *Detector) {
			if f.detectorFixture != nil {
				d.members.RestorePin(*f.savedClusterPin.Load())
				d.incident.Restore(f.incident.Snapshot().State)
			}
		})
	}
	f.startNewDetector()
	f.waitFor("three members and a saved cluster identity", func() bool {
		return len(f.members.View().Members) == 3 && f.savedClusterPin.Load() != nil
	})

	f.dropKeysOnThirdMember()
	f.observe(f.putCall())
	f.waitForDivergence()
	return f
}
