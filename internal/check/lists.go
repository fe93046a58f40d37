package check

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/database"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// A Membership is the result of cross-checking each member's served list, stored list and raft
// configuration. Unlike a comparison between members, this finds faults that all members share. See
// "Member lists" in docs/design/databases.md.
type Membership struct {
	// Faults has at most one element per entry of the member list, and is sorted by member ID.
	Faults []database.ListFault
	// HasConfState is false if no database shows which members have a vote.
	HasConfState bool
	// ClusterVersion is the highest cluster version in any database, such as "3.5.0". It is empty
	// if no database records a version.
	ClusterVersion string
}

func newMembership(lists []database.MemberLists) Membership {
	m := Membership{Faults: database.CompareMemberLists(lists)}
	for _, l := range lists {
		if l.DB != nil {
			m.HasConfState = m.HasConfState || l.DB.HasConfState()
			if cluster.ParseVersion(l.DB.ClusterVersion).AtLeast(m.ClusterVersion) {
				m.ClusterVersion = l.DB.ClusterVersion
			}
		}
	}
	return m
}

// ReadMembership downloads the databases of the given voters, and checks them against the lists
// that the members serve. It is for a repair that has no databases from [Compare], as with
// --read-keys. The downloads are not rate limited.
//
// It fails if a voter returns no list or a download fails. Every database has its own copy of the
// member list, so damaged databases are ignored as long as one is readable. Unlike a check, it does
// not confirm faults with a second read, so a concurrent membership change can look like a fault.
func ReadMembership(
	ctx context.Context, client *etcdclient.Cluster, voters []quorum.MemberID, maxMemoryBytes int64,
	progress *cli.Progress,
) (Membership, error) {
	view := client.View()
	lists := readServedLists(ctx, view.Members)
	numDamaged := 0
	for _, id := range voters {
		name := etcdclient.MemberName(view, id)
		own := findLists(lists, id)
		if own == nil || own.Served == nil {
			return Membership{}, fmt.Errorf("%s did not return its member list", name)
		}

		// Operators are sent to --read-keys when the databases exceed --max-memory, so a low limit
		// must not stop this download too. Without the records, only the metadata and some
		// bookkeeping for each page stay in memory.
		pool := database.NewPool(max(maxMemoryBytes, database.DefaultMemoryLimit))
		pool.SkipRecords = true
		download := database.Download{
			Member: view.Member(id), Timeout: client.WaitTimeout,
			OnProgress: progress.Reading("the database of " + name),
		}
		db, err := download.Read(ctx, pool)

		_, isDamaged := errors.AsType[database.DamageError](err)
		areOthersAllDamaged := numDamaged == len(voters)-1
		if isDamaged && !areOthersAllDamaged {
			numDamaged++
		} else if err != nil {
			return Membership{}, fmt.Errorf("%s: %w", name, err)
		}
		own.DB = db
	}
	return newMembership(lists), nil
}

// findLists returns the lists of the given member, or nil.
func findLists(lists []database.MemberLists, id quorum.MemberID) *database.MemberLists {
	for i := range lists {
		if lists[i].ID() == id {
			return &lists[i]
		}
	}
	return nil
}

// readServedLists asks each connected member for its member list. The results have no DB yet.
func readServedLists(ctx context.Context, members []*cluster.Member) (lists []database.MemberLists) {
	for _, m := range members {
		if m.Liveness() >= cluster.Connected {
			ctx, cancel := context.WithTimeout(ctx, requestTimeout)
			// A failed request leaves served nil, which is normal for a learner. Keep the member
			// anyway, because its presence shows that its own entry is not stale.
			served := m.MemberList(ctx).Body.GetMembers()
			cancel()
			lists = append(lists, database.MemberLists{Status: m.LastProbe().Status, Served: served})
		}
	}
	return lists
}

