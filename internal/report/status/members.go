package status

import (
	"cmp"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
)

// A Cluster describes an etcd cluster and its members.
type Cluster struct {
	ID      string   `json:"cluster_id"` // empty until a member has reported it
	Name    string   `json:"cluster_name"`
	Members []Member `json:"members"`
}

// A Member describes the last known state of an etcd member.
type Member struct {
	ID        quorum.MemberID `json:"id"`
	Name      string          `json:"name"`
	Role      string          `json:"role"` // "voter" or "learner"
	IsLeader  bool            `json:"leader"`
	Endpoint  string          `json:"endpoint,omitempty"` // empty if Parallax has no usable address for the member
	Reachable bool            `json:"reachable"`

	// ConnError describes the connection error that prevents the member from
	// being compared, if there is one.
	ConnError string `json:"problem,omitempty"`

	// MemberStats is nil if the member has never responded.
	*MemberStats

	// LastVerifiedAt is when one of the member's responses last matched those of
	// other members. It is zero if that has not happened since the member last
	// became reachable.
	LastVerifiedAt time.Time `json:"last_verified,omitzero"`

	// Alarms lists the etcd alarms that are raised for the member.
	Alarms []string `json:"alarms"`
}

// MemberStats holds fields of a member's latest Status response.
type MemberStats struct {
	Version      string `json:"version"`
	Revision     int64  `json:"revision"`
	RaftIndex    uint64 `json:"raft_index"`
	AppliedIndex uint64 `json:"raft_applied_index"`
	RaftTerm     uint64 `json:"raft_term"`
	DBSize       int64  `json:"db_size"`
}

// These are the values of [Member.Role].
const (
	roleVoter   = "voter"
	roleLearner = "learner"
)

// DescribeCluster returns the last known state of each member in the tracker's
// member list, sorted by name. alarms returns the active alarms by member ID.
// The Name of the result is left empty.
func DescribeCluster(tracker *cluster.Tracker, alarms func() map[quorum.MemberID][]string) Cluster {
	view := tracker.View()
	alarmsByMember := alarms()
	c := Cluster{Members: []Member{}}
	if view.ClusterID != 0 {
		c.ID = cluster.FormatID(view.ClusterID)
	}

	memberList := slices.Clone(view.MemberList())
	slices.SortFunc(memberList, func(a, b *pb.Member) int {
		return cmp.Or(cmp.Compare(a.GetName(), b.GetName()), cmp.Compare(a.GetID(), b.GetID()))
	})

	var leaderID, highestTerm uint64
	for _, entry := range memberList {
		id := quorum.MemberID(entry.GetID())
		m := Member{ID: id, Name: entry.GetName(), Role: roleVoter, Alarms: []string{}}
		if entry.GetIsLearner() {
			m.Role = roleLearner
		}
		m.Alarms = append(m.Alarms, alarmsByMember[id]...)
		if problem := tracker.MemberProblem(id); problem.Kind != "" {
			m.ConnError = strings.TrimPrefix(problem.URL+": "+problem.Message, ": ")
		}

		if member := view.Member(id); member != nil {
			probe := member.LastProbe()
			m.Endpoint = member.URL
			m.Reachable = probe.Reachable
			m.MemberStats = newMemberStats(probe.Status)

			// A member that has reconnected may have restarted with different
			// data, so an earlier verification no longer counts.
			m.LastVerifiedAt = probe.VerifiedAt
			if m.Reachable && time.Since(probe.VerifiedAt) > member.ConnectedFor() {
				m.LastVerifiedAt = time.Time{}
			}

			// A partitioned member may still report the leader of an earlier
			// term, so use the response with the highest term.
			if probe.Reachable && probe.Status.GetRaftTerm() > highestTerm {
				leaderID, highestTerm = probe.Status.GetLeader(), probe.Status.GetRaftTerm()
			}
		}
		c.Members = append(c.Members, m)
	}

	for i, entry := range memberList {
		c.Members[i].IsLeader = entry.GetID() == leaderID && leaderID != 0
	}
	return c
}

// newMemberStats extracts the statistics from a Status response. It returns nil
// if resp is nil.
func newMemberStats(resp *pb.StatusResponse) *MemberStats {
	if resp == nil {
		return nil
	}
	return &MemberStats{
		Version:      resp.GetVersion(),
		Revision:     resp.GetHeader().GetRevision(),
		RaftIndex:    resp.GetRaftIndex(),
		AppliedIndex: resp.GetRaftAppliedIndex(),
		RaftTerm:     resp.GetRaftTerm(),
		DBSize:       resp.GetDbSize(),
	}
}

// Members returns the last known state of each member in the tracker's member
// list, sorted by name. The status of a member is either ok or unreachable; it
// does not reflect the results of any comparison.
func Members(tracker *cluster.Tracker) []report.Member {
	view := tracker.View()
	var (
		members     []report.Member
		leaderID    quorum.MemberID
		highestTerm uint64
	)
	for _, entry := range view.MemberList() {
		id := quorum.MemberID(entry.GetID())
		m := report.Member{
			ID:     id.String(),
			Name:   entry.GetName(),
			Role:   report.RoleFollower,
			Status: report.MemberUnreachable,
		}
		if entry.GetIsLearner() {
			m.Role = report.RoleLearner
		}
		if member := view.Member(id); member != nil {
			probe := member.LastProbe()
			m.Endpoint = member.URL
			m.Version = probe.Status.GetVersion()
			m.Revision = probe.Status.GetHeader().GetRevision()

			// A member that has reconnected may have restarted with different
			// data, so an earlier verification no longer counts.
			if !probe.Reachable || time.Since(probe.VerifiedAt) <= member.ConnectedFor() {
				m.LastVerifiedAt.Time = probe.VerifiedAt
			}
			if probe.Reachable {
				m.Status = report.MemberOK
			}

			// A partitioned member may still report the leader of an earlier
			// term, so use the response with the highest term. Within a term, a
			// member that knows the leader overrides one that does not.
			term := probe.Status.GetRaftTerm()
			if probe.Reachable && (term > highestTerm || term == highestTerm && leaderID == 0) {
				leaderID, highestTerm = quorum.MemberID(probe.Status.GetLeader()), term
			}
		}
		members = append(members, m)
	}

	for i := range members {
		if members[i].ID == leaderID.String() {
			members[i].Role = report.RoleLeader
		}
	}
	slices.SortFunc(members, func(a, b report.Member) int {
		return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.ID, b.ID))
	})
	return members
}
