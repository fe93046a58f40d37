package status

import (
	"slices"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// maxDifferencesPerKind keeps a status report small. The divergence log has all.
const maxDifferencesPerKind = 100

// AddIncident makes r divergent and describes s, if that is open. On entry, r
// must list the members as [Members] returns them. The status, the page and the
// metrics all take their counts from the result.
func AddIncident(r *report.Report, s incident.Snapshot, names Namer) {
	if !s.IsOpen() {
		return
	}
	r.Status = report.StatusDivergent
	r.Incident = &report.Incident{ID: s.ID, OpenedAt: report.Time{Time: s.OpenedAt}}

	for _, id := range s.Suspects {
		m := findOrAddMember(r, id)
		if slices.Contains(s.Divergent, id) {
			m.Status = report.MemberDivergent
		} else if m.Status == report.MemberOK {
			m.Status = report.MemberUnverified
		}
	}
	findings := report.Findings{MaxPerKind: maxDifferencesPerKind}
	for _, f := range s.Findings {
		findings.Add(*f)
	}
	r.AddFindings(&findings, names.formatKey)
	// One such finding stands for an unknown number of keys.
	delete(r.DifferenceCounts, verify.KeyRevisionMismatch)
	for _, m := range r.Members {
		delete(m.DifferenceCounts, verify.KeyRevisionMismatch)
	}
	r.Summary = names.summarize(s, &findings)
	if s.HasLostMajority {
		markAllConflicting(r)
	}
}

// markAllConflicting withdraws the verdict on each member.
func markAllConflicting(r *report.Report) {
	var ids []string
	for i, m := range r.Members {
		if m.Status != report.MemberUnreachable {
			r.Members[i].Status = report.MemberConflicting
			ids = append(ids, m.ID)
		}
	}
	r.WarnOfNoMajority(ids)
}

// findOrAddMember returns the report's entry for a member. A restored incident
// can concern a member before any member list has been obtained.
func findOrAddMember(r *report.Report, id quorum.MemberID) *report.Member {
	if r.Member(id.String()) == nil {
		r.Members = append(r.Members, report.Member{ID: id.String(), Status: report.MemberUnverified})
	}
	return r.Member(id.String())
}

// summarize says which members differ from which, or else what the incident waits for.
func (n Namer) summarize(s incident.Snapshot, findings *report.Findings) string {
	list := func(ids []quorum.MemberID) string { return report.JoinWords(slices.Compact(n.Members(ids))) }
	isCleared := func(id quorum.MemberID) bool { return !findings.IsDivergent(id) }
	divergent := slices.DeleteFunc(slices.Clone(s.Suspects), isCleared)
	others := slices.DeleteFunc(slices.Concat(findings.Majorities...), findings.IsDivergent)
	switch {
	case len(s.Suspects) == 0:
		return "the divergent member was removed, and Parallax has not yet finished verifying the cluster"
	case findings.IsEmpty():
		return "Parallax is waiting for a full scan to show whether the data still differs on " + list(s.Suspects)
	case s.HasLostMajority:
		return list(slices.Concat(s.Suspects, others)) + " differ, and no majority agrees"
	case len(divergent) == 0 || len(others) == 0:
		return list(s.Suspects) + " differ, and no majority agrees"
	case len(divergent) == 1:
		return list(divergent) + " differs from " + list(others)
	}
	return list(divergent) + " differ from " + list(others)
}

func formatIDs(ids []quorum.MemberID) []string {
	var formatted []string
	for _, id := range ids {
		formatted = append(formatted, id.String())
	}
	return formatted
}
