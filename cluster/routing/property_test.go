package routing

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// numSeeds returns n, or ten times as many with FULL=1.
func numSeeds(n uint64) uint64 {
	if testutil.IsFull() {
		return 10 * n
	}
	return n
}

// Under random member faults, clients are drained only for a lasting reason,
// never from the last usable member, and not repeatedly within
// a short time. They never write to a foreign cluster.
//
// This also holds for two Parallax instances with different views, such as when
// only one of them is partitioned from a member or considers it divergent.
func TestRouter_PropertyDrainsOnlyWithCause(t *testing.T) {
	testutil.SkipIfShort(t)
	for seed := range numSeeds(300) {
		rng := rand.New(rand.NewPCG(seed, 0))
		base := newScenario()
		for i := range quorum.MemberID(3) {
			server := base.serverAt(fmt.Sprint("m", i+1))
			server.Configured, server.wasProbed = true, true
			server.IsLocal = i == 0 && rng.IntN(2) == 0
			server.ClusterID, server.MemberID = 'A', i+1
			server.Voters = []Voter{{ID: 1}, {ID: 2}, {ID: 3}}
			server.Revision = 1000
			base.configured = append(base.configured, server.Endpoint)
		}

		instances := []*proxyInstance{newProxyInstance(base), newProxyInstance(base)}
		for _, p := range instances {
			p.partitionedSince = map[endpoint.Endpoint]time.Time{}
			p.lastDecision = p.updateRouter()
		}
		for step := range 300 {
			if rng.IntN(4) == 0 {
				injectRandomMemberFault(rng, &instances[0].scenario)
			}
			if step%20 == 0 { // an instance's view is stable for at least 20 seconds
				instances[rng.IntN(2)].randomizeLocalView(rng)
			}
			for _, p := range instances {
				p.now = p.now.Add(time.Second)
				if violation := p.updateAndCheck(); violation != "" {
					t.Fatalf("seed %d, %v: %s: %+v", seed, p.now.Sub(p.startedAt), violation, p.lastDecision)
				}
			}
		}
	}
}

// injectRandomMemberFault makes a random change to one of three members, or
// applies a write. Only the third member ever joins a foreign cluster.
func injectRandomMemberFault(rng *rand.Rand, s *scenario) {
	server := s.servers[rng.IntN(len(s.servers))]
	switch rng.IntN(8) {
	case 0:
		server.downSince = s.now
	case 1:
		server.IsLeaderless = true
	case 2:
		server.isSlow = !server.isSlow
	case 3:
		server.isStalled = !server.isStalled
	case 4:
		server.IsDisconnected = !server.IsDisconnected
	case 5: // the member is wiped and bootstraps a new cluster
		if server == s.servers[2] && server.isUp() {
			server.ClusterID, server.Voters, server.Revision = 'B', []Voter{{ID: 3}}, 1
			server.reconnect()
		}
	case 6: // a write
		for _, m := range s.servers {
			if !m.isStalled && m.isUp() && m.ClusterID == 'A' {
				m.CommitIndex = max(s.servers[0].CommitIndex, s.servers[1].CommitIndex, s.servers[2].CommitIndex) + 1
				m.Revision = 1000 + int64(m.CommitIndex)
			}
		}
	case 7: // the member recovers
		server.downSince, server.IsLeaderless = time.Time{}, false
		server.isSlow, server.isStalled, server.IsDisconnected = false, false, false
		server.ClusterID, server.Voters = 'A', []Voter{{ID: 1}, {ID: 2}, {ID: 3}}
	}
}

// A proxyInstance is one of two simulated Parallax instances. They share the
// servers, but each has its own Router and its own network partitions.
type proxyInstance struct {
	scenario
	lastDrainedAt    map[endpoint.Endpoint]time.Time
	lastDrainReason  map[endpoint.Endpoint]ExclusionReason
	lastInRotationAt map[endpoint.Endpoint]time.Time
	lastDecision     Decision
}

