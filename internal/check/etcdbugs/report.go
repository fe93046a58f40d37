package etcdbugs

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/report"
)

// AddToReport sets r.KnownBugs to the bugs that affect the version of any member. Call it after r's
// members, status and cause are final. It does nothing if r has no members.
//
// Known bugs do not cause a warning, because every current release of etcd has some.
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

		// List only the releases that these members should upgrade to. Iterating over bug.FixedIn
		// sorts them and removes duplicates.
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

// MatchingSymptoms returns the bugs in r.KnownBugs that could have caused the failure that r
// reports. It returns nil unless [AddToReport] has been called.
func MatchingSymptoms(r *report.Report) []report.KnownBug {
	if r.KnownBugs == nil {
		return nil
	}
	return slices.DeleteFunc(slices.Clone(r.KnownBugs.Bugs), func(b report.KnownBug) bool { return !b.MatchesSymptoms })
}

// Describe returns title followed by one line for each of bugs, which must come from r.KnownBugs.
// It returns nil if bugs is empty. The lines can contain member names, so the caller must escape
// them before printing.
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
		heading := strings.ToUpper(state[:1]) + state[1:]
		if bug.Issue != 0 {
			heading = fmt.Sprintf("%s (%s)", issueURL(bug.Issue), state)
		}
		lines = append(lines, fmt.Sprintf("  - %s: %s", heading, bug.Description))
	}
	return lines
}

// Summarize returns the issue numbers and fixes of bugs on one line, such as "#18667 (fixed in
// 3.7.0), #22376 (no known fix)".
func Summarize(bugs []report.KnownBug) string {
	var items []string
	for _, bug := range bugs {
		items = append(items, fmt.Sprintf("#%d (%s)", bug.Issue, describeFix(bug)))
	}

	// An issue that describes two bugs, such as #20221, has adjacent entries. List it once.
	return strings.Join(slices.Compact(items), ", ")
}

// FormatMemberVersions returns the members' distinct etcd versions, such as "3.5.21 and 3.6.4". The
// members supply this text, so the caller must escape it before printing.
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
