package check

import (
	"slices"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/database"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// A pass holds the outcome of comparing all members once.
type pass struct {
	// view is the membership at the end of the metadata comparison. The rest of the pass uses it
	// even if members join or leave.
	view     *cluster.View
	metadata *metadata
	findings report.Findings
	// minor holds the findings for which no member has to be replaced.
	minor report.Findings
	// skipped holds the reason for each member that was not fully compared.
	skipped map[quorum.MemberID]skip
	// notices holds further reasons why the result is inconclusive.
	notices []report.Notice
	// numKeys is the number of keys compared, and revision is the highest revision compared.
	numKeys, revision int64

	// The remaining fields are set only by a comparison of databases.
	snapshots []*snapshot
	// lists holds the member lists that each member served and stored.
	lists []database.MemberLists
	// logIndex is an upper bound on the raft index of every snapshot in this pass. The next pass
	// uses it in compareAuth.
	logIndex uint64
	// seenFaults holds all list faults that this pass saw, and confirmedFaults holds the subset to
	// report. See lists.go.
	seenFaults, confirmedFaults Membership
}

// add determines which members f counts against, and files it as a serious or a minor finding.
func (p *pass) add(f divergence.Finding) {
	f = f.Judge(p.view.VoterIDs)

	// Two kinds of finding do not justify replacing a member. A difference in old revisions goes
	// away with a compaction. And if all members have lost a record, as after etcd issue 22376,
	// there is no good copy to repair from.
	//
	// Only the databases that were read count. A member whose download failed may still have the
	// record, and is reported as skipped.
	hasKey := func(s database.Source) bool { return s.Records.Latest(string(f.Key)) != nil }
	isMissingEverywhere := f.Kind == divergence.MissingRecord && !slices.ContainsFunc(p.sources(), hasKey)
	if f.Kind == divergence.ChangedHistory || isMissingEverywhere {
		p.minor.Add(f)
	} else {
		p.findings.Add(f)
	}
}

// skip records why a member was not fully compared. It keeps the first reason, because later
// failures are usually consequences of the first. It ignores the zero value.
func (p *pass) skip(id quorum.MemberID, s skip) {
	if s.reason != notSkipped && p.skipped[id].reason == notSkipped {
		p.skipped[id] = s
	}
}

// supersedes reports whether p should be reported instead of an earlier pass. A later pass is not
// always better: if a divergent member has crashed in between, the later pass finds nothing.
// Serious findings decide first, then minor findings, and then the number of skipped members.
// Passes are never merged. If each has findings that the other lacks, only the earlier pass is
// reported, even if p is the pass that found stopAt divergent. The repair then leaves that member
// alone.
//
// List faults are not ranked. If the pass that first saw a fault wins over the pass that confirmed
// it, the check still does not succeed: addMembers reports the unconfirmed fault as inconclusive.
func (p *pass) supersedes(earlier *pass) bool {
	if !p.findings.Covers(&earlier.findings) {
		return false
	}
	if !earlier.findings.Covers(&p.findings) {
		return true
	}

	// The serious findings are equivalent, so apply the same test to the minor findings.
	if !p.minor.Covers(&earlier.minor) {
		return false
	}
	if !earlier.minor.Covers(&p.minor) {
		return true
	}

	return len(p.skipped) <= len(earlier.skipped)
}

// snapshotOf returns the snapshot that p took over the same connection as s, and therefore from the
// same etcd process. If there is none, it returns an empty snapshot, never nil.
func (p *pass) snapshotOf(s *snapshot) *snapshot {
	for _, earlier := range p.snapshots {
		if earlier.conn == s.conn {
			return earlier
		}
	}
	return &snapshot{}
}

// sources returns the databases that were read.
func (p *pass) sources() []database.Source {
	var sources []database.Source
	for _, s := range p.snapshots {
		if s.db != nil {
			sources = append(sources, s.source())
		}
	}
	return sources
}