// Kind returns the kind of fault that the entry with the given ID has, or zero if it has none.
func (m Membership) Kind(id quorum.MemberID) database.ListFaultKind {
	for _, f := range m.Faults {
		if f.ID == id {
			return f.Kind
		}
	}
	return 0
}

// Obstacles returns a copy of m with only the faults that rule out replacing target. A fault that
// is in a database, but that no member serves, is not an obstacle. Members that lack their vote
// normally are obstacles. But the only cure is to replace them, so they do not count if target is
// one of them.
func (m Membership) Obstacles(target quorum.MemberID) Membership {
	curesVote := m.Kind(target) == database.WithoutVote
	var obstacles []database.ListFault
	for _, f := range m.Faults {
		isCured := curesVote && f.Kind == database.WithoutVote
		if f.IsServed && !isCured {
			obstacles = append(obstacles, f)
		}
	}
	m.Faults = obstacles
	return m
}

// A severity says how a list fault affects the check of a cluster. Higher values are worse.
type severity int

const (
	severityWarning      severity = iota // the fault has no effect yet
	severityInconclusive                 // the entry could also belong to a member that is merely down
	severityDamage                       // the fault is proven and serious
)

func severityOf(f database.ListFault) severity {
	switch {
	case f.Kind == database.Unconfirmed || f.Kind == database.PossiblyStale:
		return severityInconclusive
	case f.Kind == database.RecordedAsLearner && !f.IsServed:
		// etcd 3.6 often corrects such a record before any member serves it.
		return severityWarning
	}
	return severityDamage
}

// matches reports whether f has severity s.
func (s severity) matches(f database.ListFault) bool { return severityOf(f) == s }

// worstSeverity returns the highest severity among the faults of the entries with the given IDs.
func (m Membership) worstSeverity(ids []string) (worst severity) {
	for _, f := range m.Faults {
		if slices.Contains(ids, f.ID.String()) {
			worst = max(worst, severityOf(f))
		}
	}
	return worst
}

// listFaultTexts describes each kind of fault, starting with the most serious. Each format takes
// the name of the list and the affected entries.
var listFaultTexts = []struct {
	kind   database.ListFaultKind
	code   report.NoticeCode
	format string
}{
	{
		database.Stale, report.CodeStaleMember,
		"%s still has entries for removed members: %s. etcd 3.6 revives them, and exits if they are removed again.",
	},
	{
		database.Duplicate, report.CodeStaleMember,
		"%s has several entries for one peer URL, so it includes removed members, which etcd 3.6 revives. The " +
			"entries in doubt are %s.",
	},
	{
		database.WithoutVote, report.CodeVoterWithoutVote,
		"%s shows voters that have no vote: %s. The cluster tolerates fewer failures than it seems to.",
	},
	{
		database.PossiblyStale, report.CodeMemberPossiblyStale,
		"%s has entries that may not be in raft's configuration: %s. Unless they joined when the cluster was " +
			"restored, they were removed long ago, and etcd 3.6 exits if they are removed again.",
	},
	{
		database.Unconfirmed, report.CodeMemberUnconfirmed,
		"%s has entries that may be down, or may have been removed long ago: %s. The databases lack raft's current " +
			"configuration, so Parallax cannot tell which.",
	},
	{
		database.RecordedAsLearner, report.CodeVoterRecordedAsLearner,
		"%s records voters as learners: %s. That can keep a member from working on etcd 3.6.",
	},
}

// Notices returns one notice for each kind of fault in m, most serious first. list is the subject
// of each message, such as "The member list".
func (m Membership) Notices(list string) (notices []report.Notice) {
	for _, text := range listFaultTexts {
		var ids, entries []string
		for _, f := range m.Faults {
			if f.Kind == text.kind {
				// Include the ID, because a stale entry often has the name of a real member.
				entries = append(entries, fmt.Sprintf("%s (%s)", cmp.Or(f.Name, "unnamed"), f.ID))
				ids = append(ids, f.ID.String())
			}
		}
		if ids != nil {
			slices.Sort(entries)
			notice := noticef(text.code, text.format, list, report.JoinWords(entries))
			notices = append(notices, notice.WithMembers(ids...))
		}
	}
	return notices
}

