package deploy

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.yaml.in/yaml/v4"
)

// gridColumns is the width of Grafana's dashboard grid.
const gridColumns = 24

// A gridPosition is the rectangle that a panel occupies on the dashboard.
type gridPosition struct{ H, W, X, Y int }

func (p gridPosition) overlaps(other gridPosition) bool {
	return p.X < other.X+other.W && other.X < p.X+p.W && p.Y < other.Y+other.H && other.Y < p.Y+p.H
}

type datasourceRef struct{ Type, UID string }

// A dashboard holds the fields of Grafana's dashboard JSON that the tests check.
type dashboard struct {
	Title, UID    string
	SchemaVersion int
	Templating    struct {
		List []struct {
			Name, Type, Query, Definition string
			Datasource                    datasourceRef
		}
	}
	Panels []panel
}

// A panel is a graph, table or row heading on a Grafana dashboard.
type panel struct {
	ID          int
	Type, Title string
	Description string
	Datasource  datasourceRef
	GridPos     gridPosition
	FieldConfig struct {
		Defaults struct {
			Unit, NoValue string
			Thresholds    struct{ Steps []struct{ Color string } }
		}
	}
	Targets []struct{ RefID, Expr, LegendFormat string }
}

func readDashboard(t *testing.T) dashboard {
	t.Helper()
	var d dashboard
	require.NoError(t, json.Unmarshal([]byte(readFile(t, "grafana/parallax.json")), &d))
	if len(d.Panels) == 0 {
		t.Fatal("the dashboard has no panels")
	}
	return d
}

// Members of different clusters can have the same name, and even the same ID if
// one cluster is a copy of the other. A query that groups by member must
// therefore also group by cluster, or one member would hide the other.
func TestDashboard_GroupsMembersByCluster(t *testing.T) {
	isMemberLabel := func(label string) bool { return label == "member_id" || label == "member_name" }
	for _, p := range readDashboard(t).Panels {
		for _, query := range p.Targets {
			for _, clause := range groupingPattern.FindAllStringSubmatch(query.Expr, -1) {
				labels := identifierPattern.FindAllString(clause[1], -1)
				isCopied := strings.HasPrefix(clause[0], "group_left") // its labels do not group
				if !isCopied && slices.ContainsFunc(labels, isMemberLabel) && !slices.Contains(labels, "etcd_cluster") {
					t.Errorf("panel %q, query %s: grouping by (%s) merges clusters", p.Title, query.RefID, clause[1])
				}
			}
		}
	}
}

// Grafana colors a panel without data according to its first threshold, which
// is green by default.
func TestDashboard_DoesNotShowMissingDataAsHealthy(t *testing.T) {
	for _, p := range readDashboard(t).Panels {
		if p.Type == "row" || p.Type == "timeseries" {
			continue
		}
		defaults := p.FieldConfig.Defaults
		assert.Equal(t, "No data", defaults.NoValue, "panel %q", p.Title)
		require.NotEmpty(t, defaults.Thresholds.Steps, "panel %q", p.Title)
		assert.Equal(t, "orange", defaults.Thresholds.Steps[0].Color, "panel %q", p.Title)
	}
}

