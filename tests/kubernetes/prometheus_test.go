package kubernetes

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
)

const (
	monitoringDir = "deploy/kubernetes/monitoring/"
	prometheusAPI = "curl -sS --fail-with-body http://127.0.0.1:9090/api/v1/"
)

// promQuery returns a script that prints the result of a query as JSON.
func promQuery(query string) string {
	return prometheusAPI + "query --data-urlencode query@- <<'END'\n" + query + "\nEND"
}

// discoverTargets returns an entry of static_configs for each endpoint of the shipped Service. It
// stands in for the Prometheus Operator, whose labels it sets, and for Kubernetes service discovery,
// which Debian's Prometheus lacks.
func discoverTargets(t *testing.T) (targets []string) {
	t.Helper()
	endpoints := cp1.waitFor(t, localKubectl+`-n kube-system get endpointslices -l parallax=kubeadm -o go-template='
		{{- range .items}}{{$port := (index .ports 0).port}}{{range .endpoints}}
		{{- index .addresses 0}}:{{$port}} {{.nodeName}} {{println .targetRef.name}}{{end}}{{end}}'`,
		"cp1", "cp2", "cp3")
	for line := range strings.Lines(endpoints) {
		fields := strings.Fields(line)
		targets = append(targets, fmt.Sprintf("{targets: [%q], labels: {__meta_kubernetes_pod_node_name: %s, pod: %s, "+
			"namespace: kube-system, service: parallax-kubeadm, endpoint: parallax}}", fields[0], fields[1], fields[2]))
	}
	return targets
}

// startPrometheus runs Prometheus on cp1 with the shipped rules and relabelings until the test ends.
// It returns once the proxies on the given nodes have been scraped.
func startPrometheus(t *testing.T, proxies ...node) {
	t.Helper()
	const service = " -n kube-system -f " + monitoringDir + "service.yaml"
	cp1.run(t, localKubectl+"apply"+service)
	cp1.cleanUp(t, localKubectl+"delete --ignore-not-found"+service)

	_, relabelings, _ := strings.Cut(readFile(t, repoRoot+"/"+monitoringDir+"servicemonitor.yaml"), "relabelings:")
	relabelings = strings.NewReplacer("sourceLabel", "source_label", "targetLabel", "target_label").Replace(relabelings)
	cp1.writeFile(t, "prometheus.yml", `
global: {scrape_interval: 3s, evaluation_interval: 3s}
rule_files: [deploy/prometheus/parallax.rules.yaml]
scrape_configs:
  - job_name: parallax-kubeadm
    static_configs: [`+strings.Join(discoverTargets(t), ", ")+`]
    relabel_configs:`+relabelings)

	dir, err := binary.Prometheus(t.Context())
	require.NoError(t, err)
	cp1.writeFile(t, "prometheus", readFile(t, dir+"/usr/bin/prometheus"))
	cp1.run(t, `chmod +x prometheus; systemd-run --unit=prometheus --same-dir --collect ./prometheus \
		--config.file=prometheus.yml --storage.tsdb.path="$(mktemp -d -p .)" --web.listen-address=127.0.0.1:9090`)
	t.Cleanup(func() { cp1.run(t, "systemctl stop prometheus") })
	for _, n := range proxies {
		cp1.waitFor(t, promQuery(`parallax_build_info{pod=""}`), `"node":"`+n.name())
	}
}

// The steps LostNode and WayOutWithDeadProxy test the alerts.
func testDashboard(t *testing.T) {
	startPrometheus(t, nodes...)
	var dashboard struct {
		Panels []struct {
			Title   string
			Targets []struct{ Expr string }
		}
	}
	require.NoError(t, json.Unmarshal([]byte(readFile(t, repoRoot+"/deploy/grafana/parallax.json")), &dashboard))
	variables := strings.NewReplacer(
		"$cluster", "prod-eu-3", "$job", "parallax-kubeadm", "$instance", "cp1|cp2|cp3", "$__rate_interval", "1m")

	cp1.waitFor(t, promQuery("count(rate(parallax_build_info[1m]))"), `,"3"\]`)
	cp1.waitFor(t, promQuery(variables.Replace(dashboard.Panels[0].Targets[0].Expr)), `,"0"\]`) // consistent
	emptyWhileHealthy := []string{"Refused connections", "Failovers", "Avoided endpoints", "Request error rate"}
	for _, panel := range dashboard.Panels {
		var results []string
		for _, target := range panel.Targets {
			results = append(results, cp1.run(t, promQuery(variables.Replace(target.Expr))))
		}
		if len(results) > 0 && !slices.Contains(emptyWhileHealthy, panel.Title) {
			assert.Contains(t, strings.Join(results, "\n"), `"value"`, "panel %q has no data", panel.Title)
		}
	}
	require.NotContains(t, cp1.run(t, prometheusAPI+"rules"), `"lastError"`)
	cp1.run(t, promQuery(`ALERTS{alertstate="firing"}`), `"result":\[\]`)
}
