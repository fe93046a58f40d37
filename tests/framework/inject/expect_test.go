package inject

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// These are lines of the divergence log, reduced to the relevant fields.
const (
	keyEvent             = `{"event":"divergence","kind":"changed_key","key":"/edited/key","divergent":["m2"]}`
	unattributedGapEvent = `{"event":"divergence","kind":"revision_offset","divergent":[]}`
	revisionGapEvent     = `{"event":"divergence","kind":"revision_offset","divergent":["m2"]}`
	leaseEvent           = `{"event":"divergence","kind":"lease_mismatch","divergent":["m2"]}`
)

func decodeEvent(t *testing.T, line string) parallax.IncidentEvent {
	t.Helper()
	var event parallax.IncidentEvent
	require.NoError(t, json.Unmarshal([]byte(line), &event), line)
	return event
}

func TestExpectedFinding_MatchesOnlyCorrectEvents(t *testing.T) {
	wantKey := ExpectKeys(editedPrefix, divergence.ChangedKey)
	wantGap := ExpectRevisionGap(RevisionDetectionTarget)
	wantLeases := ExpectLeases()

	tests := map[string]struct {
		finding   ExpectedFinding
		line, key string
		wantMatch bool
	}{
		"expected key":        {wantKey, keyEvent, editedKey, true},
		"key is not reported": {wantKey, keyEvent, "/edited/other", false},
		"wrong mismatch kind": {wantKey, strings.ReplaceAll(keyEvent, "changed", "missing"), editedKey, false},
		"key on wrong member": {wantKey, strings.ReplaceAll(keyEvent, "m2", "m1"), editedKey, false},
		"key on two members":  {wantKey, strings.Replace(keyEvent, `["m2"]`, `["m1","m2"]`, 1), editedKey, false},
		"closed incident":     {wantKey, `{"event":"resolved"}`, editedKey, false},
		"empty event":         {wantKey, `{}`, editedKey, false},

		"unattributed revision gap":    {wantGap, unattributedGapEvent, "", true},
		"attributed revision gap":      {wantGap, revisionGapEvent, "", true},
		"revision gap on wrong member": {wantGap, strings.Replace(revisionGapEvent, "m2", "m3", 1), "", false},
		"key instead of revision gap":  {wantGap, keyEvent, "", false},

		"expected lease": {wantLeases, leaseEvent, "", true},
	}
	for name, tt := range tests {
		if got := tt.finding.matches(decodeEvent(t, tt.line), tt.key, "m2"); got != tt.wantMatch {
			t.Errorf("%s: matches() = %v, want %v", name, got, tt.wantMatch)
		}
	}
}

func TestExpectations_RejectFalseReports(t *testing.T) {
	scenarioByID := func(id string) Scenario {
		scenarios := Scenarios()
		return scenarios[slices.IndexFunc(scenarios, func(s Scenario) bool { return s.ID == id })]
	}
	unrelatedKeyEvent := strings.Replace(keyEvent, "/edited/", "/load/", 1)
	const countEvent = `{"event":"divergence","kind":"key_count_mismatch","divergent":["m2"]}`

	tests := map[string]struct {
		scenarioID, line string
		wantRejected     bool
	}{
		"expected key":                         {"value", keyEvent, false},
		"opened incident":                      {"value", `{"event":"opened"}`, false},
		"dropped events":                       {"value", `{"event":"dropped"}`, true},
		"unrelated key":                        {"value", unrelatedKeyEvent, true},
		"wrong member":                         {"value", strings.ReplaceAll(keyEvent, "m2", "m1"), true},
		"revision gap after a value change":    {"value", unattributedGapEvent, true},
		"lease mismatch after a value change":  {"value", leaseEvent, true},
		"incident closed while divergent":      {"value", `{"event":"resolved"}`, true},
		"unrelated key after a lost revision":  {"newest", unrelatedKeyEvent, false},
		"lease mismatch after a lost revision": {"newest", leaseEvent, false},
		"key count after a lost key":           {"records", countEvent, false},
		"key count after a value change":       {"value", countEvent, true},
		"key count on wrong member":            {"records", strings.ReplaceAll(countEvent, "m2", "m1"), true},
		"drain":                                {"value", `{"event":"drained","member":"m2"}`, false},
		"drain of wrong member":                {"value", `{"event":"drained","member":"m1"}`, true},
	}
	for name, tt := range tests {
		reason := scenarioByID(tt.scenarioID).unexpectedReason(decodeEvent(t, tt.line), "m2")
		if (reason != "") != tt.wantRejected {
			t.Errorf("%s: unexpectedReason() = %q, want rejected = %v", name, reason, tt.wantRejected)
		}
	}

	if scenarioByID("value").unexpectedReason(decodeEvent(t, keyEvent), "") == "" {
		t.Error("an event logged before the fault was injected was accepted")
	}
}
