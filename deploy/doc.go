// Package deploy contains no code. Its subdirectories hold Prometheus rules, a
// Grafana dashboard, a Helm chart, Kubernetes manifests and systemd units.
//
// The package's tests check those files against the flags of "parallax serve",
// the sections of docs/runbook.md, and the metrics in docs/reference/metrics.md.
// A test in internal/server checks that reference against the code.
package deploy
