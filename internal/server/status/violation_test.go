package status

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/internal/runbook"
	"github.com/etcd-parallax/parallax/shadow/guarantee"
)

func newViolationEvent(
	name guarantee.APIGuarantee, reason guarantee.ViolationReason, key string,
) guarantee.ViolationEvent {
	return guarantee.ViolationEvent{
		Violation: guarantee.Violation{
			Guarantee: name, Reason: reason, MemberID: 1, Revision: 5, MinAllowedRevision: 9, Key: []byte(key),
		},
		DetectedAt:      time.Date(2026, 12, 20, 3, 0, 0, 0, time.UTC),
		TotalViolations: 1,
	}
}

// reportViolation returns the status of a healthy cluster at the given time after e.
func reportViolation(t *testing.T, e guarantee.ViolationEvent, age time.Duration) *report.Report {
	t.Helper()
	f := newFixture()
	e.DetectedAt = f.Now.Add(-age)
	f.Detector.Violations = []guarantee.ViolationEvent{e}
	return f.complete(t)
}

var testNames = Namer{
	MemberName: func(id quorum.MemberID) string { return "m" + id.String() },
	Redactor:   redact.New(nil, false),
}

func TestViolation_ExplainsEveryReason(t *testing.T) {
	for _, name := range guarantee.Names {
		steps := reportViolation(t, newViolationEvent(name, "reason", ""), 0).NextSteps
		if len(steps) != 1 || steps[0].Command != RunbookCommand(name) {
			t.Errorf("%s: got the steps %q, want %q as in the log", name, steps, RunbookCommand(name))
		}
		for _, reason := range guarantee.Reasons[name] {
			message := testNames.Violation(newViolationEvent(name, reason, ""))
			if strings.Contains(message, string(reason)) {
				t.Errorf("%s has only the generic message %q", reason, message)
			}
			topic := strings.TrimPrefix(RunbookCommand(name), "parallax runbook ")
			var section strings.Builder
			err := runbook.Run(&section, []string{topic})
			if err != nil || !strings.Contains(section.String(), string(reason)) {
				t.Errorf("the runbook topic %q does not explain %s (error: %v)", topic, reason, err)
			}
		}
	}
}

func TestViolations_RedactKeys(t *testing.T) {
	e := newViolationEvent(guarantee.Durability, "reason", "/registry/secrets/default/token-bbbb")
	status := reportViolation(t, e, 0)

	line := string(report.JSONLine(status))
	if strings.Contains(line, "token-bbbb") || !strings.Contains(line, "/registry/secrets/default/<redacted>") {
		t.Errorf("the key is not redacted: %s", line)
	}
}

func TestViolations_WarnWithoutChangingStatus(t *testing.T) {
	for name, test := range map[string]struct {
		reason      guarantee.ViolationReason
		age         time.Duration
		wantWarning bool
	}{
		"recent":     {"reason", violationWarningPeriod, true},
		"old":        {"reason", violationWarningPeriod + time.Second, false},
		"known race": {guarantee.ReasonEarlyProgressNotification, 0, false},
	} {
		e := newViolationEvent(guarantee.WatchOrder, test.reason, "/a")
		status := reportViolation(t, e, test.age)

		line := report.JSONLine(status)
		assert.Equal(t, report.StatusConsistent, status.Status, "%s: %s", name, line)
		assert.Equal(t, report.MemberOK, status.Members[0].Status, "%s: %s", name, line)
		assert.Equal(t, test.wantWarning, status.HasNotice(report.CodeWatchOutOfOrder), "%s: %s", name, line)
	}
}

func TestViolations_ClaimLossOnlyIfProved(t *testing.T) {
	for reason, want := range map[guarantee.ViolationReason]string{
		guarantee.ReasonLogRollback:      "was restored, and may have lost writes",
		guarantee.ReasonRevisionRollback: "has lost committed writes",
	} {
		e := newViolationEvent(guarantee.Durability, reason, "")
		status := reportViolation(t, e, 0)
		if got := status.Warnings[0].Message; !strings.Contains(got, want) {
			t.Errorf("%s: got %q, want %q in it", reason, got, want)
		}
	}
}
