package status

import (
	"slices"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

// maxDifferencesPerKind keeps a status report small. The remaining differences are in the
// divergence log. minDifferencesPerSide keeps the keys that caused a tie in the report, although they
// are usually the newest.
const (
	maxDifferencesPerKind = 100
	minDifferencesPerSide = 5
)

// AddIncident marks r as divergent, and adds the differences and summary of the incident s. It does
// nothing if s is not open. r.Members must already be filled in by [Members] or [ProbedMembers].
//
// The status, the status page and the metrics all get their counts from this function, so that they
// agree.
func AddIncident(r *report.Report, s incident.Snapshot, names Namer) {
	if !s.IsOpen() {
		return
	}

	r.Status = report.StatusDivergent
	r.Incident = &report.Incident{ID: s.ID, OpenedAt: report.Time{Time: s.OpenedAt}}

	r.Incident.IsConfirming = len(s.Suspects) == 0 && len(s.Findings) == 0 && !s.HasLostMajority

	// Mark the suspects independently of the findings. A member remains a suspect even if it has no
	// current finding, as happens after Parallax restarts.
	for _, id := range s.Suspects {
		m := findOrAddMember(r, id)
		if slices.Contains(s.Divergent, id) {
			m.Status = report.MemberDivergent
		} else if m.Status == report.MemberOK {
			m.Status = report.MemberUnverified
		}
	}

	findings := report.Findings{MaxPerKind: maxDifferencesPerKind, MinPerSide: minDifferencesPerSide}
	for _, f := range s.Findings {
		findings.Add(*f)
	}
	r.AddFindings(&findings, names.formatKey)

	// An incident keeps a single KeyRevisionMismatch finding as an example of an unknown number of
	// keys, so a count of 1 would be misleading.
	delete(r.DifferenceCounts, divergence.KeyRevisionMismatch)
	for _, m := range r.Members {
		delete(m.DifferenceCounts, divergence.KeyRevisionMismatch)
	}

	r.Summary = names.summarize(s, &findings)
	warnOfCopiedMajority(r, s, names)
	if s.HasLostMajority {
		markAllConflicting(r)
	}
}

// warnOfCopiedMajority names the members that a majority outvotes, although only they pass a checksum.
func warnOfCopiedMajority(r *report.Report, s incident.Snapshot, names Namer) {
	if i := slices.IndexFunc(s.Findings, func(f *divergence.Finding) bool { return f.IsMajorityCopy }); i >= 0 {
		ids := s.Findings[i].Remembered
		r.Warn(report.Noticef(report.CodeMajorityIsCopy, "The record on which the members agreed earlier is now only on "+
			"%s. The majority has probably copied the damage from one of its members in a raft snapshot.",
			report.JoinWords(names.Members(ids))).WithMembers(formatIDs(ids)...))
	}
}

// markAllConflicting marks every reachable member as conflicting, even if a finding showed it to be
// divergent. Once too few trusted voters agree, the majority in a single finding may consist of
// damaged members, so no member can be called either correct or divergent.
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

// findOrAddMember returns r's entry for a member, adding a placeholder if there is none. An
// incident that was loaded from disk at startup can name a member before any member list has been
// fetched.
func findOrAddMember(r *report.Report, id quorum.MemberID) *report.Member {
	if r.Member(id.String()) == nil {
		r.Members = append(r.Members, report.Member{ID: id.String(), Status: report.MemberUnverified})
	}
	return r.Member(id.String())
}

// summarize returns the summary of an open incident, such as "m2 differs from m1 and m3". If
// nothing is currently known to differ, it explains why the incident is still open.
func (n Namer) summarize(s incident.Snapshot, findings *report.Findings) string {
	list := func(ids []quorum.MemberID) string { return report.JoinWords(slices.Compact(n.Members(ids))) }
	isCleared := func(id quorum.MemberID) bool { return !findings.IsDivergent(id) }
	divergent := slices.DeleteFunc(slices.Clone(s.Suspects), isCleared)

	// A member can be in the majority for one key and divergent for another. Name it only on the
	// divergent side. Majorities can overlap, which is why list removes duplicates.
	others := slices.DeleteFunc(slices.Concat(findings.Majorities...), findings.IsDivergent)

	switch {
	case len(s.Suspects) == 0:
		return "the divergent member was removed, and the incident closes once all keys have been compared again"
	case findings.IsEmpty():
		// The known differences have disappeared, or Parallax has restarted and forgotten them.
		// Only a scan can clear the suspects.
		return "Parallax is waiting for a full scan to show whether the data still differs on " + list(s.Suspects)
	case s.HasLostMajority:
		return list(slices.Concat(s.Suspects, others)) + " differ, and no majority agrees"
	case len(divergent) == 0 || len(others) == 0:
		// Either all findings are ties, or every member of a majority is divergent in another
		// finding.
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
