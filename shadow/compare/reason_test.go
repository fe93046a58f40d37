package compare

import "testing"

// Every inconclusive comparison must come with an explanation for users.
func TestReason_EveryReasonHasAMessage(t *testing.T) {
	reasons := []Reason{
		TooFewMembers, NoRevision, ChangedOnReread, NotConfirmed, AuthDiverged, NoSpaceAlarm, ScanDisabled,
	}
	for status := FutureRevision; status <= Paused; status++ {
		reasons = append(reasons, status.Reason())
	}
	for _, reason := range reasons {
		if reason.Message() == string(reason) {
			t.Errorf("reason %s has no message", reason)
		}
	}
	if len(reasonMessages) != len(reasons) {
		t.Errorf("got %d messages, want %d", len(reasonMessages), len(reasons))
	}
}
