package cluster

import (
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/cluster/routing"
)

// An endpointKind classifies the server at an endpoint.
type endpointKind int

const (
	kindMember       endpointKind = iota // a single member; assumed until shown otherwise
	kindLoadBalancer                     // several members; an endpoint never loses this kind
	kindClone                            // a member of another cluster with the same IDs; see prober.kind
	kindNotEtcd                          // a server that lacks a cluster or member ID, such as kine
)

// A probeState summarizes an endpoint's probes so far. It is immutable once stored in a prober.
type probeState struct {
	// conn is the connection of the last probe, and nil before the first. numUnanswered is the
	// number of consecutive Status requests on conn that got no answer.
	conn          *Conn
	numUnanswered int
	probedAt      time.Time

	// last is the outcome of the last probe. Most problems count only if previous, the outcome of
	// the probe before it, shows them too.
	last, previous outcome
	// streak is the number of consecutive probes that have passed, or failed, like the last.
	streak  int
	silence silence

	// reads holds the durations of the latest linearizable reads.
	reads recentDurations
	// roundTrips holds the durations of the latest Status requests.
	roundTrips recentDurations

	// These fields describe the last successful Status request, and survive later failures.
	// statusConn differs from conn if Status has not succeeded since the Conn was replaced.
	identity
	status            *pb.StatusResponse
	statusConn        *Conn
	statusRequestedAt time.Time
	// appliedPrevCommit reports whether the member has applied the commit index that it reported in
	// its previous response. See selectLocalList.
	appliedPrevCommit bool
	// wasRestored is set once a response on statusConn has satisfied [routing.ProvesRestore].
	wasRestored bool
	// hasReconnected is set if statusConn is not the first connection on which the endpoint has answered.
	hasReconnected bool

	// memberList is the member's own list as a probe read it at listedAt, or nil. The memberLister
	// may have a newer list; see prober.memberList.
	memberList []*pb.Member
	listedAt   time.Time

	// Only an endpoint of kindMember is used for shadow reads. For the other kinds, kindMessage
	// tells the operator why the endpoint is not used. Probes cannot recognize a clone, so kind is
	// never kindClone.
	kind        endpointKind
	kindMessage string
	// pendingTestConns is how many of the loadBalancerTestConns have yet to respond.
	pendingTestConns int
}

// A silence is a run of consecutive probes, up to the last, that got no response at all. It is zero
// if the last probe got a response.
type silence struct {
	numProbes int
	duration  time.Duration
}

// extendedBy returns s with one more probe, which ended elapsed after the previous probe.
func (s silence) extendedBy(elapsed, probeInterval time.Duration) silence {
	// Round away the jitter. Otherwise, ten intervals often add up to just under the ten seconds
	// that the router waits before it switches clusters, and clients wait for an eleventh probe.
	// Add at least a nanosecond, because zero means that the endpoint is reachable.
	return silence{s.numProbes + 1, s.duration + max(elapsed.Round(probeInterval/4), 1)}
}

// recordStatus updates s with a successful Status response that arrived on s.conn.
func (s *probeState) recordStatus(resp *pb.StatusResponse, requestedAt time.Time) {
	reported := progressOf(resp)
	if reported.identity != s.identity {
		// appliedPrevCommit must not be based on another member's commit index.
		s.status = nil
	}
	if reported.identity != s.identity || s.conn != s.statusConn {
		// This may be a new process, so forget what the old process reported.
		s.memberList, s.listedAt = nil, time.Time{}
		s.wasRestored = false
		s.hasReconnected = s.statusConn != nil

		// This probe can still fail, for example if a restarted member has no leader yet. The
		// router takes a long streak of failures for a long stall, so leave out the probes during
		// which the member was down. A stalled member whose Conn was merely replaced keeps its
		// streak. Otherwise, each new Conn would restart the router's timer for moving watches off
		// the member.
		if s.last.status == statusSilent {
			s.streak = 0
		}
	}

	// A revision above the commit index proves a restore. Remember the proof, because logins and
	// leases add raft entries but no revisions, so the index can catch up.
	s.wasRestored = s.wasRestored || routing.ProvesRestore(reported.revision, reported.commitIndex)
	// At this point, s.status is still the previous response, or nil.
	s.appliedPrevCommit = s.status.GetRaftIndex() > 0 && reported.appliedIndex >= s.status.GetRaftIndex()

	s.identity, s.status, s.statusConn, s.statusRequestedAt = reported.identity, resp, s.conn, requestedAt
}

// recordOutcome adds the outcome of a probe to s. elapsed is the time since the previous probe.
func (s *probeState) recordOutcome(o outcome, elapsed, probeInterval time.Duration) {
	s.previous, s.last = s.last, o

	if o.passed != s.previous.passed {
		s.streak = 0
	}
	s.streak++

	s.numUnanswered++
	if !o.status.isUnanswered() {
		s.numUnanswered = 0
	}

	s.silence = s.silence.extendedBy(elapsed, probeInterval)
	if o.status != statusSilent {
		s.silence = silence{}
	}
}

// isUnresponsive reports whether the last two Status requests both went unanswered.
func (s *probeState) isUnresponsive() bool {
	return s.last.status.isUnanswered() && s.previous.status.isUnanswered()
}

// hasPassedAsVoter reports whether the last probe passed and identified a voter. It tests the status
// too, because an endpoint that refuses Status can pass on its health check alone.
func (s *probeState) hasPassedAsVoter() bool {
	return s.last.status == statusOK && s.last.passed && !s.last.isLearner
}

// respondsAsOtherThan reports whether the last probe reached a member other than id. It is false
// after a failed Status, when s.memberID may belong to a member that has since been replaced.
func (s *probeState) respondsAsOtherThan(id quorum.MemberID) bool {
	return s.last.status == statusOK && s.memberID != 0 && s.memberID != id
}

// hasOnlyLocalMemberList reports whether the member runs etcd 3.3 or 3.4, which have no
// linearizable MemberList.
func (s *probeState) hasOnlyLocalMemberList() bool {
	v := ParseVersion(s.status.GetVersion())
	return v.AtLeast("3.3.0") && v.Before("3.5.0")
}

// lacksAppliedIndex reports whether the member runs etcd 3.3 or earlier, which does not report its
// applied index in Status.
func (s *probeState) lacksAppliedIndex() bool {
	return ParseVersion(s.status.GetVersion()).Before("3.4.0")
}

// recentDurations is an immutable list of the latest durations, oldest first.
type recentDurations []time.Duration

// with returns a copy of r with d appended, dropping the oldest entry if the list is full. If d is
// zero, meaning that there was no measurement, it returns r.
func (r recentDurations) with(d time.Duration) recentDurations {
	const maxLen = 15
	if d == 0 {
		return r
	}
	return append(slices.Clone(r[max(0, len(r)+1-maxLen):]), d)
}

func (r recentDurations) median() time.Duration {
	if len(r) == 0 {
		return 0
	}
	return slices.Sorted(slices.Values(r))[len(r)/2]
}
