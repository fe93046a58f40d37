package trackrecord

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/check/etcdbugs"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
)

// Every test case has a unique name and at least one expected finding, and uses
// only etcd versions that are pinned by a module in tests/versions.
func TestAllTestCases_AreWellFormed(t *testing.T) {
	t.Setenv("PARALLAXTEST_ETCD", "") // the required cases include the default versions
	names := make(map[string]bool)
	for _, tc := range allTestCases() {
		if names[tc.name()] {
			t.Errorf("duplicate test case name %s", tc.name())
		}
		names[tc.name()] = true

		expectsNothing := len(tc.Findings) == 0 && tc.violation == nil && tc.latentDamage == ""
		assert.False(t, expectsNothing, "%s has no expected findings", tc.name())
		assert.NotEmpty(t, tc.description, "%s has no description", tc.name())
		assert.NotNil(t, tc.reproduce, "%s has no reproduce function", tc.name())
		for _, finding := range tc.Findings {
			if finding.Category == "" || finding.DetectionTarget <= 0 {
				t.Errorf("%s: an expected finding has no category or no detection target", tc.name())
			}
		}
		for _, version := range []string{tc.version, tc.fixedVersion, tc.upgradeVersion} {
			if version == "" {
				continue
			}
			if _, err := os.Stat(filepath.Join("../../versions", "v"+version, "go.mod")); err != nil {
				t.Errorf("%s: %v", tc.name(), err)
			}
		}
		hasOtherVersion := tc.fixedVersion != "" && tc.fixedVersion != tc.version
		if hasOtherVersion != (tc.etcdIssue != "") {
			t.Errorf("%s: the control must use another version if and only if the fault is an etcd bug", tc.name())
		}
	}

	required := []string{
		"18667-live-3.5.37", "18667-idle-3.6.18", "11651-3.4.3", "11651-masked-3.4.3",
		"14685-3.5.5", "14009-3.5.21", "11689-3.2.26", "11613-3.4.3", "11651-early-3.4.3", "22376-3.7.5",
		"13766-3.5.2", "17780-3.5.13", "12535-3.5.2", "14571-3.5.5", "13514-3.5.0", "20271-3.5.16",
		"value-3.5.37", "records-3.7.5", "ghost-3.7.5", "tombstone-3.5.37",
		"newest-3.5.37", "index-ahead-3.7.5", "index-back-3.7.5", "lease-3.5.37",
		"18089-3.5.5", "17529-3.5.5", "15220-3.5.5", "15271-3.5.5", "20418-3.5.21", "rollback-3.7.5",
		"20221-progress-3.5.21", "20221-snapshot-3.5.21", "20693-3.5.21", "14370-3.4.13", "19179-3.5.16",
		"22134-3.5.5",
	}
	for _, name := range required {
		if !names[name] {
			t.Errorf("test case %s is missing", name)
		}
	}
}

// The background traffic must not overwrite the keys that a test case expects
// to be divergent.
func TestAllTestCases_ExpectedKeysDoNotOverlapBackgroundTraffic(t *testing.T) {
	for _, tc := range allTestCases() {
		for _, finding := range tc.Findings {
			prefix := finding.KeyPrefix
			if prefix == "" {
				continue
			}
			if strings.HasPrefix(trafficPrefix, prefix) || strings.HasPrefix(prefix, trafficPrefix) {
				t.Errorf("%s: prefix %q overlaps the background traffic's prefix %q", tc.name(), prefix, trafficPrefix)
			}
		}
	}
}

// memberListIssues returns the issues that have a test in tests/e2e/membership. Those
// bugs are reproduced there, together with their cures.
func memberListIssues(t *testing.T) map[string]bool {
	require.NoError(t, binary.DisableTestCache())
	out, err := exec.CommandContext(t.Context(), "go", "test", "-list=.", "../../e2e/membership").CombinedOutput()
	require.NoError(t, err, "list the tests: %s", out)
	issues := make(map[string]bool)
	for _, match := range regexp.MustCompile(`TestIssue(\d+)_`).FindAllStringSubmatch(string(out), -1) {
		issues[match[1]] = true
	}
	return issues
}

// A bug has the status "shown" exactly if a test reproduces it, and the versions
// of each test case and its control agree with the table of bugs.
func TestAllTestCases_MatchShownBugs(t *testing.T) {
	isReproduced := memberListIssues(t)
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
				t.Errorf("%s: according to internal/check/etcdbugs, %s is not affected or %s is not fixed",
					tc.name(), tc.version, tc.fixedVersion)
			}
		}
	}

	for issue := range isShown {
		if isShown[issue] != isReproduced[issue] {
			t.Errorf(`issue %s: shown is %t, but reproduced is %t; update package etcdbugs and run "make generate"`,
				issue, isShown[issue], isReproduced[issue])
		}
	}
	for _, tc := range allTestCases() {
		if tc.etcdIssue != "" && !isReproduced[tc.etcdIssue] {
			t.Errorf("%s: issue %s is not in internal/check/etcdbugs", tc.name(), tc.etcdIssue)
		}
	}
}
