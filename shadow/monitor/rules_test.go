package monitor

import (
	"testing"

	"github.com/etcd-parallax/parallax/shadow/verify"
)

func TestEveryRule_HasDescriptions(t *testing.T) {
	for _, info := range Rules {
		required := map[string]string{
			"ComparedData":       info.ComparedData,
			"RequiredPermission": info.RequiredPermission,
			"RunbookSection":     info.RunbookSection,
			"Summary":            info.Summary,
		}
		if info.Rule != verify.RuleKey {
			required["CounterName"] = info.CounterName
		}
		for field, text := range required {
			if text == "" {
				t.Errorf("rules.go: %s has an empty %s", info.Rule, field)
			}
		}
	}
}

func TestEveryRule_RunsInFirstPoll(t *testing.T) {
	h := newHarness(t, 3, nil)
	h.warmUp() // waits for the first poll, in which every check is due
	for _, info := range PeriodicRules {
		if h.sumMetric("parallax_monitor_checks_total", string(info.Rule)) == 0 {
			t.Errorf("monitor.go: poll does not run a round of %s", info.Rule)
		}
	}
}
