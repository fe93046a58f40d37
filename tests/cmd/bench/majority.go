package main

import (
	"context"
	"errors"
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/process"
)

var noWaitRow = proxyConfig{name: noWaitName, title: "**Parallax**, `" + noWaitFlag + "`"}

// These are the phases and figures of the majority section.
const (
	steadyPhase    = "steady-"
	saturatedPhase = "saturated-"

	medianPut            = "median-put" // in µs
	putRate              = "put-rate"   // per second
	unprotectedResponses = "unprotected"
)

var unprotectedColumn = column{
	figure: unprotectedResponses, title: "unprotected responses in all runs", summarize: formatTotal,
}

// newMajoritySection returns the section that measures the cost of waiting for a majority.
func newMajoritySection() *section {
	return &section{
		name: "majority",
		description: "Puts of 1 KiB on three connections, at 100 per second and then from 48 workers without pauses. " +
			"These members do sync their files, in `$TMPDIR`. Their CPU time and the bytes that they send to " +
			"clients, including Parallax, are totals of all three per put.",
		proxies: []proxyConfig{
			{name: directName, title: "one direct connection to each member"},
			noWaitRow,
			parallaxRow,
		},
		baseline: noWaitName,
		trials: &trialPlan{
			syncsFiles: true, sharedKeys: getPutKeys, measure: (*trial).measurePuts,
			columns: []column{
				{figure: medianPut, title: "100 per second: median, µs"},
				{figure: steadyPhase + membersCPU, title: "members' CPU, µs"},
				{figure: steadyPhase + sentKiB, title: "sent, KiB"},
				{figure: saturatedPhase + putRate, title: "saturated: puts per second"},
				{figure: saturatedPhase + putRate, title: "to direct", ratioTo: directName},
				{figure: saturatedPhase + membersCPU, title: "members' CPU, µs"},
				{figure: saturatedPhase + sentKiB, title: "sent, KiB"},
				unprotectedColumn,
			},
		},
	}
}

// measurePuts measures the cost of puts, first at a steady rate and then at saturation.
func (t *trial) measurePuts(ctx context.Context) (figures, error) {
	const putsPerSecond, numWorkers = 100, 48
	if err := compact(ctx, t.cluster); err != nil {
		return nil, err
	}
	r, err := t.startProxies(ctx, t.cluster.Endpoints(), 1)
	if err != nil {
		return nil, err
	}
	if t.row != directName {
		// Like the direct row, the proxy must spread the connections over all members.
		if err := load.WaitForMembers(ctx, r.urls[0], len(t.cluster.Members)); err != nil {
			return nil, err
		}
	}
	clients, err := t.connectTo(ctx, r, len(t.cluster.Members))
	if err != nil {
		return nil, err
	}

	// The counts with which WaitForMembers connects cannot be verified, and are not part of the load.
	setup := make(figures)
	setupErr := t.addUnprotected(ctx, setup)

	warmUp := startAtRate(ctx, putsPerSecond, t.warmUpTime(r), clients.Send(randomPutOp))
	warmUp.Wait()

	result := make(figures)
	steadyErr := t.addCostOfPuts(ctx, result, steadyPhase, func() (int, error) {
		puts := startAtRate(ctx, putsPerSecond, t.bench.measured(1), clients.Send(randomPutOp))
		puts.Wait()
		result[medianPut] = float64(puts.Latency(0.5).Microseconds())
		return int(puts.Succeeded.Load()), puts.Err()
	})
	duration := t.bench.measured(2)
	waitForProfile := t.startProfile(ctx, duration)
	saturatedErr := t.addCostOfPuts(ctx, result, saturatedPhase, func() (int, error) {
		return runClosedLoop(ctx, clients, numWorkers, duration, randomPutOp)
	})
	unprotectedErr := t.addUnprotected(ctx, result)
	for figure, value := range setup {
		result[figure] -= value
	}
	return result, errors.Join(setupErr, warmUp.Err(), steadyErr, saturatedErr, waitForProfile(), unprotectedErr)
}

// addCostOfPuts calls send, which returns the number of puts that it completed. It adds the put
// rate to result, along with the members' CPU time (in µs) and response size (in KiB) per put.
func (t *trial) addCostOfPuts(ctx context.Context, result figures, phase string, send func() (int, error)) error {
	bytesBefore, _, beforeErr := t.readTraffic(ctx, nil)
	cpuBefore, cpuBeforeErr := process.CPU(t.cluster.PIDs()...)
	start := time.Now()
	n, sendErr := send()
	elapsed := time.Since(start)
	cpuAfter, cpuAfterErr := process.CPU(t.cluster.PIDs()...)
	bytesAfter, _, afterErr := t.readTraffic(ctx, nil)

	numPuts := float64(max(1, n))
	result[phase+putRate] = numPuts / elapsed.Seconds()
	result[phase+membersCPU] = float64((cpuAfter - cpuBefore).Microseconds()) / numPuts
	result[phase+sentKiB] = (bytesAfter - bytesBefore) / (1 << 10) / numPuts
	return errors.Join(beforeErr, cpuBeforeErr, sendErr, cpuAfterErr, afterErr)
}

// addUnprotected records in result how many responses Parallax relayed without confirmation from a
// majority. It does nothing for rows that do not wait for a majority.
func (t *trial) addUnprotected(ctx context.Context, result figures) error {
	if t.majorityProxy == nil {
		return nil
	}
	status, err := t.majorityProxy.Majority(ctx)
	result[unprotectedResponses] = float64(status.Unprotected)
	return err
}
