package main

import (
	"strconv"
	"testing"

	"github.com/etcd-parallax/parallax/internal/etcdbugs"
	"github.com/etcd-parallax/parallax/internal/report"
)

// A bug has the status "shown" exactly if a test case reproduces it, and the
// versions of each test case and its control agree with the table of bugs.
func TestAllTestCases_MatchShownBugs(t *testing.T) {
	isReproduced := make(map[string]bool)
	isShown := make(map[string]bool)
	for _, bug := range etcdbugs.All() {
		issue := strconv.Itoa(bug.Issue)
		isShown[issue] = isShown[issue] || bug.Detectability == report.DetectionShown
		for _, tc := range allTestCases() {
			if tc.etcdIssue != issue {
				continue
			}
			isReproduced[issue] = true
			if !bug.Affects(tc.version) || bug.Affects(tc.fixedVersion) {
				t.Errorf("%s: according to internal/etcdbugs, %s is not affected or %s is not fixed",
					tc.name(), tc.version, tc.fixedVersion)
			}
		}
	}

	for issue := range isShown {
		if isShown[issue] != isReproduced[issue] {
			t.Errorf(`issue %s: shown is %t, but reproduced is %t; update internal/etcdbugs and run "make reference"`,
				issue, isShown[issue], isReproduced[issue])
		}
	}
	for _, tc := range allTestCases() {
		if tc.etcdIssue != "" && !isReproduced[tc.etcdIssue] {
			t.Errorf("%s: issue %s is not in internal/etcdbugs", tc.name(), tc.etcdIssue)
		}
	}
}
