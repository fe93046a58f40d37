package deploy

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v4"
)

const rulesFile = "prometheus/parallax.rules.yaml"

// rule that records or alerts.
type rule struct {
	Record, Alert, Expr string
	Labels, Annotations map[string]string
}

func rules(t *testing.T) (all []rule) {
	t.Helper()
	b, err := os.ReadFile(rulesFile)
	if err != nil {
		t.Fatal(err)
	}
	var file struct{ Groups []struct{ Rules []rule } }
	if err := yaml.Unmarshal(b, &file); err != nil {
		t.Fatal(err)
	}
	for _, g := range file.Groups {
		all = append(all, g.Rules...)
	}
	if len(all) == 0 {
		t.Fatal("there are no rules")
	}
	return all
}

// outer are the labels that an aggregation leaves: those of its first by.
func outer(expr string) []string {
	if f := regexp.MustCompile(`\bby\s*\(([^)]*)\)`).FindStringSubmatch(expr); f != nil {
		return word.FindAllString(f[1], -1)
	}
	return nil
}

// known are the metrics, and what rules record.
func known(t *testing.T) map[string]metric {
	all := catalog(t)
	for _, r := range rules(t) {
		if r.Record != "" {
			all[r.Record] = metric{labels: outer(r.Expr), meaning: all[parse(r.Expr).metrics[0]].meaning}
		}
	}
	return all
}

func TestRulesUseWhatExists(t *testing.T) {
	all := known(t)
	for _, r := range rules(t) {
		for _, wrong := range check(r.Expr, all) {
			t.Errorf("%s%s: %s", r.Record, r.Alert, wrong)
		}
	}
}

func TestAlertsAreComplete(t *testing.T) {
	all := known(t)
	for _, r := range rules(t) {
		if r.Alert == "" {
			continue
		}
		if s := r.Labels["severity"]; !strings.HasPrefix(r.Alert, "Parallax") || s != "critical" && s != "warning" {
			t.Errorf("%s has the severity %q", r.Alert, s)
		}
		labels := outer(r.Expr)
		for _, name := range parse(r.Expr).metrics {
			if strings.Contains(name, ":") {
				labels = append(labels, all[name].labels...)
			}
		}
		for _, annotation := range []string{"summary", "description", "runbook_url"} {
			text := r.Annotations[annotation]
			if text == "" {
				t.Errorf("%s has no %s", r.Alert, annotation)
			}
			for _, f := range regexp.MustCompile(`\$labels\.(\w+)`).FindAllStringSubmatch(text, -1) {
				if !slices.Contains(labels, f[1]) {
					t.Errorf("%s: the %s shows the label %s, which the alert does not have", r.Alert, annotation, f[1])
				}
			}
		}
	}
}

// The operator adds labels to what is scraped. Of ours only `endpoint` has the name of one, and honorLabels keeps it.
func TestTheOperatorDisplacesNoLabel(t *testing.T) {
	monitor := documents[struct {
		Spec struct {
			Endpoints []struct {
				HonorLabels bool `yaml:"honorLabels"`
			} `yaml:"podMetricsEndpoints"`
		}
	}](t, "kubernetes/monitoring/podmonitor.yaml")[0]
	if all := monitor.Spec.Endpoints; len(all) != 1 || !all[0].HonorLabels {
		t.Errorf("the PodMonitor displaces labels: %+v", all)
	}
	for name, m := range catalog(t) {
		for _, label := range m.labels {
			if slices.Contains([]string{"job", "instance", "namespace", "pod", "container", "cluster"}, label) {
				t.Errorf("%s has the label %s, which says where it was scraped", name, label)
			}
		}
	}
}

// chapters of the runbook, by their anchor.
func chapters(t *testing.T) map[string]string {
	t.Helper()
	b, err := os.ReadFile("../docs/runbook.md")
	if err != nil {
		t.Fatal(err)
	}
	all := map[string]string{}
	for _, text := range regexp.MustCompile(`(?m)^#{1,2} `).Split("\n"+string(b), -1) {
		title, rest, _ := strings.Cut(text, "\n")
		all[strings.ReplaceAll(strings.ToLower(title), " ", "-")] = rest
	}
	return all
}

// Every alert leads to a chapter, which names it.
func TestRunbookHasEveryAlert(t *testing.T) {
	const page = "https://github.com/etcd-parallax/parallax/blob/main/docs/runbook.md#"
	there := chapters(t)
	for _, r := range rules(t) {
		if r.Alert == "" {
			continue
		}
		anchor, ok := strings.CutPrefix(r.Annotations["runbook_url"], page)
		if chapter, is := there[anchor]; !ok || !is || !strings.Contains(chapter, "`"+r.Alert+"`") {
			t.Errorf("%s leads to %s, which is not there or does not name it", r.Alert, r.Annotations["runbook_url"])
		}
	}
}

// Every alert has a story in which it fires, and a time in one at which it does not.
func TestEveryAlertIsTested(t *testing.T) {
	files, err := filepath.Glob("prometheus/*_test.yaml")
	if err != nil || len(files) == 0 {
		t.Fatal(files, err)
	}
	var stories string
	for _, name := range files {
		b, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		stories += string(b)
	}
	for _, r := range rules(t) {
		if r.Alert == "" {
			continue
		}
		asked := `expr: 'ALERTS\{alertname="` + r.Alert +
			`", alertstate="firing"[^']*', eval_time: \w+, exp_samples: \[`
		silent := `alertname: ` + r.Alert + `, eval_time: \w+, exp_alerts: \[\]`
		if !regexp.MustCompile(asked + `\{`).MatchString(stories) {
			t.Errorf("%s fires in no story", r.Alert)
		}
		if !regexp.MustCompile(asked + `\]|` + silent).MatchString(stories) {
			t.Errorf("%s is silent in no story", r.Alert)
		}
	}
	if !strings.Contains(stories,
		`count_over_time(ALERTS{alertstate="firing"}[2d])', eval_time: 36h, exp_samples: []`) {
		t.Error("no story is of a healthy cluster")
	}
}