func newProxyInstance(base scenario) *proxyInstance {
	return &proxyInstance{
		scenario:         base,
		lastDrainedAt:    map[endpoint.Endpoint]time.Time{},
		lastDrainReason:  map[endpoint.Endpoint]ExclusionReason{},
		lastInRotationAt: map[endpoint.Endpoint]time.Time{},
	}
}

func (p *proxyInstance) isPartitionedFrom(server *fakeServer) bool {
	_, ok := p.partitionedSince[server.Endpoint]
	return ok
}

// canReach reports whether server is running and is not partitioned from p.
func (p *proxyInstance) canReach(server *fakeServer) bool {
	return server.isUp() && !p.isPartitionedFrom(server)
}

// randomizeLocalView clears the instance's partitions and divergent members. It
// may then partition it from one member, or mark one member as divergent.
func (p *proxyInstance) randomizeLocalView(rng *rand.Rand) {
	server := p.servers[rng.IntN(len(p.servers))]
	clear(p.partitionedSince)
	p.avoidedIDs = nil
	switch rng.IntN(3) {
	case 0:
		p.partitionedSince[server.Endpoint] = p.now
	case 1:
		p.avoidedIDs = []quorum.MemberID{server.MemberID}
	}
}

// updateAndCheck computes the next decision. It returns a description of the
// first property that the decision violates, or "".
func (p *proxyInstance) updateAndCheck() string {
	prev, decision := p.lastDecision, p.updateRouter()
	p.lastDecision = decision

	// The proxy sends a client to the first endpoint that it can reach.
	for _, ep := range slices.Concat(decision.Priority...) {
		server := p.serverAt(ep.Address)
		if !p.canReach(server) {
			continue
		}
		if server.ClusterID != 'A' {
			return ep.String() + " belongs to a foreign cluster, but a client would write to it"
		}
		break
	}

	for _, server := range p.servers {
		if violation := p.checkEndpoint(server, prev, decision); violation != "" {
			return server.String() + " " + violation
		}
	}
	return ""
}

// checkEndpoint checks how decision treats one server, and records when the
// server was in rotation or was drained. It returns the violation, or "".
func (p *proxyInstance) checkEndpoint(server *fakeServer, prev, decision Decision) string {
	ep := server.Endpoint
	isRoutable := slices.Contains(slices.Concat(decision.Priority...), ep)
	isDivergent := slices.Contains(p.avoidedIDs, server.MemberID)
	if server.ClusterID == 'A' && isDivergent && isRoutable {
		return "is divergent, but a client could reach it"
	}
	if server.ClusterID == 'A' && !isDivergent && !p.isPartitionedFrom(server) && !isRoutable {
		return "belongs to the pinned cluster, but is not even a fallback"
	}
	if server.ClusterID != 'A' && p.canReach(server) && !isRefused(decision, ep) {
		return "belongs to a foreign cluster, but is not excluded"
	}

	i := slices.IndexFunc(decision.Exclusions, func(e Exclusion) bool { return e.Endpoint == ep })
	if i < 0 {
		p.lastInRotationAt[ep] = p.now
		return ""
	}
	if !isDrained(decision, ep) || isDrained(prev, ep) {
		return ""
	}

	// The endpoint has just started draining.
	reason := decision.Exclusions[i].Reason
	// A divergence and a failure are unrelated, so either may follow the other at once.
	isUnrelated := (reason == ReasonDivergent) != (p.lastDrainReason[ep] == ReasonDivergent)
	isUsable := func(other *fakeServer) bool { return reasonOf(decision, other.Endpoint) <= ReasonRecovering }
	run := p.probeRuns[ep]
	minFailure := 2 * time.Second
	if s := decision.Exclusions[i].Status; s.FailedProbes >= 2 && s.SilentFor == 0 && !s.IsLeaderless {
		minFailure = 0 // two probes suffice for a stalled member
	}
	switch {
	case !slices.ContainsFunc(p.servers, isUsable):
		return "is drained although no endpoint is usable"
	case reason != ReasonDivergent && (!run.isFailing || p.now.Sub(run.since) < minFailure):
		return "is drained for the transient reason " + reason.String()
	case !isUnrelated && p.lastInRotationAt[ep].After(p.lastDrainedAt[ep]) &&
		p.now.Sub(p.lastDrainedAt[ep]) < 5*time.Second:
		return "is drained twice within five seconds"
	}
	// A member that has closed its connections has no clients to drain.
	if !decision.Exclusions[i].Status.IsDisconnected {
		p.lastDrainedAt[ep], p.lastDrainReason[ep] = p.now, reason
	}
	return ""
}

