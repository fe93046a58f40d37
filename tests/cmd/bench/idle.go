package main

import (
	"context"
	"errors"
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// These are the names of the figures of the idle section.
const (
	idleCalls    = "calls"        // per second
	memberLists  = "member-lists" // per minute
	leaseLists   = "lease-lists"  // per minute
	sentToThirty = "sent-to-30"   // in KiB per second
)

// newIdleSection returns the section that measures the steady-state load of one proxy on the
// members. At a sidecar's scan rate, a pass over sidecarKeys takes more than a minute, so a routine
// scan is always running.
func newIdleSection() *section {
	return &section{
		name: "idle",
		description: "The load of one proxy on each member, with 20 MB of keys, no clients and `" +
			sidecarScanRateFlag + "`, for one minute of the routine scan. " +
			"Calls include health checks, but bytes count only gRPC responses.",
		note: "The last column is 30 times the previous one. Thirty real instances would compete for this " +
			"machine, and so slow their scans down.",
		proxies: []proxyConfig{haproxyRow, noWaitRow, parallaxRow},
		trials: &trialPlan{
			parallaxRuns: 1, otherRuns: 1, isConcurrent: true, measure: (*trial).measureIdleProxy,
			columns: []column{
				{figure: idleCalls, title: "calls per second, without the scan"},
				{figure: memberLists, title: "member lists per minute"},
				{figure: leaseLists, title: "lease lists per minute"},
				{figure: scanPages, title: "scan pages per second"},
				{figure: sentKiB, title: "sent, KiB per second"},
				{figure: sentToThirty, title: "extrapolated to 30 sidecars"},
			},
		},
	}
}

func (t *trial) measureIdleProxy(ctx context.Context) (_ figures, err error) {
	if err := t.populate(ctx, sidecarKeys); err != nil {
		return nil, err
	}
	var instances []*parallax.Process
	if t.row == haproxyName {
		_, err = t.startRoute(ctx)
	} else {
		instances, err = t.startParallax(ctx, 1, sidecarScanRateFlag)
	}
	if err != nil {
		return nil, err
	}

	start := time.Now()
	before, beforeErr := t.readIdleCounters(ctx, instances)
	wait.Sleep(ctx, unlessQuick(t.bench, time.Minute, 100*time.Millisecond))
	seconds := time.Since(start).Seconds()
	after, afterErr := t.readIdleCounters(ctx, instances)

	rates := make(figures)
	for name := range after {
		rates[name] = (after[name] - before[name]) / seconds / float64(len(t.cluster.Members))
	}
	rates[memberLists] *= time.Minute.Seconds()
	rates[leaseLists] *= time.Minute.Seconds()
	rates[sentToThirty] = 30 * rates[sentKiB]
	return rates, errors.Join(beforeErr, afterErr)
}

// readIdleCounters returns cumulative request and byte counts, summed over all members.
func (t *trial) readIdleCounters(ctx context.Context, instances []*parallax.Process) (figures, error) {
	sent, pages, err := t.readTraffic(ctx, instances)
	if err != nil {
		return nil, err
	}
	// etcd's call counter includes the scan's requests, which have their own column.
	totals := figures{sentKiB: sent / (1 << 10), scanPages: pages, idleCalls: -pages}
	for _, m := range t.cluster.Members {
		samples, err := scrape(ctx, m.ClientURL, nil)
		if err != nil {
			return nil, err
		}
		const calls = "grpc_server_started_total"
		totals[idleCalls] += parallax.Sum(samples, calls) + parallax.Sum(samples, "etcd_server_health_success")
		totals[memberLists] += parallax.Sum(samples, calls, `grpc_method="MemberList"`)
		totals[leaseLists] += parallax.Sum(samples, calls, `grpc_method="LeaseLeases"`)
	}
	return totals, nil
}
