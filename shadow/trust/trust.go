// Package trust decides which members can be trusted during an incident. It is the only place that does:
// the gate, the router, the status, the metrics and the advice all read its [Verdict].
//
// A [Record] holds the convictions, and survives a restart of Parallax. [Judge] applies findings to it
// (judge.go), and [Decide] turns it into a Verdict. Both are pure functions of plain data.
//
// The rules are:
//
//   - A member is convicted if its keys or its revision differ from a majority of the voters, not counting
//     convicted voters. It stays convicted until the incident closes.
//   - A difference between convicted members and one group of the others says nothing against that group.
//   - A member is also convicted if it has the very record or revision for which another was outvoted, as it
//     does after a raft snapshot from that member, or if it fails a checksum that a trusted voter passes.
//   - Any other difference among the trusted members is a tie.
//   - A member's changes count even after its conviction. A member whose revision a majority contradicts is
//     outnumbered, and must not serve, because another instance may be serving that majority.
//
// See "Whom to trust" in docs/design/detection.md.
package trust

import (
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// TieBreakTime is how long a voter that is up gets to break a tie over a key. It leaves room for a whole key
// comparison with a slow voter, which reads each member up to three times.
const TieBreakTime = 15 * time.Second

// A Standing says how far one member can be trusted.
type Standing int

const (
	// Trusted means that nothing speaks against the member.
	Trusted Standing = iota
	// Tied means that the member differs from other trusted members, and no side has a majority.
	Tied
	// Divergent means that the member's leases or member list have differed from a majority's. It still
	// serves correct keys, and keeps its clients.
	Divergent
	// Convicted means that the member's keys or revision have been found wrong. It gets no clients, and can
	// neither convict another member nor vouch for a record.
	Convicted
)

// A Tie is a confirmed difference in keys or revisions among the trusted members, with no majority on any side.
// If there are several, the highest value applies.
type Tie int

const (
	// NoTie means that the members are not tied.
	NoTie Tie = iota
	// PendingTie means that stored records differ, but that a slow voter may still break the tie. The gate
	// goes on withholding the disputed records.
	PendingTie
	// TieOverData means that stored records differ. The gate fails open, because otherwise a single
	// lost key would block every client.
	TieOverData
	// TieOverRevisions means that the members have made different numbers of changes. The gate
	// fails closed, unless a majority of all voters has made the member's changes.
	TieOverRevisions
)

// An Input holds everything on which a [Verdict] depends.
type Input struct {
	Record Record
	// Voters is empty while it is unknown. UpVoters lists those that are connected and have a leader.
	Voters, UpVoters []quorum.MemberID
	// Findings holds the findings that have not ended. They must have been through [Judge].
	Findings []*divergence.Finding
	Now      time.Time
}

// A Verdict says whom to trust. The zero value trusts everybody. Its lists are sorted, and must not be modified.
type Verdict struct {
	// Standings omits the members that are Trusted.
	Standings map[quorum.MemberID]Standing
	Tie       Tie
	// Outnumbered lists the members whose revision a majority of all voters has contradicted, whatever the
	// standing of those voters.
	Outnumbered []quorum.MemberID
	// Avoided lists the members that get no clients: the convicted ones, and the outnumbered ones if another
	// voter can serve instead.
	Avoided []quorum.MemberID
	// Survivors lists the voters that have not been convicted, if copies of the damage have left them no majority.
	// No repair can keep their data, because a repair keeps a majority.
	Survivors []quorum.MemberID
}

// Members returns the sorted IDs of the members with a standing, which must not be Trusted.
func (v Verdict) Members(standing Standing) (ids []quorum.MemberID) {
	for id, s := range v.Standings {
		if s == standing {
			ids = append(ids, id)
		}
	}
	slices.Sort(ids)
	return ids
}

// Decide returns the verdict on the members.
func Decide(in Input) Verdict {
	v := Verdict{Standings: map[quorum.MemberID]Standing{}, Outnumbered: in.Record.Outnumbered}
	convicted := in.Record.convicted(in.Voters)
	isContested := len(convicted) < len(in.Record.Avoided)

	var tied []quorum.MemberID
	for _, f := range in.Findings {
		switch {
		case len(without(f.Members(), convicted)) == 0:
			// Only convicted members were compared, and they have no vote with which to tie.
		case len(f.Divergent) == 0:
			tied = append(tied, f.Members()...)
			v.Tie = max(v.Tie, in.tieOf(f))
		case isContested && affectsReads(f.Rule):
			tied = append(tied, f.Members()...)
			v.Tie = max(v.Tie, TieOverData)
		}
	}

	// Later assignments take precedence.
	assign := func(ids []quorum.MemberID, standing Standing) {
		for _, id := range ids {
			v.Standings[id] = standing
		}
	}
	assign(tied, Tied)
	if !isContested || len(tied) == 0 {
		assign(in.Record.Divergent, Divergent)
	}
	assign(convicted, Convicted)

	trusted := without(in.Voters, convicted)
	if v.Avoided = convicted; len(without(trusted, v.Outnumbered)) > 0 {
		v.Avoided = union(convicted, v.Outnumbered)
	}
	if !quorum.HasMajority(trusted, in.Voters) && len(convicted) > 0 && len(in.Record.Disproved) > 0 {
		v.Survivors = trusted
	}
	return v
}

// tieOf returns the kind of tie that a finding without divergent members is.
func (in Input) tieOf(f *divergence.Finding) Tie {
	mayStillVote := without(in.UpVoters, union(f.Members(), in.Record.Avoided))
	switch {
	case f.Rule == divergence.RuleRevision:
		return TieOverRevisions
	case f.Rule != divergence.RuleKey:
		return NoTie
	case len(mayStillVote) > 0 && in.Now.Sub(f.TiedAt) < TieBreakTime:
		return PendingTie
	}
	return TieOverData
}

// affectsReads reports whether a finding of the given rule means that clients can read different
// keys or revisions from different members.
func affectsReads(rule divergence.Rule) bool {
	return rule == divergence.RuleKey || rule == divergence.RuleRevision
}