// Clients write only to the pinned cluster, and reach it whenever it is
// healthy.
//
// The cluster grows and shrinks down to one voter, single members are restored
// as separate clusters and receive writes, others are down for minutes, two
// Parallax instances are partitioned from different members, and an unrelated
// etcd runs at the address that all members advertise.
func TestRouter_PropertyClientsStayWithPinnedCluster(t *testing.T) {
	testutil.SkipIfShort(t)
	for seed := range numSeeds(100) {
		rng := rand.New(rand.NewPCG(seed, 1))
		sim := &membershipSimulation{scenario: newScenario(), isForeign: map[*fakeServer]bool{}, revision: 1000}
		for i := range 5 {
			server := sim.serverAt(fmt.Sprint("m", i+1))
			server.Configured, server.wasProbed = true, true
			server.downSince = sim.now
			sim.configured = append(sim.configured, server.Endpoint)
		}
		for i := range 1 + rng.IntN(3) {
			sim.addVoter(sim.servers[i])
		}

		unrelated := sim.serverAt("localhost")
		unrelated.wasProbed = true
		unrelated.ClusterID, unrelated.MemberID = 'X', 99
		unrelated.Voters = []Voter{{ID: 99}}
		unrelated.Revision = 5000
		sim.isForeign[unrelated] = true

		instances := []*proxyInstance{newProxyInstance(sim.scenario), newProxyInstance(sim.scenario)}
		for step := range 600 {
			sim.now = sim.now.Add(time.Second)
			if step > 5 && rng.IntN(8) == 0 {
				sim.applyRandomEvent(rng, instances)
			}
			for _, p := range instances {
				p.now = sim.now
				if violation := sim.updateAndCheck(p); violation != "" {
					t.Fatalf("seed %d, %ds: %s: voters %v: %+v\n%s",
						seed, step, violation, sim.voterIDs, p.Pin, strings.Join(sim.eventLog, "\n"))
				}
			}
		}
	}
}

// A membershipSimulation models the true state of the clients' cluster and of
// the servers that have left it.
type membershipSimulation struct {
	scenario
	voterIDs     []quorum.MemberID
	lastMemberID quorum.MemberID      // the last ID that was assigned
	isForeign    map[*fakeServer]bool // the server is in another cluster, regardless of its IDs
	// hasUnobservedRestore is set while a separately restored member has not yet
	// been observed together with a quorum of the real cluster.
	hasUnobservedRestore bool
	revision             int64
	eventLog             []string
}

func (sim *membershipSimulation) isVoter(server *fakeServer) bool {
	return !sim.isForeign[server] && slices.Contains(sim.voterIDs, server.MemberID)
}

// countVoters returns the number of servers other than except that are voters,
// and how many of those are running. except may be nil.
func (sim *membershipSimulation) countVoters(except *fakeServer) (total, running int) {
	for _, server := range sim.servers {
		if server == except || !sim.isVoter(server) {
			continue
		}
		total++
		if server.isUp() {
			running++
		}
	}
	return total, running
}

func (sim *membershipSimulation) hasQuorum() bool {
	_, running := sim.countVoters(nil)
	return quorum.IsMajority(running, len(sim.voterIDs))
}

// keepsQuorumWithout reports whether server, which must be running, is a voter
// that can be removed without the cluster losing its quorum.
func (sim *membershipSimulation) keepsQuorumWithout(server *fakeServer) bool {
	_, running := sim.countVoters(nil)
	numVoters := len(sim.voterIDs)
	return sim.isVoter(server) && numVoters > 1 && quorum.IsMajority(running-1, numVoters-1)
}

