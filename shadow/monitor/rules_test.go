package monitor

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/shadow/verify"
)

func readFile(t *testing.T, path string) string {
	content, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(content)
}

func TestEveryRule_IsListedInRules(t *testing.T) {
	files, err := filepath.Glob("../verify/*.go")
	if err != nil {
		t.Fatal(err)
	}
	ruleConstant := regexp.MustCompile(`\sRule += "(\w+)"`)

	var declared, listed []string
	for _, file := range files {
		for _, match := range ruleConstant.FindAllStringSubmatch(readFile(t, file), -1) {
			declared = append(declared, match[1])
		}
	}
	for _, info := range Rules {
		listed = append(listed, string(info.Rule))
	}

	slices.Sort(declared)
	slices.Sort(listed)
	if !slices.Equal(declared, listed) {
		t.Errorf("the declared rules are %v, but Rules lists %v", declared, listed)
	}
}

func TestEveryRule_HasDescriptionsAndProof(t *testing.T) {
	proofs := readFile(t, "../../docs/design/detection.md")
	for _, info := range Rules {
		heading := info.ProofHeading
		_, section, _ := strings.Cut(proofs, "\n## "+heading+"\n")
		section, _, _ = strings.Cut(section, "\n## ")
		if !strings.Contains(section, "\n### Proof\n") {
			t.Errorf("docs/design/detection.md has no proof of %s under the heading %q", info.Rule, heading)
		}

		// The table of checks shows that the section belongs to this rule.
		anchor := strings.ReplaceAll(strings.ToLower(heading), " ", "-")
		row := "| [" + heading + "](#" + anchor + ") | `" + string(info.Rule) + "` |"
		if !strings.Contains(proofs, "\n"+row) {
			t.Errorf("docs/design/detection.md has no table row that starts with %q", row)
		}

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
