package etcdbugs

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/report"
)

func TestAll_IsWellFormed(t *testing.T) {
	if !slices.IsSortedFunc(All(), func(a, b Bug) int { return a.Issue - b.Issue }) {
		t.Error("the table is not ordered by issue number")
	}
	for _, bug := range All() {
		if bug.Detectability == "" ||
			(bug.Detectability == report.DetectionUndetected) != (len(bug.DetectingRules) == 0) {
			t.Errorf("%d: the status %q does not match the rules %q", bug.Issue, bug.Detectability, bug.DetectingRules)
		}
		for _, releases := range [][]string{bug.IntroducedIn, bug.FixedIn} {
			for i, release := range releases {
				v := cluster.ParseVersion(release)
				assert.True(t, v.IsKnown(), "%d: %q is not a release", bug.Issue, release)
				if i > 0 {
					assert.True(t, v.IsOnBranchAfter(releases[i-1]),
						"%d: %q is not one release for each branch in ascending order", bug.Issue, releases)
				}
			}
		}
		for _, release := range bug.IntroducedIn {
			if !bug.Affects(release) {
				t.Errorf("%d does not affect %s, which introduced it", bug.Issue, release)
			}
		}
	}
}

// reportFor returns a report with the known bugs of members m1, m2 and so on,
// which run the given versions.
func reportFor(versions ...string) *report.Report {
	r := report.New(time.Time{})
	for i, v := range versions {
		r.Members = append(r.Members, report.Member{ID: fmt.Sprint(i + 1), Name: fmt.Sprint("m", i+1), Version: v})
	}
	AddToReport(r)
	return r
}

func bugsWithIssue(r *report.Report, issue int) []report.KnownBug {
	return slices.DeleteFunc(r.KnownBugs.Bugs, func(bug report.KnownBug) bool { return bug.Issue != issue })
}

func TestAddToReport_FollowsReleaseBranches(t *testing.T) {
	for _, tc := range []struct {
		issue   int
		version string
		wantFix string // empty if the version is not affected
	}{
		{18089, "3.5.15", "fixed in 3.5.16"},
		{18089, "3.5.16", ""},
		{18089, "3.5.9", "fixed in 3.5.16"},
		{18089, "3.4.34", ""},
		{18089, "3.6.0", ""},
		// The branch never received the fix.
		{18089, "3.3.27", "fixed in 3.4.34"},
		{18667, "3.6.16", "fixed in 3.7.0"},
		{21694, "3.4.45", "fixed in 3.5.31"},
		// The bug was introduced in the middle of a branch.
		{14571, "3.3.27", ""},
		{14571, "3.5.4", ""},
		{14571, "3.5.5", "fixed in 3.5.6"},
		{14355, "3.5.0", ""},
		{20418, "3.6.0", "fixed in 3.6.9"},
		// There is no fix.
		{22376, "3.5.15", ""},
		{22376, "3.4.45", "no known fix"},
		{22376, "3.8.0", "no known fix"},
		{22209, "3.6.16", ""},
		// The version has a suffix.
		{18667, "3.7.0-alpha.0", "fixed in 3.7.0"},
		{13766, "3.5.0-rc.1", "fixed in 3.5.3"},
		{18089, "3.5.16+git", ""},
		{18089, "3.5.16-vendor.1", ""},
	} {
		var want string
		if tc.wantFix != "" {
			want = fmt.Sprintf("#%d (%s)", tc.issue, tc.wantFix)
		}
		if got := Summarize(bugsWithIssue(reportFor(tc.version), tc.issue)); got != want {
			t.Errorf("issue %d in etcd %s: got %q, want %q", tc.issue, tc.version, got, want)
		}
	}
}

func TestAddToReport_DoesNotWarn(t *testing.T) {
	r := reportFor("3.7.3", "3.5.0")
	assert.NotEmpty(t, r.KnownBugs.Bugs)
	assert.Empty(t, r.KnownBugs.Caveats)
	assert.Empty(t, r.Warnings)
	assert.Equal(t, report.StatusConsistent, r.Status)
}

func TestAddToReport_AddsCaveatForUncertainVersion(t *testing.T) {
	for version, wantBugs := range map[string]bool{
		"": false, "nonsense": false, "3.x.1": false, "2.3.8": false, "3.6.0-rc.1": true, "3.8.0": true, "4.0.0": true,
	} {
		if got := reportFor(version).KnownBugs; len(got.Caveats) != 1 || (len(got.Bugs) > 0) != wantBugs {
			t.Errorf("etcd %q: got %d bugs and the caveats %q", version, len(got.Bugs), got.Caveats)
		}
	}
}

func TestDescribe_NamesAffectedMembersOfMixedCluster(t *testing.T) {
	r := reportFor("3.5.27", "3.6.8", "3.6.9")
	got := Describe(r, "title", bugsWithIssue(r, 20418))
	if want := "(fixed in 3.5.28 and 3.6.9; affects m1 and m2)"; len(got) != 2 || !strings.Contains(got[1], want) {
		t.Errorf("got %q, want a title and a line that contains %q", got, want)
	}
}

func TestDescribe_ListsEmptyRangeEndBugWithoutLink(t *testing.T) {
	r := reportFor("3.5.35", "3.5.37", "3.6.16", "3.6.18", "3.7.0")
	got := strings.Join(Describe(r, "title", r.KnownBugs.Bugs), "\n")
	assert.Contains(t, got, "- Fixed in 3.5.37 and 3.6.18; affects m1 and m3: A get whose range_end")
}
