package main

import (
	"context"
	"errors"
	"maps"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/process"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// sidecarScanRateFlag sets the same scan rate as the manifest in deploy/kubernetes/sidecar.
const sidecarScanRateFlag = "--scan-max-bytes-per-second=256KiB"

var sidecarKeys = load.KeySet{Prefix: "/registry/", Count: 20_000, ValueSize: 1000}

// Figures in the instances section are named by a phase and a quantity, such as "idle-cpu".
const (
	idlePhase    = "idle-"
	restartPhase = "restart-"

	memberCPU = "cpu"  // in ms
	sentKiB   = "sent" // in gRPC responses
	scanPages = "pages"
)

// newInstancesSection returns the section that measures what sidecars cost the members.
func newInstancesSection() *section {
	numInstances := map[string]int{"none": 0, "one": 1, "three": 3, parallaxName: 30}
	return &section{
		name: "instances",
		description: "The load on each member per second, with 20 MB of keys, no clients and `" + sidecarScanRateFlag +
			"`: for 6 s between scans, and for the first 20 s after a follower has restarted.",
		proxies: []proxyConfig{
			{name: "none", title: "no instance"},
			{name: "one", title: "1 instance"},
			{name: "three", title: "3 instances"},
			{name: parallaxName, title: "30 instances"},
		},
		trials: &trialPlan{
			parallaxRuns: 1, otherRuns: 1,
			columns: []column{
				{figure: idlePhase + memberCPU, title: "idle: CPU, ms"},
				{figure: idlePhase + sentKiB, title: "sent, KiB"},
				{figure: idlePhase + scanPages, title: "scan pages"},
				{figure: restartPhase + memberCPU, title: "after a restart: CPU, ms"},
				{figure: restartPhase + sentKiB, title: "sent, KiB"},
				{figure: restartPhase + scanPages, title: "scan pages"},
			},
			measure: func(t *trial, ctx context.Context) (figures, error) {
				n := numInstances[strings.TrimSuffix(t.row, olderSuffix)]
				return t.measureInstances(ctx, unlessQuick(t.bench, n, min(n, 2)))
			},
		},
	}
}

func (t *trial) measureInstances(ctx context.Context, n int) (figures, error) {
	instances, err := t.startParallax(ctx, n, sidecarScanRateFlag)
	if err != nil {
		return nil, err
	}
	// The keys are written after the first scan, which would otherwise take 80 s.
	if err := t.populate(ctx, sidecarKeys); err != nil {
		return nil, err
	}
	wait.Sleep(ctx, unlessQuick(t.bench, 2*time.Second, 0)) // Parallax polls more often after writes

	result, err := t.measureMemberLoad(ctx, instances, idlePhase, 6*time.Second)
	if err != nil {
		return nil, err
	}

	if err := t.follower.Restart(ctx); err != nil {
		return nil, err
	}
	afterRestart, err := t.measureMemberLoad(ctx, instances, restartPhase, 20*time.Second)
	maps.Copy(result, afterRestart)
	return result, err
}

// measureMemberLoad observes the cluster for d, and returns the mean load per member per second.
// The names of the figures begin with phase.
func (t *trial) measureMemberLoad(
	ctx context.Context, instances []*parallax.Process, phase string, d time.Duration,
) (figures, error) {
	// The CPU times are read between the scrapes, to exclude their cost.
	scrapedAt := time.Now()
	bytesBefore, pagesBefore, beforeErr := t.readTraffic(ctx, instances)
	cpuBefore, cpuBeforeErr := process.CPU(t.cluster.PIDs()...)
	d = unlessQuick(t.bench, d, 100*time.Millisecond)
	wait.Sleep(ctx, d)
	cpuAfter, cpuAfterErr := process.CPU(t.cluster.PIDs()...)
	seconds := time.Since(scrapedAt).Seconds()
	bytesAfter, pagesAfter, afterErr := t.readTraffic(ctx, instances)

	numMembers := float64(len(t.cluster.Members))
	return figures{
		phase + memberCPU: milliseconds(cpuAfter-cpuBefore) / d.Seconds() / numMembers,
		phase + sentKiB:   (bytesAfter - bytesBefore) / (1 << 10) / seconds / numMembers,
		phase + scanPages: (pagesAfter - pagesBefore) / seconds / numMembers,
	}, errors.Join(beforeErr, cpuBeforeErr, cpuAfterErr, afterErr)
}

// readTraffic returns how many bytes all members have sent to clients, and how many
// requests they have received from scans.
func (t *trial) readTraffic(ctx context.Context, instances []*parallax.Process) (sent, pages float64, err error) {
	for _, m := range t.cluster.Members {
		samples, err := scrape(ctx, m.ClientURL, t.cluster.ClientTLS())
		if err != nil {
			return 0, 0, err
		}
		sent += parallax.Sum(samples, "etcd_network_client_grpc_sent_bytes_total")
	}
	for _, p := range instances {
		samples, err := p.Metrics(ctx)
		if err != nil {
			return 0, 0, err
		}
		pages += parallax.Sum(samples, parallax.MemberRequestsMetric, parallax.ScanLabel)
	}
	return sent, pages, nil
}
