package status

import (
	"strings"
	"testing"
	"time"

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

var testNames = Namer{
	MemberName: func(id quorum.MemberID) string { return "m" + id.String() },
	Redactor:   redact.New(nil, false),
}

func TestViolation_ExplainsEveryReason(t *testing.T) {
	for _, name := range guarantee.Names {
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
	status := report.New(e.DetectedAt)
	status.Monitoring = &report.MonitoringStatus{}
	AddViolations(status, []guarantee.ViolationEvent{e}, testNames)

	line := string(report.JSONLine(status))
	if strings.Contains(line, "token-bbbb") || !strings.Contains(line, "/registry/secrets/default/<redacted>") {
		t.Errorf("the key is not redacted: %s", line)
	}
}

func TestAddViolations_WarnsWithoutChangingStatus(t *testing.T) {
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
		status := report.New(e.DetectedAt.Add(test.age))
		status.Monitoring = &report.MonitoringStatus{}
		status.Members = []report.Member{{ID: "1", Status: report.MemberOK}}
		AddViolations(status, []guarantee.ViolationEvent{e}, testNames)

		if status.Status != report.StatusConsistent || status.Members[0].Status != report.MemberOK ||
			status.HasNotice(report.CodeGuaranteeViolated) != test.wantWarning {
			t.Errorf("%s: unexpected report: %s", name, report.JSONLine(status))
		}
	}
}

func TestViolations_ClaimLossOnlyIfProved(t *testing.T) {
	for reason, want := range map[guarantee.ViolationReason]string{
		guarantee.ReasonLogRollback:      "was restored, and may have lost writes",
		guarantee.ReasonRevisionRollback: "has lost committed writes",
	} {
		e := newViolationEvent(guarantee.Durability, reason, "")
		status := report.New(e.DetectedAt)
		AddViolations(status, []guarantee.ViolationEvent{e}, testNames)
		if got := status.Warnings[0].Message; !strings.Contains(got, want) {
			t.Errorf("%s: got %q, want %q in it", reason, got, want)
		}
	}
}