// addVoter starts server as a new voting member of the cluster.
func (sim *membershipSimulation) addVoter(server *fakeServer) {
	sim.lastMemberID++
	sim.voterIDs = append(sim.voterIDs, sim.lastMemberID)
	server.ClusterID, server.MemberID = 'A', sim.lastMemberID
	server.reconnect()
	server.downSince = time.Time{}
	delete(sim.isForeign, server)
	sim.replicateWrite()
}

// replicateWrite commits a write if the cluster has a quorum, and updates the
// revision, member list and leader status of each running voter. Foreign
// servers receive writes of their own.
func (sim *membershipSimulation) replicateWrite() {
	hasLeader := sim.hasQuorum()
	if hasLeader {
		sim.revision++
	}
	for _, server := range sim.servers {
		switch {
		case sim.isForeign[server]:
			server.Revision += 2
			server.CommitIndex += 2
		case !sim.isVoter(server) || !server.isUp():
		case !hasLeader:
			server.IsLeaderless = true
		default:
			server.IsLeaderless = false
			server.Revision = sim.revision
			server.CommitIndex = uint64(sim.revision)
			server.Voters = nil
			for _, id := range sim.voterIDs {
				addresses := []endpoint.Endpoint{httpEndpoint("localhost")}
				server.Voters = append(server.Voters, Voter{ID: uint64(id), Addresses: addresses})
			}
		}
	}
}

// applyRandomEvent applies one random event, if its preconditions are met.
//
// The member list changes only while both instances can reach all voters. A
// member is restored separately only while they can reach another voter, and no
// further member fails until they have observed it together with a quorum.
// Without that observation, it would be indistinguishable from a restore of the
// entire cluster.
func (sim *membershipSimulation) applyRandomEvent(rng *rand.Rand, instances []*proxyInstance) {
	server := sim.servers[rng.IntN(5)]
	isPartitioned := len(instances[0].partitionedSince)+len(instances[1].partitionedSince) > 0
	total, running := sim.countVoters(nil)
	allReachable := !isPartitioned && running == total
	if allReachable && sim.hasQuorum() {
		sim.hasUnobservedRestore = false
	}

	others, othersRunning := sim.countVoters(server)
	canRemove := allReachable && sim.keepsQuorumWithout(server)
	canJoin := allReachable && !slices.Contains(sim.voterIDs, server.MemberID) && sim.hasQuorum()
	canRestore := !isPartitioned && server.MemberID != 0 && othersRunning > 0 &&
		quorum.IsMajority(others, len(sim.voterIDs))

	var event string
	switch n := rng.IntN(8); {
	case n == 0 && sim.isVoter(server) && !sim.hasUnobservedRestore:
		event = "goes down"
		server.downSince = sim.now
	case n == 1:
		event = "and all other servers are up"
		sim.startAllServers()
	case n == 2 && canRemove:
		event = "is removed"
		server.downSince = sim.now
		sim.voterIDs = slices.DeleteFunc(slices.Clone(sim.voterIDs), func(id quorum.MemberID) bool {
			return id == server.MemberID
		})
	case n == 3 && canJoin:
		event = "joins"
		sim.addVoter(server)
	case n == 4 && canRestore:
		event = "is restored as a separate cluster"
		sim.restoreSeparately(rng, server)
	case n == 5 && !sim.hasUnobservedRestore:
		event = "and others may be partitioned"
		sim.partitionRandomly(rng, instances[rng.IntN(2)])
	case n == 6:
		event = "and all others are no longer partitioned"
		instances[0].partitionedSince, instances[1].partitionedSince = nil, nil
	}
	if event != "" {
		sim.eventLog = append(sim.eventLog, fmt.Sprintf("%v %s %s", sim.now.Sub(sim.startedAt), server.Endpoint, event))
	}
	sim.replicateWrite()
}

// startAllServers starts all voters and foreign servers that are down.
func (sim *membershipSimulation) startAllServers() {
	for _, server := range sim.servers {
		if sim.isVoter(server) || sim.isForeign[server] {
			server.downSince = time.Time{}
		}
	}
}

