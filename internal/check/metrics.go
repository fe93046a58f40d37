package check

import (
	"os"
	"path/filepath"
	"strings"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/expfmt"

	"github.com/etcd-parallax/parallax/pkg/safefile"
	"github.com/etcd-parallax/parallax/pkg/trust"
)

// MetricsSuffix ends the names of the files that node_exporter's textfile collector reads.
const MetricsSuffix = ".prom"

// WriteMetrics atomically replaces the file at path with the exit code of a check and the current
// time, in Prometheus's text format. The file is world-readable. Its base name, without
// [MetricsSuffix], becomes the label "check", because the collector rejects a series that occurs in
// two files.
func WriteMetrics(path string, exitCode int) error {
	registry := prometheus.NewRegistry()
	newGauge := func(name, help string) prometheus.Gauge {
		labels := prometheus.Labels{"check": strings.TrimSuffix(filepath.Base(path), MetricsSuffix)}
		gauge := prometheus.NewGauge(prometheus.GaugeOpts{Name: name, Help: help, ConstLabels: labels})
		registry.MustRegister(gauge)
		return gauge
	}
	newGauge("parallax_check_exit_code", "Exit code of the last check.").Set(float64(exitCode))
	newGauge("parallax_check_last_run_timestamp_seconds", "Unix time at which the last check ended.").SetToCurrentTime()
	families, err := registry.Gather()
	if err != nil {
		return err
	}

	// The directory often belongs to node_exporter's account, while the check runs as root. An
	// exclusive temporary file and a rename within one open directory are safe whoever owns it.
	dir, err := trust.OpenOutputDir(filepath.Dir(path))
	if err != nil {
		return err
	}
	defer dir.Close()
	return safefile.ReplaceIn(dir, filepath.Base(path), func(file *os.File) error {
		for _, family := range families {
			if _, err := expfmt.MetricFamilyToText(file, family); err != nil {
				return err
			}
		}
		return file.Chmod(0o644)
	})
}