// The first panel may show a cluster as consistent only on current evidence.
// This test runs as part of "make test-deploy".
func TestDashboard_FirstPanelShowsVerdict(t *testing.T) {
	promtool := requirePromtool(t)
	const consistent, inconclusive, divergent = 0, 1, 2
	query := strings.NewReplacer("$cluster", ".*", "$job", ".*", "$instance", ".*").
		Replace(readDashboard(t).Panels[0].Targets[0].Expr)

	// Each case overrides one of these series. The values use promtool's
	// notation, and the query is evaluated at the last of 21 samples.
	healthy := map[string]string{
		"parallax_build_info":                                "1x20",
		"parallax_incident_open":                             "0x20",
		"parallax_scan_verdict":                              "1x20",
		"parallax_scan_oldest_comparison_timestamp_seconds":  "0x20",
		"parallax_shadow_paused":                             "0x20",
		"parallax_unmonitored_members":                       "0x20",
		"parallax_member_unverified_since_timestamp_seconds": "0x20",
		"parallax_member_up":                                 "1x20",
	}
	stoppedReporting := maps.Clone(healthy)
	for name, values := range stoppedReporting {
		stoppedReporting[name] = strings.Replace(values, "x20", "x5", 1)
	}

	type object = map[string]any
	var tests []object
	for _, tt := range []struct {
		overrides map[string]string
		want      int
	}{
		{nil, consistent},
		{map[string]string{"parallax_incident_open": "1x20"}, divergent},
		{map[string]string{"parallax_scan_verdict": "0x20"}, inconclusive},
		{map[string]string{"parallax_scan_verdict": "_"}, inconclusive},
		{map[string]string{"parallax_scan_oldest_comparison_timestamp_seconds": "-300000x20"}, inconclusive},
		{map[string]string{"parallax_shadow_paused": "1x20"}, inconclusive},
		{map[string]string{"parallax_unmonitored_members": "1x20"}, inconclusive},
		{map[string]string{"parallax_member_up": "0x20"}, inconclusive},
		{map[string]string{"parallax_monitor_member_covered": "0x20"}, inconclusive},
		{map[string]string{ // a learner, which some comparisons always skip
			"parallax_monitor_member_covered": "0x20", "parallax_member_unverified_since_timestamp_seconds": "_",
		}, consistent},
		{map[string]string{"parallax_etcd_alarm_active": "1x20"}, inconclusive},
		{stoppedReporting, inconclusive},
	} {
		values := maps.Clone(healthy)
		maps.Copy(values, tt.overrides)
		var series []object
		for name := range values {
			// Only the scan's verdict needs the last label; the others ignore it.
			const labels = `{etcd_cluster="c", job="p", instance="a", verdict="consistent"}`
			series = append(series, object{"series": name + labels, "values": values[name]})
		}
		want := []object{{"labels": `{etcd_cluster="c"}`, "value": tt.want}}
		tests = append(tests, object{
			"name": fmt.Sprint(tt.overrides), "interval": "1m", "input_series": series,
			"promql_expr_test": []object{{"expr": query, "eval_time": "20m", "exp_samples": want}},
		})
	}

	path := writeTempYAML(t, object{"tests": tests})
	if out, err := exec.Command(promtool, "test", "rules", path).CombinedOutput(); err != nil {
		t.Errorf("promtool test rules: %v\n%s", err, out)
	}
}

// Member 1 has a name, and member 2 has none, as with --shadow=false. Instance a is a
// proxy, and b is an observer.
func TestDashboard_NamesMembersAndOmitsRoutingOfObservers(t *testing.T) {
	promtool := requirePromtool(t)
	type object = map[string]any
	var series, tests []object
	for _, name := range []string{
		`parallax_member_divergent{member_id="1", member_name="m1"}`,
		`parallax_member_response_bytes_total{member_id="1"}`,
		`parallax_member_response_bytes_total{member_id="2"}`,
		`parallax_member_probe_duration_seconds{member_id="1"}`,
		`parallax_member_probe_duration_seconds{member_id="2"}`,
		`parallax_endpoint_excluded_since_timestamp_seconds{instance="a"}`,
		`parallax_endpoint_excluded_since_timestamp_seconds{instance="b"}`,
		`parallax_proxy_connections{instance="a"}`,
	} {
		series = append(series, object{"series": name, "values": "1x5"})
	}
	members := []object{{"labels": `{member_name="m1"}`, "value": 1}, {"labels": `{member_name="2"}`, "value": 1}}
	want := map[string][]object{
		"Read load on members": members,
		"Probe duration":       members,
		"Avoided endpoints":    {{"labels": `{instance="a"}`, "value": 1}},
	}
	variables := strings.NewReplacer("$cluster", ".*", "$job", ".*", "$instance", ".*", "$__rate_interval", "5m")
	for _, p := range readDashboard(t).Panels {
		for _, query := range p.Targets {
			if strings.Contains(query.LegendFormat, "member_id") {
				t.Errorf("panel %q names members by ID", p.Title)
			}
			if samples := want[p.Title]; samples != nil {
				expr := "count by (instance, member_name) (" + variables.Replace(query.Expr) + ")"
				tests = append(tests, object{"expr": expr, "eval_time": "5m", "exp_samples": samples})
			}
		}
	}
	group := object{"interval": "1m", "input_series": series, "promql_expr_test": tests}
	path := writeTempYAML(t, object{"tests": []object{group}})
	out, err := exec.Command(promtool, "test", "rules", path).CombinedOutput()
	if err != nil || len(tests) != len(want) {
		t.Errorf("promtool test rules for %d of %d panels: %v\n%s", len(tests), len(want), err, out)
	}
}

