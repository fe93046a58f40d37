package parallax

import "testing"

func TestCheckNoViolations_AllowsOnlyEarlyProgressAndIgnoredGuarantees(t *testing.T) {
	for _, test := range []struct {
		labels  string
		value   float64
		wantErr bool
	}{
		{`guarantee="watch_order",reason="early_progress_notification"`, 1, false},
		{`guarantee="durability",reason="other"`, 1, false},
		{`guarantee="watch_order",reason="other"`, 0, false},
		{`guarantee="watch_order",reason="other"`, 1, true},
	} {
		samples := map[string]float64{GuaranteeViolationsMetric + "{" + test.labels + "}": test.value}
		if err := CheckNoViolations(samples, Durability); (err != nil) != test.wantErr {
			t.Errorf("CheckNoViolations(%v) = %v, want an error: %t", samples, err, test.wantErr)
		}
	}
}

func TestCheckRulesRan_RequiresEveryRuleByDefault(t *testing.T) {
	samples := map[string]float64{
		GuaranteeChecksMetric + `{guarantee="durability"}`:  1,
		GuaranteeChecksMetric + `{guarantee="watch_order"}`: 0,
	}
	if err := CheckRulesRan(samples, Durability); err != nil {
		t.Error(err)
	}
	if CheckRulesRan(samples, WatchOrder) == nil || CheckRulesRan(samples) == nil {
		t.Error("CheckRulesRan() = nil, although a rule has not checked anything")
	}
}
