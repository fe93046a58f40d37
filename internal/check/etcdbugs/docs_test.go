package etcdbugs

import (
	"cmp"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/docs"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
)

const countsFormat = "Of %d known correctness bugs in etcd, tests show that Parallax detects %d."

const pageIntroduction = `<!-- Generated from internal/check/etcdbugs by "make generate". Do not edit. -->

# Known etcd bugs

This page lists bugs in released versions of the etcd server that cause data inconsistency, data loss or incorrect
responses. To list the bugs that affect your cluster, run 'parallax check --verbose'.

%s

Detection is *shown* if a test reproduces the bug on unmodified etcd and Parallax reports it. Every other bug counts as
*undetected*. To run the tests, use 'make test-robustness RUN=TrackRecord FULL=1', and for the bugs in member lists,
'make test-e2e RUN=TestIssue FULL=1'. The rules 'watch_order', 'linearizable_read' and 'watch_completeness' need the
proxy, and the last one is opt-in.

The versions come from etcd's changelogs up to August 2026, or from its source where
[the table](../../internal/check/etcdbugs/table.go) notes that. Unless an origin is given,
assume that every release before
the fix is affected, including older release branches.

| Issue | Description | Fixed in | Detection |
|---|---|---|---|
`

func formatCounts() string {
	counts := make(map[report.BugDetectability]int)
	for _, bug := range All() {
		counts[bug.Detectability]++
	}
	return fmt.Sprintf(countsFormat, len(All()), counts[report.DetectionShown])
}

func formatPage() string {
	var page strings.Builder
	// A raw string cannot contain backquotes, so the template uses apostrophes.
	introduction := regexp.MustCompile(`(^|\s)'([^']+)'`).ReplaceAllString(pageIntroduction, "$1`$2`")
	fmt.Fprintf(&page, introduction, formatCounts())
	for _, bug := range All() {
		detection := string(bug.Detectability)
		if len(bug.DetectingRules) > 0 {
			detection += ": `" + strings.Join(bug.DetectingRules, "`, `") + "`"
		}
		if bug.DetectionNote != "" {
			detection += " (" + bug.DetectionNote + ")"
		}
		versions := cmp.Or(strings.Join(bug.FixedIn, ", "), "**no known fix**")
		if len(bug.IntroducedIn) > 0 {
			versions += " (introduced in " + strings.Join(bug.IntroducedIn, ", ") + ")"
		}
		issue := "Unknown"
		if bug.Issue != 0 {
			issue = fmt.Sprintf("[%d](%s)", bug.Issue, issueURL(bug.Issue))
		}
		fmt.Fprintf(&page, "| %s | %s | %s | %s |\n", issue, bug.Description, versions, detection)
	}
	return page.String()
}

// The reference page and the counts in the README are generated from the table.
func TestGeneratedDocs_AreUpToDate(t *testing.T) {
	const readmePath, pagePath = "../../../README.md", "../../../docs/reference/etcd-bugs.md"
	readme, err := os.ReadFile(readmePath)
	require.NoError(t, err)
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