// A cluster that stops reporting stays on the dashboard for a day, unless it was only renamed.
func TestDashboard_DropsOldNameOfRenamedCluster(t *testing.T) {
	for _, tt := range []struct {
		name          string
		before, after string // labels of parallax_build_info
		wantTiles     int    // with the old name
	}{
		{
			name:   "renamed on the same host",
			before: `instance="a"`, after: `etcd_cluster="new", instance="a"`, wantTiles: 0,
		},
		{
			name:   "renamed in a new Pod with the same address",
			before: `instance="a", pod="a"`, after: `etcd_cluster="new", instance="a", pod="b"`, wantTiles: 0,
		},
		{
			name:   "renamed in a StatefulSet Pod with a new address",
			before: `instance="a", pod="a"`, after: `etcd_cluster="new", instance="b", pod="a"`, wantTiles: 0,
		},
		{
			name:   "only another host is left",
			before: `instance="a"`, after: `etcd_cluster="new", instance="b"`, wantTiles: 1,
		},
		{
			name:   "only another Pod is left",
			before: `instance="a", pod="a"`, after: `etcd_cluster="new", instance="b", pod="b"`, wantTiles: 1,
		},
		{
			name:   "the instance cannot identify its cluster",
			before: `instance="a"`, after: `instance="a"`, wantTiles: 1,
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			series := map[string]string{
				`parallax_build_info{etcd_cluster="old", ` + tt.before + `}`: "1x4 stale",
				`parallax_build_info{` + tt.after + `}`:                      "_x5 1x5",
				`old_name{etcd_cluster="old"}`:                               "1x10",
			}
			for _, title := range []string{"Is my data consistent?", "Consistency over time"} {
				assertSeriesCount(t, tt.wantTiles, "("+panelQuery(t, title)+") and old_name", series)
			}
		})
	}
}

// On kubeadm, the proxies on all nodes use the same loopback URL for their local member.
func TestDashboard_ShowsConnectionsOfEachInstance(t *testing.T) {
	assertSeriesCount(t, 2, panelQuery(t, "Client connections"), map[string]string{
		`parallax_proxy_member_connections{instance="a", etcd_endpoint="local", tap="enabled"}`:  "1x10",
		`parallax_proxy_member_connections{instance="a", etcd_endpoint="local", tap="disabled"}`: "1x10",
		`parallax_proxy_member_connections{instance="b", etcd_endpoint="local", tap="enabled"}`:  "1x10",
	})
}

// panelQuery returns the first query of a panel, with every variable set to "All".
func panelQuery(t *testing.T, title string) string {
	t.Helper()
	panels := readDashboard(t).Panels
	i := slices.IndexFunc(panels, func(p panel) bool { return p.Title == title })
	require.NotEqual(t, -1, i, "there is no panel %q", title)
	return strings.NewReplacer("$cluster", ".*", "$job", ".*", "$instance", ".*").Replace(panels[i].Targets[0].Expr)
}

// assertSeriesCount checks how many series a query returns after ten minutes. input maps each
// series to its values in promtool's notation, with one sample per minute.
func assertSeriesCount(t *testing.T, want int, query string, input map[string]string) {
	t.Helper()
	promtool := requirePromtool(t)

	type object = map[string]any
	var series []object
	for name, values := range input {
		series = append(series, object{"series": name, "values": values})
	}
	test := object{
		"expr": "count(" + query + ") or vector(0)", "eval_time": "10m",
		"exp_samples": []object{{"labels": "{}", "value": want}},
	}
	group := object{"interval": "1m", "input_series": series, "promql_expr_test": []object{test}}

	path := writeTempYAML(t, object{"tests": []object{group}})
	out, err := exec.CommandContext(t.Context(), promtool, "test", "rules", path).CombinedOutput()
	assert.NoError(t, err, "promtool test rules:\n%s", out)
}

// requirePromtool returns the path of promtool, or skips the test.
func requirePromtool(t *testing.T) string {
	t.Helper()
	promtool := os.Getenv("PROMTOOL")
	if promtool == "" {
		t.Skip("PROMTOOL is not set: make test-deploy sets it")
	}
	return promtool
}

// writeTempYAML writes value to a temporary file and returns its path.
func writeTempYAML(t *testing.T, value any) string {
	t.Helper()
	content, err := yaml.Marshal(value)
	require.NoError(t, err)
	path := filepath.Join(t.TempDir(), "promtool.yaml")
	require.NoError(t, os.WriteFile(path, content, 0o600))
	return path
}