// restoreSeparately turns server into a single-member cluster at an older
// revision. Half of the time, it keeps its cluster ID.
func (sim *membershipSimulation) restoreSeparately(rng *rand.Rand, server *fakeServer) {
	sim.hasUnobservedRestore = true
	sim.isForeign[server] = true
	server.downSince, server.IsLeaderless = time.Time{}, false
	server.Voters = []Voter{{ID: uint64(server.MemberID)}}
	server.Revision = rng.Int64N(sim.revision)
	server.CommitIndex = 5
	server.reconnect()
	if rng.IntN(2) == 0 {
		server.ClusterID = 'B'
	}
}

// partitionRandomly partitions p from a random subset of the configured
// servers.
func (sim *membershipSimulation) partitionRandomly(rng *rand.Rand, p *proxyInstance) {
	p.partitionedSince = map[endpoint.Endpoint]time.Time{}
	for _, ep := range sim.configured {
		if rng.IntN(2) == 0 {
			p.partitionedSince[ep] = sim.now
		}
	}
}

// updateAndCheck computes the next decision of p. It returns a description of
// the first property that the decision violates, or "".
func (sim *membershipSimulation) updateAndCheck(p *proxyInstance) string {
	decision := p.updateRouter()
	isHealthy := sim.hasQuorum()
	for _, server := range sim.servers {
		if sim.isVoter(server) && !p.canReach(server) {
			isHealthy = false
		}
		isExcluded := isRefused(decision, server.Endpoint)
		if sim.isForeign[server] && server.Configured && p.canReach(server) && !isExcluded {
			return server.String() + " belongs to a foreign cluster, but is not excluded"
		}
	}
	for _, server := range sim.servers {
		isRecovering := reasonOf(decision, server.Endpoint) == ReasonRecovering
		isPreferred := len(decision.Priority) > 0 && slices.Contains(decision.Priority[0], server.Endpoint)
		if isHealthy && !isRecovering && sim.isVoter(server) != isPreferred {
			return server.String() + " must be in rotation exactly if it is a voter of the healthy cluster"
		}
	}
	return ""
}

// Discovered members are compared but never receive clients, even if the only
// configured endpoint is down. Only the operator decides where the clients'
// secrets are sent.
func TestRouter_RoutesOnlyToConfiguredEndpoints(t *testing.T) {
	voters := []Voter{{ID: 1}, {ID: 2}, {ID: 3}}
	member := func(id quorum.MemberID, configured bool) EndpointStatus {
		return EndpointStatus{
			Endpoint:     httpEndpoint(fmt.Sprint("m", id)),
			Configured:   configured,
			PassedProbes: 1,
			IsCurrent:    true,
			ClusterID:    'A',
			MemberID:     id,
			Voters:       voters,
		}
	}
	for _, unreachableFor := range []time.Duration{0, time.Minute} {
		m1 := member(1, true)
		if unreachableFor > 0 {
			m1.SilentFor, m1.FailedProbes, m1.PassedProbes, m1.IsCurrent = unreachableFor, 60, 0, false
		}
		decision := new(Router).Update(time.Unix(1e9, 0), []EndpointStatus{m1, member(2, false), member(3, false)})
		if got := slices.Concat(decision.Priority...); !slices.Equal(got, []endpoint.Endpoint{httpEndpoint("m1")}) {
			t.Errorf("m1 unreachable for %v: clients are routed to %v, want only m1", unreachableFor, got)
		}
	}
}

// isRefused reports whether ep must have no clients, not even as a last resort.
func isRefused(d Decision, ep endpoint.Endpoint) bool {
	return d.Actions[ep] == endpoint.Close && !slices.Contains(slices.Concat(d.Priority...), ep)
}

func isDrained(d Decision, ep endpoint.Endpoint) bool {
	return d.Actions[ep] >= endpoint.Redirect && !isRefused(d, ep)
}

// reasonOf returns why d has taken ep out of rotation, or ReasonNone.
func reasonOf(d Decision, ep endpoint.Endpoint) ExclusionReason {
	if i := slices.IndexFunc(d.Exclusions, func(e Exclusion) bool { return e.Endpoint == ep }); i >= 0 {
		return d.Exclusions[i].Reason
	}
	return ReasonNone
}