// Describe summarizes m for a report. target is the member to be replaced, or zero, and affects
// only BlocksRepair. See [Membership.Obstacles].
func (m Membership) Describe(target quorum.MemberID) *report.MemberList {
	return &report.MemberList{
		ClusterVersion:       m.ClusterVersion,
		HasRaftConfiguration: m.HasConfState,
		HasFaults:            len(m.Faults) > 0,
		BlocksRepair:         len(m.Obstacles(target).Faults) > 0,
	}
}

// compareMemberLists pairs the served lists with the databases, and sets p.lists and p.seenFaults.
// lists must have been read before the snapshots; see "Member lists" in docs/design/databases.md.
func (p *pass) compareMemberLists(lists []database.MemberLists) {
	for i := range lists {
		for _, s := range p.sources() {
			if s.ID == lists[i].ID() {
				lists[i].DB = s.DB
			}
		}
	}
	p.lists, p.seenFaults = lists, newMembership(lists)

	// If the cluster has no leader, the unresponsive members are most likely real voters that are
	// down, so don't suggest that they are stale. The operator could not find out anyway, because
	// making etcd store raft's configuration requires a quorum.
	if !knowsLeader(lists) {
		p.seenFaults.Faults = slices.DeleteFunc(p.seenFaults.Faults, severityInconclusive.matches)
	}
}

func knowsLeader(lists []database.MemberLists) bool {
	for _, l := range lists {
		if l.Status.GetLeader() != 0 {
			return true
		}
	}
	return false
}

// addListMismatch handles an entry on which the members' served lists disagree. The same entry may
// also have a list fault, and only one of the two is reported.
//
// If only the outvoted members have the fault, replacing them fixes it, so the mismatch is
// reported. If any other member has the fault, a replacement could copy it, so the fault is
// reported.
func (p *pass) addListMismatch(mismatch divergence.Finding) {
	divergent := mismatch.Judge(p.view.VoterIDs).Divergent
	var otherFaults []database.ListFault
	for _, f := range p.seenFaults.Faults {
		isSameEntry := f.IsServed && f.ID.String() == mismatch.Subject
		if !isSameEntry {
			otherFaults = append(otherFaults, f)
		} else if !isHeldOnlyBy(f, divergent) {
			return
		}
	}

	p.seenFaults.Faults = otherFaults
	p.add(mismatch)
}

// isHeldOnlyBy reports whether every database that shows f belongs to one of the given members.
func isHeldOnlyBy(f database.ListFault, ids []quorum.MemberID) bool {
	for _, holder := range f.Holders {
		if !slices.Contains(ids, holder) {
			return false
		}
	}
	return true
}

// confirmListFaults sets p.confirmedFaults to the faults in p.seenFaults that the previous pass
// also saw. A member's lists are not read atomically, so a concurrent membership change can look
// like a fault in a single pass.
func (p *pass) confirmListFaults(previous *pass) {
	p.confirmedFaults = p.seenFaults
	p.confirmedFaults.Faults = nil
	for _, f := range p.seenFaults.Faults {
		wasSeenBefore := previous.seenFaults.Kind(f.ID) == f.Kind
		// An Unconfirmed entry only means that evidence is missing, so there is no claim to
		// confirm.
		if wasSeenBefore || f.Kind == database.Unconfirmed {
			p.confirmedFaults.Faults = append(p.confirmedFaults.Faults, f)
		}
	}
}

// hasNewListFaults reports whether p saw a list fault that another pass has yet to confirm.
func (p *pass) hasNewListFaults() bool {
	return len(p.confirmedFaults.Faults) < len(p.seenFaults.Faults)
}

func (p *pass) hasWrongMemberList() bool {
	return slices.ContainsFunc(p.confirmedFaults.Faults, severityDamage.matches)
}
