package deploy

import (
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
)

// metric as docs/reference.md has it.
type metric struct {
	labels  []string
	meaning string
}

// target are the labels that whatever is scraped has; etcd_cluster is --cluster-name, or the id.
var target = []string{"etcd_cluster", "job", "instance"}

// catalog of all metrics that there are.
func catalog(t *testing.T) map[string]metric {
	t.Helper()
	doc, err := os.ReadFile("../docs/reference.md")
	if err != nil {
		t.Fatal(err)
	}
	all := map[string]metric{"up": {}}
	row := regexp.MustCompile("(?m)^\\| `(parallax_\\w+)(?:\\{(.*?)\\})?` \\| (\\w+) \\| (.*) \\|$")
	for _, f := range row.FindAllStringSubmatch(string(doc), -1) {
		m := metric{meaning: f[4]}
		if f[2] != "" {
			m.labels = strings.Split(f[2], ",")
		}
		if f[3] != "histogram" {
			all[f[1]] = m
			continue
		}
		for _, part := range []string{"_count", "_sum"} {
			all[f[1]+part] = m
		}
		all[f[1]+"_bucket"] = metric{append(slices.Clone(m.labels), "le"), m.meaning}
	}
	if len(all) < 50 {
		t.Fatalf("%d metrics found: the test reads the wrong place", len(all))
	}
	registry := prometheus.NewRegistry()
	registry.MustRegister(collectors.NewGoCollector(),
		collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	families, err := registry.Gather()
	if err != nil {
		t.Fatal(err)
	}
	for _, f := range families {
		all[f.GetName()] = metric{}
	}
	return all
}

var (
	text      = regexp.MustCompile(`"[^"]*"`)
	window    = regexp.MustCompile(`\[[^\]]*\]`)
	grouping  = regexp.MustCompile(`\b(?:by|without|on|ignoring|group_left|group_right)\s*\(([^)]*)\)`)
	word      = regexp.MustCompile(`[a-zA-Z_:][a-zA-Z0-9_:]*`)
	selection = regexp.MustCompile(`([a-zA-Z_:][a-zA-Z0-9_:]*)\s*\{([^}]*)\}`)
	matcher   = regexp.MustCompile(`(\w+)\s*(?:=~|!~|!=|=)\s*"([^"]*)"`)
)

// words of PromQL that name no metric, when they stand without parentheses behind them.
var words = []string{"and", "or", "unless", "offset", "bool", "by", "on", "without", "ignoring",
	"group_left", "group_right"}

// parsed is what an expression names. It is a tokenizer's view; promtool parses the rest (make alerts-check).
type parsed struct {
	metrics  []string
	grouped  []string            // labels in by (…), on (…), …
	matchers map[string][]string // metric → its matchers, "label=value"
}

func parse(expr string) parsed {
	p := parsed{matchers: map[string][]string{}}
	for _, s := range selection.FindAllStringSubmatch(expr, -1) {
		for _, m := range matcher.FindAllStringSubmatch(s[2], -1) {
			p.matchers[s[1]] = append(p.matchers[s[1]], m[1]+"="+m[2])
		}
	}
	rest := window.ReplaceAllString(text.ReplaceAllString(expr, `""`), "")
	rest = regexp.MustCompile(`\{[^}]*\}`).ReplaceAllString(rest, "")
	for _, g := range grouping.FindAllStringSubmatch(rest, -1) {
		p.grouped = append(p.grouped, word.FindAllString(g[1], -1)...)
	}
	rest = grouping.ReplaceAllString(rest, " ")
	rest = regexp.MustCompile(`\b\d[\w.]*`).ReplaceAllString(rest, " ") // numbers, and the duration of an offset
	for _, at := range word.FindAllStringIndex(rest, -1) {
		name := rest[at[0]:at[1]]
		if !strings.HasPrefix(strings.TrimSpace(rest[at[1]:]), "(") && !slices.Contains(words, name) {
			p.metrics = append(p.metrics, name)
		}
	}
	return p
}

// check says what of an expression does not exist.
func check(expr string, known map[string]metric) (wrong []string) {
	p := parse(expr)
	if len(p.metrics) == 0 {
		return []string{"names no metric"}
	}
	labels := slices.Clone(target)
	for _, name := range p.metrics {
		m, is := known[name]
		if !is {
			wrong = append(wrong, fmt.Sprintf("there is no metric %s", name))
		}
		labels = append(labels, m.labels...)
		for _, one := range p.matchers[name] {
			label, value, _ := strings.Cut(one, "=")
			if slices.Contains(target, label) {
				continue
			}
			if !slices.Contains(m.labels, label) {
				wrong = append(wrong, fmt.Sprintf("%s has no label %s", name, label))
			}
			for one := range strings.SplitSeq(value, "|") {
				if one != "" && !strings.Contains(m.meaning, "`"+one+"`") {
					wrong = append(wrong,
						fmt.Sprintf("docs/reference.md does not know that %s of %s can be %q", label, name, one))
				}
			}
		}
	}
	for _, label := range p.grouped {
		if !slices.Contains(labels, label) {
			wrong = append(wrong, fmt.Sprintf("no metric of it has the label %s", label))
		}
	}
	return wrong
}

// The check itself can fail.
func TestWhatDoesNotExistIsSeen(t *testing.T) {
	known := map[string]metric{"parallax_a_total": {[]string{"reason"}, "`queue`, `panic`"}, "parallax_b": {}}
	for expr, want := range map[string]string{
		`sum by (reason) (rate(parallax_a_total{reason="queue", job="x"}[5m])) > 1e3 or parallax_b offset 1h`: "",
		`rate(parallax_c_total[5m])`: "there is no metric parallax_c_total",
		`parallax_b * on (job) group_left (version) up`: "there is no metric up; " +
			"no metric of it has the label version",
		`parallax_a_total{raeson=~"queue"}`: "parallax_a_total has no label raeson",
		`parallax_a_total{reason=~"queue|cue"}`: `docs/reference.md does not know that ` +
			`reason of parallax_a_total can be "cue"`,
		`max without (member) (parallax_b)`: "no metric of it has the label member",
		`vector(1)`:                         "names no metric",
		`histogram_quantile(0.9, sum by (le) (parallax_b)) `: "no metric of it has the label le",
	} {
		if got := strings.Join(check(expr, known), "; "); got != want {
			t.Errorf("%s: got %q, want %q", expr, got, want)
		}
	}
}
