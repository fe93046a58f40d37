package busy

import (
	"encoding/json"
	"fmt"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/process"
)

// alerts is a Prometheus server that evaluates the shipped rules for one proxy, once a second.
//
// The rules' windows of five minutes are cut to five seconds. A test can thus see within seconds whether a condition
// has ended, or would last until its alert fires.
type alerts struct {
	url     string
	quietAt time.Time // the end of the startup, during which ParallaxDown is pending
}

// startAlerts returns when Prometheus has scraped p, and no alert is pending.
func startAlerts(t *testing.T, p *parallax.Process) *alerts {
	t.Helper()
	packageDir, err := binary.Prometheus(t.Context())
	if err != nil {
		testutil.MissingPrerequisite(t, "%v", err)
	}
	rules, err := os.ReadFile("../../../deploy/prometheus/parallax.rules.yaml")
	require.NoError(t, err)
	dir := t.TempDir()
	for name, content := range map[string]string{
		"rules.yaml": strings.ReplaceAll(string(rules), "[5m]", "[5s]"),
		"prometheus.yaml": fmt.Sprintf(`{global: {scrape_interval: 1s, evaluation_interval: 1s},
  rule_files: [rules.yaml], scrape_configs: [{job_name: parallax, static_configs: [{targets: [%q]}]}]}`,
			strings.TrimPrefix(p.AdminURL, "http://")),
	} {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(content), 0o644))
	}

	port := loopback.Port(9090)
	ip, err := loopback.Address(port)
	require.NoError(t, err)
	a := &alerts{url: loopback.URL("http", ip, port)}
	address := strings.TrimPrefix(a.url, "http://")
	var output testutil.LogBuffer
	server, err := process.Start(process.Spec{
		Path: filepath.Join(packageDir, "usr/bin/prometheus"),
		Args: []string{
			"--config.file=" + filepath.Join(dir, "prometheus.yaml"),
			"--storage.tsdb.path=" + filepath.Join(dir, "data"),
			"--web.listen-address=" + address,
		},
		Stderr: &output,
	})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, server.Kill()) })

	harness.Eventually(t, "Prometheus to start", func() bool {
		require.True(t, server.Running(), "Prometheus has exited:\n%s", output.String())
		conn, err := net.Dial("tcp", address)
		return err == nil && conn.Close() == nil && strings.Contains(output.String(), "Server is ready")
	})
	harness.Eventually(t, "a scrape", func() bool { return len(a.query(t, "parallax_build_info")) > 0 })
	a.waitUntilQuiet(t)
	a.quietAt = time.Now()
	return a
}

// waitUntilQuiet waits until no alert is pending or firing.
func (a *alerts) waitUntilQuiet(t *testing.T) {
	t.Helper()
	var last []string
	harness.Eventually(t, "all alerts to end", func() bool {
		names := a.query(t, "ALERTS")
		if len(names) > 0 && !slices.Equal(names, last) {
			t.Logf("waiting for %v to end", names)
		}
		last = names
		return len(names) == 0
	})
}

// seen returns the alerts that have been in the given state since the startup.
func (a *alerts) seen(t *testing.T, state string) []string {
	t.Helper()
	return a.query(t, fmt.Sprintf("count_over_time(ALERTS{alertstate=%q}[%dms])",
		state, time.Since(a.quietAt).Milliseconds()))
}

// query returns the sorted "alertname" labels of the resulting series.
func (a *alerts) query(t *testing.T, expression string) (names []string) {
	t.Helper()
	var response struct {
		Data struct {
			Result []struct{ Metric struct{ AlertName string } }
		}
	}
	body := harness.HTTPGet(t, a.url+"/api/v1/query?query="+url.QueryEscape(expression), nil)
	require.NoError(t, json.Unmarshal(body, &response))
	for _, series := range response.Data.Result {
		names = append(names, series.Metric.AlertName)
	}
	slices.Sort(names)
	return names
}
