package database

import (
	"cmp"
	"maps"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// MemberLists holds the three member lists of one member: the one that it serves, the one
// in its database, and raft's configuration, which the database has a copy of. For a
// file, only DB is set.
type MemberLists struct {
	// DB is nil if the database was not read.
	DB *DB
	// Status is a response of the member.
	Status *pb.StatusResponse
	// Served must have been read before DB. It is nil if the member did not return it,
	// which a learner never does.
	Served []*pb.Member
}

// A ListFaultKind says what is wrong with an entry of a member list. If the members'
// databases support several kinds for one entry, the highest applies.
type ListFaultKind int

const (
	// Unconfirmed means that the member does not respond, and that nothing shows whether
	// it is down or was removed long ago.
	Unconfirmed ListFaultKind = iota + 1
	// PossiblyStale means that the member does not respond, and is missing from a list
	// that could be outdated.
	PossiblyStale
	// Duplicate means that two entries have the same peer URL, so one of them is stale.
	Duplicate
	// Stale means that the member is no longer part of the cluster (etcd #20967).
	Stale
	// RecordedAsLearner means that a voter is recorded as a learner (etcd #19557).
	RecordedAsLearner
	// WithoutVote means that a learner is listed as a voter (etcd #21694).
	WithoutVote
)

// A ListFault is an entry of the member list that is wrong, or could not be confirmed.
type ListFault struct {
	Kind ListFaultKind
	// ID and Name identify the entry. Name may be empty.
	ID   quorum.MemberID
	Name string
	// Holders lists the members whose databases show the fault.
	Holders []quorum.MemberID
	// IsServed is true if a running member acts on the entry. Before 3.6, every release
	// but 3.5.0 ignores the list in its database.
	IsServed bool
}

// maxListedMembers limits the work that a hostile file can cause.
const maxListedMembers = 1000

// CompareMemberLists compares the lists of each member with each other, and returns the
// faults in the order of their IDs. The argument must include every member that responds.
// A change of the membership while the lists are read can look like a fault. See
// docs/design/databases.md.
func CompareMemberLists(members []MemberLists) []ListFault {
	faults := map[quorum.MemberID]ListFault{}
	for _, m := range members {
		if m.DB == nil {
			continue
		}
		listed := m.DB.listedMembers()
		if len(listed)+len(m.DB.confState.Voters)+len(m.DB.confState.Learners) > maxListedMembers {
			continue
		}
		c := listComparison{MemberLists: m, all: members, listed: listed}
		c.hasConfState = c.isConfStatePlausible()
		for id, entry := range listed {
			if kind := c.judge(id); kind != 0 {
				kind = max(kind, faults[id].Kind)
				faults[id] = ListFault{
					Kind:     kind,
					ID:       id,
					Name:     cmp.Or(entry.Name, m.servedEntry(id).GetName(), faults[id].Name),
					Holders:  append(faults[id].Holders, m.ID()),
					IsServed: slices.ContainsFunc(members, func(m MemberLists) bool { return m.serves(kind, id) }),
				}
			}
		}
	}
	return slices.SortedFunc(maps.Values(faults), func(a, b ListFault) int { return cmp.Compare(a.ID, b.ID) })
}

// HasConfState reports whether db has a copy of raft's configuration. It has none if the
// membership has not changed since the cluster ran etcd 3.4.
func (db *DB) HasConfState() bool { return len(db.confState.Voters) > 0 }

func (db *DB) listedMembers() map[quorum.MemberID]member {
	listed := maps.Clone(db.members)
	maps.DeleteFunc(listed, func(_ quorum.MemberID, m member) bool { return m.isRemoved })
	return listed
}

// MemberList returns the members that db lists, ordered by ID.
func (db *DB) MemberList() (list []*pb.Member) {
	listed := db.listedMembers()
	for _, id := range slices.Sorted(maps.Keys(listed)) {
		m := listed[id]
		list = append(list, &pb.Member{
			ID: uint64(id), Name: m.Name, PeerURLs: m.PeerURLs, ClientURLs: m.ClientURLs, IsLearner: m.IsLearner,
		})
	}
	return list
}

// ID returns the ID of the member, or zero for a file.
func (m MemberLists) ID() quorum.MemberID { return quorum.MemberID(m.Status.GetHeader().GetMemberId()) }

func (m MemberLists) servedEntry(id quorum.MemberID) *pb.Member {
	for _, entry := range m.Served {
		if entry.GetID() == uint64(id) {
			return entry
		}
	}
	return nil
}

// omits reports whether m has returned a list without the given member.
func (m MemberLists) omits(id quorum.MemberID) bool {
	return m.Served != nil && m.servedEntry(id) == nil
}

// serves reports whether m acts on an entry that has a fault of the given kind.
func (m MemberLists) serves(kind ListFaultKind, id quorum.MemberID) bool {
	entry := m.servedEntry(id)
	switch kind {
	case RecordedAsLearner:
		return entry.GetIsLearner() || (m.ID() == id && m.Status.GetIsLearner())
	case WithoutVote:
		return entry != nil && !entry.GetIsLearner()
	}
	return entry != nil
}

// servesListOfDatabase is false for the releases that serve the member list from the v2 store.
func (m MemberLists) servesListOfDatabase() bool {
	v := cluster.ParseVersion(m.Status.GetVersion())
	return !v.Before("3.6.0") || v.String() == "3.5.0"
}

// A listComparison judges the entries in the database of one member.
type listComparison struct {
	MemberLists
	all    []MemberLists
	listed map[quorum.MemberID]member
	// hasConfState is false if raft's configuration is missing or known to be outdated.
	hasConfState bool
}

func (c listComparison) responds(id quorum.MemberID) bool {
	return slices.ContainsFunc(c.all, func(m MemberLists) bool { return m.ID() == id })
}

// isConfStatePlausible looks for the traces of a restore, which rewrites the member list,
// but leaves the old configuration until the next change of the membership.
func (c listComparison) isConfStatePlausible() bool {
	configured := slices.Concat(c.DB.confState.Voters, c.DB.confState.Learners)
	for _, id := range configured {
		if _, isListed := c.listed[quorum.MemberID(id)]; !isListed {
			return false
		}
	}
	for id := range c.listed {
		if c.responds(id) && !slices.Contains(configured, uint64(id)) {
			return false
		}
	}
	return c.DB.HasConfState()
}

// judge returns the fault of a listed member, or zero.
func (c listComparison) judge(id quorum.MemberID) ListFaultKind {
	votes := c.hasConfState && slices.Contains(c.DB.confState.Voters, uint64(id))
	learns := c.hasConfState && slices.Contains(c.DB.confState.Learners, uint64(id))
	isRecordedAsLearner := c.listed[id].IsLearner
	switch {
	case !c.responds(id) && c.omits(id):
		return Stale
	case votes && isRecordedAsLearner:
		return RecordedAsLearner
	case learns && (!isRecordedAsLearner || c.serves(WithoutVote, id)):
		return WithoutVote
	case c.responds(id):
		return 0
	}
	return c.judgeSilent(id, votes || learns)
}

// judgeSilent decides whether a member that does not respond is a stale entry.
func (c listComparison) judgeSilent(id quorum.MemberID, isInConfState bool) ListFaultKind {
	// A restore forgets the removed members, and a removal stores the configuration.
	isConfStateCurrent := c.hasConfState && len(c.listed) < len(c.DB.members)
	duplicates := slices.DeleteFunc(c.sharingPeerURL(id), c.omits) // those are the stale ones
	switch {
	case slices.ContainsFunc(duplicates, c.responds):
		return Stale
	case isInConfState:
		return 0
	case isConfStateCurrent:
		return Stale
	case len(duplicates) > 0:
		return Duplicate
	case c.hasConfState || slices.ContainsFunc(c.all, func(m MemberLists) bool { return m.omits(id) }):
		return PossiblyStale
	case slices.ContainsFunc(c.all, MemberLists.servesListOfDatabase):
		return Unconfirmed
	}
	return 0
}

// sharingPeerURL returns the other entries that have a peer URL of id. etcd never
// admits two such members.
func (c listComparison) sharingPeerURL(id quorum.MemberID) (others []quorum.MemberID) {
	isOwn := func(url string) bool { return slices.Contains(c.listed[id].PeerURLs, url) }
	for other, entry := range c.listed {
		if other != id && slices.ContainsFunc(entry.PeerURLs, isOwn) {
			others = append(others, other)
		}
	}
	return others
}