func TestDashboard_QueriesUseKnownMetricsAndVariables(t *testing.T) {
	const variableMatchers = `etcd_cluster=~"$cluster", job=~"$job", instance=~"$instance"`
	metrics := exportedMetrics(t)
	d := readDashboard(t)
	for _, p := range d.Panels {
		for _, query := range p.Targets {
			for _, problem := range validateQuery(query.Expr, metrics) {
				t.Errorf("panel %q, query %s: %s", p.Title, query.RefID, problem)
			}
			if strings.Count(query.Expr, variableMatchers) != len(parseQuery(query.Expr).metrics) {
				t.Errorf("panel %q, query %s: a metric is not filtered by the variables", p.Title, query.RefID)
			}
		}
	}

	// A query variable has the form label_values(SELECTOR, LABEL).
	for _, variable := range d.Templating.List {
		if variable.Type != "query" {
			continue
		}
		label := strings.Replace(variable.Name, "cluster", "etcd_cluster", 1)
		args, _ := strings.CutPrefix(variable.Query, "label_values(")
		selector, trailing, _ := strings.Cut(args, ", "+label+")")
		problems := validateQuery(selector, metrics)
		assert.Empty(t, problems, "variable %s, query %q", variable.Name, variable.Query)
		assert.Empty(t, trailing, "variable %s, query %q", variable.Name, variable.Query)
		assert.Equal(t, variable.Query, variable.Definition, "variable %s", variable.Name)
	}
}

func TestDashboard_IsWellFormed(t *testing.T) {
	d := readDashboard(t)
	assert.NotEmpty(t, d.Title)
	assert.Equal(t, "parallax", d.UID)
	assert.NotZero(t, d.SchemaVersion)
	var variables []string
	for _, variable := range d.Templating.List {
		variables = append(variables, variable.Name)
	}
	if want := []string{"datasource", "cluster", "job", "instance"}; !slices.Equal(variables, want) {
		t.Errorf("variables = %q, want %q", variables, want)
	}

	titlesByID := map[int]string{}
	for i, p := range d.Panels {
		assert.Empty(t, titlesByID[p.ID], "panel %q reuses ID %d", p.Title, p.ID)
		assert.NotZero(t, p.ID, "panel %q has no ID", p.Title)
		assert.NotEmpty(t, p.Title, "panel %d has no title", p.ID)
		titlesByID[p.ID] = p.Title

		pos := p.GridPos
		assert.GreaterOrEqual(t, pos.X, 0, "panel %q at %+v", p.Title, pos)
		assert.Positive(t, pos.W, "panel %q at %+v", p.Title, pos)
		assert.Positive(t, pos.H, "panel %q at %+v", p.Title, pos)
		assert.LessOrEqual(t, pos.X+pos.W, gridColumns, "panel %q at %+v", p.Title, pos)
		for _, other := range d.Panels[:i] {
			if p.GridPos.overlaps(other.GridPos) {
				t.Errorf("panel %q overlaps panel %q", p.Title, other.Title)
			}
		}
		if p.Type != "row" {
			checkPanelQueries(t, p)
		}
	}
}

// checkPanelQueries checks that p uses the data source variable, has a unit,
// and has at least one query, each with a unique refId.
func checkPanelQueries(t *testing.T, p panel) {
	t.Helper()
	wantDatasource := datasourceRef{Type: "prometheus", UID: "${datasource}"}
	assert.Equal(t, wantDatasource, p.Datasource, "panel %q", p.Title)
	assert.NotEmpty(t, p.FieldConfig.Defaults.Unit, "panel %q has no unit", p.Title)
	assert.NotEmpty(t, p.Targets, "panel %q has no query", p.Title)
	seenRefIDs := map[string]bool{}
	for _, query := range p.Targets {
		if seenRefIDs[query.RefID] || query.RefID == "" {
			t.Errorf("panel %q has an empty or duplicate refId %q", p.Title, query.RefID)
		}
		seenRefIDs[query.RefID] = true
	}
}

// promtool checks rule files but not dashboards, so this test wraps each query
// in a recording rule. It runs as part of "make test-deploy".
func TestDashboard_QueriesAreValidPromQL(t *testing.T) {
	promtool := requirePromtool(t)

	type recordingRule struct{ Record, Expr string }
	type ruleGroup struct {
		Name  string
		Rules []recordingRule
	}
	group := ruleGroup{Name: "dashboard"}
	for _, p := range readDashboard(t).Panels {
		for _, query := range p.Targets {
			group.Rules = append(group.Rules, recordingRule{
				Record: fmt.Sprintf("panel:%d:%s", p.ID, query.RefID),
				Expr:   strings.ReplaceAll(query.Expr, "$__rate_interval", "5m"),
			})
		}
	}
	path := writeTempYAML(t, map[string][]ruleGroup{"groups": {group}})

	out, err := exec.Command(promtool, "check", "rules", path).CombinedOutput()
	if err != nil || !bytes.Contains(out, fmt.Appendf(nil, "%d rules found", len(group.Rules))) {
		t.Errorf("promtool check rules: %v\n%s", err, out)
	}
}
