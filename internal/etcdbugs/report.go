package etcdbugs

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/report"
)

// AddToReport sets r.KnownBugs to the bugs that affect the version of any member.
// The members, the status and any cause of r must be final. It adds no
// warning, because every current release of etcd has a known bug.
func AddToReport(r *report.Report) {
	if len(r.Members) == 0 {
		return
	}
	r.KnownBugs = &report.KnownBugs{Caveats: versionCaveats(r)}
	for _, bug := range All() {
		known := report.KnownBug{
			Issue: bug.Issue, Description: bug.Description, Detectability: bug.Detectability,
			DetectingRules:  bug.DetectingRules,
			MatchesSymptoms: bug.matchesSymptoms(r),
		}
		var fixes []string
		for _, m := range r.Members {
			if bug.Affects(m.Version) {
				known.AffectedMemberIDs = append(known.AffectedMemberIDs, m.ID)
				fixes = append(fixes, bug.firstFixFor(m.Version))
			}
		}
		for _, fix := range bug.FixedIn {
			if slices.Contains(fixes, fix) {
				known.FixedIn = append(known.FixedIn, fix)
			}
		}
		if len(known.AffectedMemberIDs) > 0 {
			r.KnownBugs.Bugs = append(r.KnownBugs.Bugs, known)
		}
	}
}

// MatchingSymptoms returns the bugs in r that fit its cause.
func MatchingSymptoms(r *report.Report) []report.KnownBug {
	if r.KnownBugs == nil {
		return nil
	}
	return slices.DeleteFunc(slices.Clone(r.KnownBugs.Bugs), func(b report.KnownBug) bool { return !b.MatchesSymptoms })
}

// Describe returns a title followed by one unescaped line for each of the bugs,
// which belong to r. It returns nil if there are none.
func Describe(r *report.Report, title string, bugs []report.KnownBug) []string {
	if len(bugs) == 0 {
		return nil
	}
	lines := []string{title}
	for _, bug := range bugs {
		state := describeFix(bug)
		if len(bug.AffectedMemberIDs) < len(r.Members) {
			state += "; affects " + report.JoinWords(r.MemberNames(bug.AffectedMemberIDs))
		}
		lines = append(lines, fmt.Sprintf("  - %s (%s): %s", issueURL(bug.Issue), state, bug.Description))
	}
	return lines
}

// Summarize returns the issue number and fixed version of each bug as one
// comma-separated list.
func Summarize(bugs []report.KnownBug) string {
	var items []string
	for _, bug := range bugs {
		items = append(items, fmt.Sprintf("#%d (%s)", bug.Issue, describeFix(bug)))
	}
	return strings.Join(slices.Compact(items), ", ")
}

// FormatMemberVersions returns the distinct etcd versions of the members,
// unescaped.
func FormatMemberVersions(r *report.Report) string {
	var versions []string
	for _, m := range r.Members {
		if m.Version != "" && !slices.Contains(versions, m.Version) {
			versions = append(versions, m.Version)
		}
	}
	return report.JoinWords(versions)
}

// versionCaveats returns a sentence for each version in r for which the list of
// known bugs can be incomplete or inaccurate.
func versionCaveats(r *report.Report) []string {
	var caveats []string
	for _, m := range r.Members {
		var caveat string
		switch v := cluster.ParseVersion(m.Version); {
		case !v.IsKnown():
			caveat = fmt.Sprintf("Known bugs are not listed for %s, because its etcd version is %s.",
				m.DisplayName(), cmp.Or(m.Version, "unknown"))
		case v.IsOnBranchAfter(newestBranch):
			caveat = "etcd " + m.Version + " is newer than the table of known bugs, so the list may be inaccurate."
		case v.IsPrerelease:
			caveat = "etcd " + m.Version + " is a pre-release, so the list of known bugs may be inaccurate."
		}
		if caveat != "" && !slices.Contains(caveats, caveat) {
			caveats = append(caveats, caveat)
		}
	}
	return caveats
}

func describeFix(bug report.KnownBug) string {
	if len(bug.FixedIn) == 0 {
		return "no known fix"
	}
	return "fixed in " + report.JoinWords(bug.FixedIn)
}

// issueURL returns the address of an issue. GitHub redirects it if the number
// belongs to a pull request.
func issueURL(issue int) string {
	return fmt.Sprint("https://github.com/etcd-io/etcd/issues/", issue)
}
