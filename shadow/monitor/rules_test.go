package monitor

import (
	"slices"
	"testing"
	"testing/synctest"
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
	synctest.Test(t, func(t *testing.T) {
		h := newHarness(t)
		h.pollOnce()
		for _, info := range Rules {
			if !slices.ContainsFunc(h.Coverage(), func(c RuleCoverage) bool { return c.Rule == info.Rule }) {
				t.Errorf("monitor.go: poll does not run a round of %s", info.Rule)
			}
		}
	})
}
