package diagnosis

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/docs"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

func TestFindKnownIssues_MatchesMemberVersion(t *testing.T) {
	for version, want := range map[string][]int{
		"3.7.3":      nil,
		"3.7.0-rc.1": nil,
		"3.6.16":     {18667},
		"3.5.35":     {18667},
		"3.5.26":     {18667},
		"3.5.25":     {18667, 20967},
		"3.5.16":     {18667, 18799, 19557, 20967},
		"3.5.0":      {12535, 13196, 13766, 14685, 17780, 18667, 18799, 20967},
		"3.4.20":     {14571, 17780, 18667, 20967},
		"3.4.3":      {11613, 11651, 12535, 17780, 18667, 20967},
		"":           nil,
		"nonsense":   nil,
		"3.x.1":      nil,
	} {
		var got []int
		for _, issue := range findKnownIssues([]Member{{ID: 1, Version: version}}, Conclusion{}) {
			got = append(got, issue.Number)
		}
		if !slices.Equal(got, want) {
			t.Errorf("issues of version %q = %v, want %v", version, got, want)
		}
	}
}

func TestKnownIssues_AreListedInRunbook(t *testing.T) {
	for _, issue := range allKnownIssues() {
		if !strings.Contains(docs.Runbook, fmt.Sprintf("/issues/%d)", issue.Number)) {
			t.Errorf("docs/runbook.md does not link to issue %d", issue.Number)
		}
	}
}

func TestAnalyze_DoesNotBlameStorageAloneOnVersionWithTxnBug(t *testing.T) {
	for version, want := range map[string]bool{"3.5.35": true, "3.6.16": true, "3.7.3": false} {
		c := Analyze(Observations{
			Members:     []Member{{ID: 1, Version: version}, {ID: 2, Version: version}},
			Divergences: []Divergence{{Rule: verify.RuleKey, Groups: make([]Group, 2)}},
			Commands:    SuggestedCommands{RunbookVariables: func([]string, string) string { return "" }},
		})
		if got := c.Explanation == storageOrTxnSummary; got != want || c.Cause != CauseStorage {
			t.Errorf("etcd %s: got the cause %q: %s", version, c.Cause, c.Explanation)
		}
	}
}
