package etcdbugs

import (
	"cmp"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/docs"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
)

const countsFormat = "Of %d known correctness bugs in etcd, detection is shown for %d, inferred for %d, " +
	"and %d are undetected."

const pageIntroduction = `<!-- Generated from internal/etcdbugs by "make reference". Do not edit. -->

# Known etcd bugs

This page lists bugs in released versions of the etcd server that cause data inconsistency, data loss or incorrect
responses. To list the bugs that affect your cluster, run 'parallax check --verbose'.

%s

| Status | Meaning |
|---|---|
| shown | 'make track-record' reproduces the bug on an affected version, and Parallax reports it. |
| inferred | Detection follows from the rules, but has not been tested against this bug. |
| undetected | No rule detects the bug. |

The rules 'key', 'revision', 'lease' and 'membership' compare the members with each other. The others check etcd's API
guarantees. 'watch_order', 'linearizable_read' and 'watch_completeness' need the proxy, and the last one is opt-in.

## How to read the versions

The versions come from etcd's changelogs up to August 2026 and, where a [note](#notes) explains it, from etcd's source.

| Case | How Parallax treats it |
|---|---|
| The origin of a bug is unknown | Every release before the fix is assumed to be affected. |
| A release branch is older than all fixed versions | It never received the fix, so a later branch is named. |
| A release branch is newer than all fixed versions | It contains the fix. |
| A member runs a pre-release | It is assumed to have the new bugs of its release, but not the new fixes. |
| A member runs a release branch that is newer than this table | Only bugs without a known fix are listed. |
| The version of a member is unknown | No bugs are listed for that member. |

In the last three cases, the report includes a caveat.

## Bugs

| Issue | Description | Introduced in | Fixed in | Status | Rules |
|---|---|---|---|---|---|
`

func formatCounts() string {
	counts := make(map[report.BugDetectability]int)
	for _, bug := range All() {
		counts[bug.Detectability]++
	}
	return fmt.Sprintf(countsFormat, len(All()),
		counts[report.DetectionShown], counts[report.DetectionInferred], counts[report.DetectionUndetected])
}

func formatPage() string {
	var page, notes strings.Builder
	// A raw string cannot contain backquotes, so the template uses apostrophes.
	introduction := regexp.MustCompile(`(^|\s)'([^']+)'`).ReplaceAllString(pageIntroduction, "$1`$2`")
	fmt.Fprintf(&page, introduction, formatCounts())
	for _, bug := range All() {
		rules := "none"
		if len(bug.DetectingRules) > 0 {
			rules = "`" + strings.Join(bug.DetectingRules, "`, `") + "`"
		}
		fmt.Fprintf(&page, "| [%d](%s) | %s | %s | %s | %s | %s |\n", bug.Issue, issueURL(bug.Issue), bug.Description,
			cmp.Or(strings.Join(bug.IntroducedIn, ", "), "unknown"),
			cmp.Or(strings.Join(bug.FixedIn, ", "), "**no known fix**"), bug.Detectability, rules)
		if bug.ChangelogCaveat != "" {
			fmt.Fprintf(&notes, "- **%d:** %s\n", bug.Issue, bug.ChangelogCaveat)
		}
	}
	return page.String() + "\n## Notes\n\n" + notes.String()
}

// The reference page and the counts in the README are generated from the table.
func TestGeneratedDocs_AreUpToDate(t *testing.T) {
	const readmePath, pagePath = "../../README.md", "../../docs/reference/etcd-bugs.md"
	readme, err := os.ReadFile(readmePath)
	if err != nil {
		t.Fatal(err)
	}
	counts := regexp.MustCompile(strings.ReplaceAll(regexp.QuoteMeta(countsFormat), "%d", `\d+`))
	if !counts.Match(readme) {
		t.Fatalf("README.md has no sentence of the form %q", countsFormat)
	}

	for path, want := range map[string]string{
		readmePath: counts.ReplaceAllLiteralString(string(readme), formatCounts()),
		pagePath:   formatPage(),
	} {
		testutil.Golden(t, path, want)
	}
}

func TestRunbook_ListsEveryBugWithACause(t *testing.T) {
	for _, bug := range slices.DeleteFunc(All(), func(bug Bug) bool { return len(bug.Causes) == 0 }) {
		if !strings.Contains(docs.Runbook, fmt.Sprintf("ssue %d](%s)", bug.Issue, issueURL(bug.Issue))) {
			t.Errorf("docs/runbook.md does not list issue %d", bug.Issue)
		}
	}
}
