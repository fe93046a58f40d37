package monitor

import (
	"testing"
)

func TestEveryRule_HasDescriptions(t *testing.T) {
	for _, info := range Rules {
		required := map[string]string{
			"ComparedData":       info.ComparedData,
			"RequiredPermission": info.RequiredPermission,
		}
		for field, text := range required {
			if text == "" {
				t.Errorf("rules.go: %s has an empty %s", info.Rule, field)
			}
		}
	}
}

func TestEveryRule_RunsInFirstPoll(t *testing.T) {
	h := newHarness(t)
	h.pollOnce()
	for _, info := range PeriodicRules {
		if h.sumMetric("parallax_monitor_checks_total", string(info.Rule)) == 0 {
			t.Errorf("monitor.go: poll does not run a round of %s", info.Rule)
		}
	}
}
