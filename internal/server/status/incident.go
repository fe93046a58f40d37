package status

import (
	"maps"
	"slices"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/trust"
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
	r.Incident = &report.Incident{
		ID: s.ID, OpenedAt: report.Time{Time: s.OpenedAt},
		IsConfirming: len(s.Suspects) == 0 && len(s.Findings) == 0,
	}

	// Mark the suspects independently of the findings. A member remains a suspect even if it has no
	// current finding, as happens after Parallax restarts.
	for _, id := range s.Suspects {
		m := findOrAddMember(r, id)
		if m.IsSuspect = true; m.Status == report.MemberOK {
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
	addStandings(r, s.Verdict)
	warnOfSurvivors(r, s, names)
}

var statusByStanding = map[trust.Standing]report.MemberStatus{
	trust.Tied:      report.MemberConflicting,
	trust.Divergent: report.MemberDivergent,
	trust.Convicted: report.MemberDivergent,
}

// addStandings sets the status of each member that is not trusted.
func addStandings(r *report.Report, v trust.Verdict) {
	for _, id := range slices.Sorted(maps.Keys(v.Standings)) {
		findOrAddMember(r, id).Status = statusByStanding[v.Standings[id]]
	}
	if tied := v.Members(trust.Tied); len(tied) > 0 {
		r.WarnOfNoMajority(formatIDs(tied))
	}
}

// warnOfSurvivors names the members that have the right data, if they are no majority.
func warnOfSurvivors(r *report.Report, s incident.Snapshot, names Namer) {
	warn := func(format string, ids []quorum.MemberID) {
		r.Warn(report.Noticef(report.CodeMajorityIsCopy, format+" The others have probably copied the damage from "+
			"each other in a raft snapshot.", report.JoinWords(names.Members(ids))).WithMembers(formatIDs(ids)...))
	}

	i := slices.IndexFunc(s.Findings, isMajorityCopy)
	switch {
	case len(s.Verdict.Survivors) > 0 && len(s.Verdict.Members(trust.Convicted)) > 1:
		warn("Every voter but %s has diverged.", s.Verdict.Survivors)
	case i >= 0:
		warn("The record on which the members agreed earlier is now only on %s.", s.Findings[i].Remembered)

		// This counts as a tie, but a majority does agree.
		saysNoMajority := func(n report.Notice) bool { return n.Code == report.CodeNoMajority }
		r.Warnings = slices.DeleteFunc(r.Warnings, saysNoMajority)
	}
}

func isMajorityCopy(f *divergence.Finding) bool { return f.IsMajorityCopy }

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

	convicted, tied := s.Verdict.Members(trust.Convicted), s.Verdict.Members(trust.Tied)
	switch {
	case len(s.Suspects) == 0:
		return "the divergent member was removed, and the incident closes once all keys have been compared again"
	case findings.IsEmpty():
		// The known differences have disappeared, or Parallax has restarted and forgotten them.
		// Only a scan can clear the suspects.
		return "Parallax is waiting for a full scan to show whether the data still differs on " + list(s.Suspects)
	case slices.ContainsFunc(s.Findings, isMajorityCopy):
		return "the members differ, and the majority has probably copied the damage"
	case s.Verdict.Tie != trust.NoTie && len(convicted) > 0:
		return list(convicted) + " had diverged, and now " + list(tied) + " differ too, with no majority"
	case s.Verdict.Tie != trust.NoTie:
		return list(tied) + " differ, and no majority agrees"
	case len(divergent) == 0 || len(others) == 0:
		// Either all findings are ties over leases or member lists, or every member of a majority is
		// divergent in another such finding.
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
