package main

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/etcd-parallax/parallax/tests/framework/inject"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// Every test case has a unique name and at least one expected finding, and uses
// only etcd versions that are pinned by a module in tests/versions.
func TestAllTestCases_AreWellFormed(t *testing.T) {
	names := make(map[string]bool)
	for _, tc := range allTestCases() {
		if names[tc.name()] {
			t.Errorf("duplicate test case name %s", tc.name())
		}
		names[tc.name()] = true

		expectsNothing := len(tc.Findings) == 0 && tc.violation == nil && tc.latentDamage == ""
		if expectsNothing || tc.description == "" || tc.reproduce == nil {
			t.Errorf("%s: missing expected findings, description or reproduce function", tc.name())
		}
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
		"18667-live-3.5.35", "18667-idle-3.6.16", "11651-3.4.3", "11651-masked-3.4.3",
		"14685-3.5.5", "14009-3.5.21", "11689-3.2.26", "11613-3.4.3", "11651-early-3.4.3", "22376-3.7.3",
		"value-3.5.35", "records-3.7.3", "ghost-3.7.3", "tombstone-3.5.35",
		"newest-3.5.35", "index-ahead-3.7.3", "index-back-3.7.3", "lease-3.5.35",
		"18089-3.5.5", "17529-3.5.5", "15220-3.5.5", "15271-3.5.5", "20418-3.5.21", "rollback-3.7.3",
		"20221-progress-3.5.21", "20221-snapshot-3.5.21", "20693-3.5.21", "14370-3.4.13",
	}
	for _, name := range required {
		if !names[name] {
			t.Errorf("test case %s is missing", name)
		}
	}
}

func TestMarkdownTables_ShowDetectionsAndFailures(t *testing.T) {
	const bugCase, bugControl, injectedCase = "18667-live-3.5.35", "18667-live-control-3.7.3", "value-3.7.3"
	cases, err := selectTestCases(bugCase + "," + injectedCase)
	if err != nil {
		t.Fatal(err)
	}
	keyFinding := inject.ExpectKeys(txnPrefix)
	gapFinding := inject.ExpectRevisionGap(inject.RevisionDetectionTarget)
	detections := []timedDetection{
		{inject.Detection{ExpectedFinding: keyFinding, NumKeys: 1, AttributedTo: "m1"}, 300 * time.Millisecond},
		{inject.Detection{ExpectedFinding: gapFinding, AttributedTo: "m1"}, 6 * time.Second},
	}
	results := resultsByName{
		bugCase: {
			{detections: detections, etcdAlarm: "nobody"},
			{detections: detections[:1], err: errors.New("revision gap not detected")},
		},
		bugControl:   {{}, {}},
		injectedCase: {{detections: detections[:1]}},
	}

	table := results.markdownTables(cases)
	for _, want := range []string{
		"| [18667](https://github.com/etcd-io/etcd/issues/18667) | 3.5.35 |",
		"**missed: right in 1 of 2 rounds**",
		"300 ms (at most 300 ms); 6.0 s | nobody | 3.7.3: silent",
		"| a record's value changed | key and member; `parallax check`: exit 1 (1 of 1) | 300 ms | not asked |",
		"ONLY=value-3.7.3",
	} {
		if !strings.Contains(table, want) {
			t.Errorf("the table does not contain %q:\n%s", want, table)
		}
	}
	if err := results.err(); err == nil || !strings.Contains(err.Error(), bugCase+" (1 of 2 rounds)") {
		t.Errorf("err() = %v, want an error that lists %s", err, bugCase)
	}

	results[bugControl][1].err = errors.New("false positive")
	table = results.markdownTables(cases)
	if !strings.Contains(table, "**failed: silent in 1 of 2 rounds**") {
		t.Errorf("the table does not show the failed control:\n%s", table)
	}

	detections[1].AttributedTo = ""
	results[bugCase] = results[bugCase][:1]
	table = results.markdownTables(cases)
	if !strings.Contains(table, "by its `revision_offset` (not by name in 1 of 1)") {
		t.Errorf("the table does not show that the revision gap was not attributed to a member:\n%s", table)
	}
}

func TestMarkdownTables_ShowViolationsAndFailures(t *testing.T) {
	cases, err := selectTestCases("18089,rollback")
	if err != nil {
		t.Fatal(err)
	}
	detected := trialResult{anomaly: "a gap", detections: []timedDetection{{latency: 20 * time.Millisecond}}}
	results := resultsByName{
		"18089-3.5.5":            {detected},
		"18089-control-3.5.35":   {{}},
		"rollback-3.7.3":         {detected, {err: errors.New("not reproduced")}},
		"rollback-control-3.7.3": {{}, {}},
	}

	table := results.markdownTables(cases)
	for _, want := range []string{
		"| a gap | `watch_completeness`: `missing_event` (1 of 1) | 20 ms | 3.5.35: silent |",
		"| **failed in 1 of 2 rounds** | 20 ms | without the fault: silent |",
	} {
		if !strings.Contains(table, want) {
			t.Errorf("the table does not contain %q:\n%s", want, table)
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
