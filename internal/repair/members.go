package repair

import (
	"slices"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
)

// A member is an entry of the member list, together with the state in which the member was
// observed. A member that is not listed has the ID zero.
type member struct {
	id quorum.MemberID
	// name is empty if the member has never started.
	name string
	// ownClientURLs omits the client URLs that another member advertises too, such as a loopback URL.
	ownClientURLs []string
	peerURLs      []string
	isLearner     bool
	// isNameShared is true if another member has the same name.
	isNameShared bool

	// endpoint is the URL at which the member responds, or empty if it does not.
	endpoint string
	// inSync is true for a voter that has just served a linearizable read, and therefore follows
	// the leader and is caught up.
	inSync bool
	// leader is the leader according to this member, or zero if it has none or does not respond.
	leader quorum.MemberID
	// dbBytes is the size of the member's database file, or zero if the member does not respond.
	dbBytes int64
}

func (m member) String() string { return report.DisplayName(m.name, m.id.String(), m.isNameShared) }
func (m member) isListed() bool { return m.id != 0 }
func (m member) isVoter() bool  { return m.isListed() && !m.isLearner }
func (m member) responds() bool { return m.endpoint != "" }

// A memberList is the cluster's member list, or a subset of it. Methods that look up a single
// member return the zero member if there is no match.
type memberList []member

func (l memberList) filter(matches func(member) bool) memberList {
	return slices.DeleteFunc(slices.Clone(l), func(m member) bool { return !matches(m) })
}

func (l memberList) find(matches func(member) bool) member {
	if i := slices.IndexFunc(l, matches); i >= 0 {
		return l[i]
	}
	return member{}
}

func (l memberList) withID(id quorum.MemberID) member {
	return l.find(func(m member) bool { return m.id == id })
}

// named returns the members with the given name or hexadecimal ID. There can be several, because
// etcd does not require names to be unique.
func (l memberList) named(nameOrID string) memberList {
	return l.filter(func(m member) bool { return (m.name != "" && m.name == nameOrID) || m.id.String() == nameOrID })
}

// at returns the member that has one of the given peer URLs.
func (l memberList) at(peerURLs []string) member {
	return l.find(func(m member) bool {
		return slices.ContainsFunc(m.peerURLs, func(url string) bool { return slices.Contains(peerURLs, url) })
	})
}

func (l memberList) voters() memberList { return l.filter(member.isVoter) }

// isMajorityOf reports whether l has a majority of the voters in all.
func (l memberList) isMajorityOf(all memberList) bool {
	return quorum.HasMajority(l.ids(), all.voters().ids())
}

// leader returns the leader's ID, or zero if the cluster has no quorum. It relies only on members
// that are in sync, because a member that has just been cut off still reports its last leader.
func (l memberList) leader() quorum.MemberID {
	return l.find(func(m member) bool { return m.inSync }).leader
}

func (l memberList) ids() (ids []quorum.MemberID) {
	for _, m := range l {
		ids = append(ids, m.id)
	}
	return ids
}

func (l memberList) names() (names []string) {
	for _, m := range l {
		names = append(names, m.String())
	}
	return names
}

func (l memberList) String() string { return report.JoinWords(l.names()) }
