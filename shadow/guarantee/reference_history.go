package guarantee

import (
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// A sameHistoryProcessSet is a set of etcd processes that are known to share one history, so that a
// revision identifies the same write on all of them. Watch events may be compared only between such
// processes. A restore can keep the cluster and member IDs while it reuses revisions, so a process
// is identified by its [cluster.Conn].
//
// A set lasts as long as its processes include a majority of the voters, because a restored cluster
// needs a majority of new processes. A rolling restart thus preserves the set: each new process
// joins before the next member stops.
//
// The zero value is an empty set. It is not safe for concurrent use.
type sameHistoryProcessSet struct {
	processes map[quorum.MemberID]*cluster.Conn
	// formedAt is the time by which Parallax had connected to all of the etcd processes that
	// initially formed this set. Processes that are later found to share the set's history do not
	// change it.
	formedAt time.Time
}

// A leaderAndTerm identifies a leader's term in office.
type leaderAndTerm struct {
	leaderID quorum.MemberID
	term     uint64
}

// A memberStatusSample is the state of a connected member at one time.
type memberStatusSample struct {
	id      quorum.MemberID
	conn    *cluster.Conn
	isVoter bool

	// The remaining fields are zero unless the member responded to the last probe.
	probedAt      time.Time // when the probe was sent
	leaderAndTerm leaderAndTerm
	revision      int64
}

// A clusterStatusSample is the state of the cluster at one time.
type clusterStatusSample struct {
	view      *cluster.View
	members   []memberStatusSample
	numVoters int // includes the voters that are not connected
}

// sampleClusterStatus returns the cached state of the members. It does no I/O.
func sampleClusterStatus(view *cluster.View) clusterStatusSample {
	sample := clusterStatusSample{view: view}
	for _, listed := range view.MemberList() {
		if !listed.GetIsLearner() {
			sample.numVoters++
		}
	}

	for _, m := range view.Members {
		s := memberStatusSample{id: m.ID, conn: m.Conn(), isVoter: !m.IsLearner}
		probe := m.LastProbe()
		if s.conn != nil && probe.Liveness >= cluster.Responding {
			s.probedAt = probe.RequestedAt
			s.leaderAndTerm = leaderAndTerm{quorum.MemberID(probe.Status.GetLeader()), probe.Status.GetRaftTerm()}
			s.revision = probe.Status.GetHeader().GetRevision()
		}

		// Read the connection again. If it has changed in the meantime, the probe may describe a
		// different process than s.conn, so leave the member out.
		if s.conn != nil && s.conn == m.Conn() {
			sample.members = append(sample.members, s)
		}
	}
	return sample
}

// hasMajority reports whether a majority of the voters satisfies f.
func (s clusterStatusSample) hasMajority(f func(memberStatusSample) bool) bool {
	n := 0
	for _, m := range s.members {
		if m.isVoter && f(m) {
			n++
		}
	}
	return quorum.IsMajority(n, s.numVoters)
}

// isServedWithoutIntermediary reports whether the watch responses that span describes came directly
// from a member of this cluster, that is, whether their headers name this cluster and the member at
// the span's endpoint. Other responses cannot be checked, because an intermediary can mix the
// responses of several etcd processes.
func (s clusterStatusSample) isServedWithoutIntermediary(span *watchSpan) bool {
	m := s.view.MemberAt(span.endpoint)
	return m != nil && m.ID == span.memberID && s.view.ClusterID == span.clusterID
}

// contains reports whether conn leads to the member's process in g.
func (g *sameHistoryProcessSet) contains(id quorum.MemberID, conn *cluster.Conn) bool {
	return conn != nil && g.processes[id] == conn
}

// update removes from g the etcd processes that are no longer connected, and adds the processes
// that report the same leader and term as a majority of the voters that is already in g.
//
// If the remaining processes are not a majority, the cluster may have been restored. update then
// starts over with a majority that agrees on the leader and term, if there is one, and returns
// false. Events from before that point must not be compared with later ones.
func (g *sameHistoryProcessSet) update(sample clusterStatusSample) (isHistoryUnbroken bool) {
	isKnown := func(m memberStatusSample) bool { return g.contains(m.id, m.conn) }
	isHistoryUnbroken = sample.hasMajority(isKnown)

	next := map[quorum.MemberID]*cluster.Conn{}
	for _, m := range sample.members {
		// A process that follows the same leader in the same term as a majority shares that
		// majority's log. Only known processes can vouch for it, unless the set is starting over.
		isVouchedFor := m.leaderAndTerm.leaderID != 0 && sample.hasMajority(func(other memberStatusSample) bool {
			return other.leaderAndTerm == m.leaderAndTerm && (isKnown(other) || !isHistoryUnbroken)
		})
		switch {
		case isHistoryUnbroken && isKnown(m):
			// A known process stays even if it has no leader, as during an election.
			next[m.id] = m.conn
		case isVouchedFor:
			next[m.id] = m.conn
			if !isHistoryUnbroken && m.conn.OpenedAt().After(g.formedAt) {
				g.formedAt = m.conn.OpenedAt()
			}
		}
	}

	g.processes = next
	return isHistoryUnbroken
}

// includesStream reports whether a client's stream to a member, which was opened at openedAt, is
// known to show the history of the processes in g. That requires the stream to have been opened
// after Parallax connected to the member's process, or after Parallax had connected to all of the
// initial processes of g. An older stream can still deliver buffered responses of a process from
// before a restore.
func (g *sameHistoryProcessSet) includesStream(id quorum.MemberID, openedAt time.Time) bool {
	conn, found := g.processes[id]
	// A stream that was opened after formedAt may have been served by the member's previous
	// process. That is safe, because g has kept its majority since formedAt, which rules out a
	// restore.
	return found && (openedAt.After(conn.OpenedAt()) || openedAt.After(g.formedAt))
}

// memberAndQuorumRespondedAfter reports whether the given member and a majority of the voters are
// still etcd processes in g, and have responded to a probe that was sent after t. Until they have,
// their connections may have ended unnoticed, and a restore may have replaced the processes.
func (g *sameHistoryProcessSet) memberAndQuorumRespondedAfter(
	t time.Time, id quorum.MemberID, sample clusterStatusSample,
) bool {
	hasResponded := func(m memberStatusSample) bool {
		return g.contains(m.id, m.conn) && m.probedAt.After(t)
	}
	isMember := func(m memberStatusSample) bool { return m.id == id && hasResponded(m) }
	return sample.hasMajority(hasResponded) && slices.ContainsFunc(sample.members, isMember)
}
