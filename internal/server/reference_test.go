package server

import (
	"flag"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/spf13/pflag"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/config/tlsreload"
	"github.com/etcd-parallax/parallax/internal/server/admin"
	"github.com/etcd-parallax/parallax/internal/server/eventlog"
	"github.com/etcd-parallax/parallax/proxy"
	"github.com/etcd-parallax/parallax/shadow"
	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/scrub"
)

var update = flag.Bool("update", false, "regenerate the tables in docs/reference.md")

// The tables of flags and metrics in docs/reference.md are generated from the
// code, so that none is left undocumented. Run "make reference" to update them.
func TestReferenceDocIsUpToDate(t *testing.T) {
	const (
		docPath = "../../docs/reference.md"
		marker  = "<!-- Made by make reference, from here to the end. -->\n"
	)
	doc, err := os.ReadFile(docPath)
	if err != nil {
		t.Fatal(err)
	}
	handWritten, got, found := strings.Cut(string(doc), marker)
	if !found {
		t.Fatalf("%s does not contain the line %s", docPath, marker)
	}

	want := flagTables() + metricTables(t)
	if *update {
		if err := os.WriteFile(docPath, []byte(handWritten+marker+want), 0o600); err != nil {
			t.Fatal(err)
		}
		return
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("%s is out of date; run make reference (-want +got):\n%s", docPath, diff)
	}
}

// flagTables returns a Markdown table for each group of flags of the serve
// command.
func flagTables() string {
	var b strings.Builder
	for _, section := range config.Default().FlagSections() {
		fmt.Fprintf(&b, "\n## Flags: %s\n\n| flag | default | SIGHUP | what it sets |\n|---|---|---|---|\n",
			section.Name())
		section.VisitAll(func(f *pflag.Flag) {
			name, defaultValue, reloadable := f.Name, "none", ""
			if valueType := f.Value.Type(); valueType != "bool" {
				name += " " + strings.ReplaceAll(valueType, "|", `\|`)
			}
			if f.DefValue != "" {
				defaultValue = "`" + f.DefValue + "`"
			}
			if slices.Contains(config.ReloadableOptions(), f.Name) {
				reloadable = "yes"
			}
			fmt.Fprintf(&b, "| `--%s` | %s | %s | %s |\n", name, defaultValue, reloadable, f.Usage)
		})
	}
	return b.String()
}

// metricTables returns Markdown tables of all metrics that the server
// registers, grouped by component.
func metricTables(t *testing.T) string {
	w := &metricTableWriter{t: t}

	w.startTable("Incident")
	w.MustRegister(incidentCollector{})
	r := &recorder{eventLog: eventlog.New(eventlog.Options{})}
	w.MustRegister(r.collectors()...)

	w.startTable("Members")
	cluster.NewMetrics(w)
	monitor.NewMetrics(w)

	w.startTable("Keys that clients use")
	shadow.NewMetrics(w)

	w.startTable("All keys")
	scrub.NewMetrics(w)

	w.startTable("Clients")
	proxy.NewMetrics(w)

	w.startTable("Parallax")
	tlsreload.NewMetrics(w)
	admin.NewMetrics(w)
	w.MustRegister(newDroppedLinesMetric(nil), newBuildInfoMetric())

	return w.markdown.String()
}

// metricTableWriter is a [prometheus.Registerer] that writes a Markdown table
// row for each metric that is registered with it.
type metricTableWriter struct {
	t        *testing.T
	markdown strings.Builder
}

func (w *metricTableWriter) startTable(title string) {
	fmt.Fprintf(&w.markdown, "\n## Metrics: %s\n\n| metric | type | meaning |\n|---|---|---|\n", title)
}

var (
	// metricDescPattern parses the result of [prometheus.Desc.String], because
	// that type has no accessors.
	metricDescPattern = regexp.MustCompile(
		`^Desc\{fqName: "(\w+)", help: ("(?:[^"\\]|\\.)*"), (?:unit: "\w*", )?` +
			`constLabels: \{(.*?)\}, variableLabels: \{(.*?)\}\}$`)

	constLabelPattern = regexp.MustCompile(`(\w+)="`)
)

func (w *metricTableWriter) Register(collector prometheus.Collector) error {
	descs := make(chan *prometheus.Desc, 10)
	collector.Describe(descs)
	close(descs)

	for desc := range descs {
		match := metricDescPattern.FindStringSubmatch(desc.String())
		if match == nil {
			w.t.Fatalf("cannot parse the metric descriptor %s", desc)
		}
		name, quotedHelp, constLabels, labels := match[1], match[2], match[3], match[4]
		metricType := metricTypeOf(collector, name)

		for _, label := range constLabelPattern.FindAllStringSubmatch(constLabels, -1) {
			labels = strings.TrimPrefix(labels+","+label[1], ",")
		}
		if strings.Contains(labels, "key") {
			w.t.Errorf("%s: a key must never be a label", name)
		}
		if labels != "" {
			name += "{" + labels + "}"
		}

		help, err := strconv.Unquote(quotedHelp)
		if err != nil || help == "" {
			w.t.Errorf("%s has no help text (error: %v)", name, err)
		}
		fmt.Fprintf(&w.markdown, "| `%s` | %s | %s |\n", name, metricType, help)
	}
	return nil
}

func metricTypeOf(collector prometheus.Collector, name string) string {
	switch collector.(type) {
	case prometheus.ObserverVec, prometheus.Observer:
		return "histogram"
	}
	if strings.HasSuffix(name, "_total") {
		return "counter"
	}
	return "gauge"
}

func (w *metricTableWriter) MustRegister(collectors ...prometheus.Collector) {
	for _, collector := range collectors {
		_ = w.Register(collector)
	}
}

func (w *metricTableWriter) Unregister(prometheus.Collector) bool { return false }
