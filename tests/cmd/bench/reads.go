package main

// This file has the sections that measure the cost of having a majority confirm reads.

import (
	"context"
	"errors"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/process"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

var (
	// fiftyMB is listed in pages of listPageKeys keys, which is client-go's default page size.
	fiftyMB = load.KeySet{Prefix: podPrefix, Count: 5000, ValueSize: 10_000}
	podKeys = load.KeySet{Prefix: podPrefix, Count: 2000, ValueSize: 8000}
)

const (
	listPageKeys    = 500
	numListers      = 64
	listTimeout     = 5 * time.Second
	podOpsPerSecond = 300

	readSetup = " Parallax uses mutual TLS on both sides, and is between two scans."
)

// These are the figures and phases of the sections.
const (
	getLatency       = "get"        // in µs
	smallListLatency = "small-list" // in ms, as are the other lists
	pagedListTime    = "paged-list"
	wholeListTime    = "whole-list"

	completedLists = "completed-lists"
	failedLists    = "failed-lists"
	failedOthers   = "failed-others"

	getPhase = "get-"
	putPhase = "put-"
)

var memoryColumn = column{figure: peakMemory, title: "peak memory, MiB", omitRatio: true}

func newReadSections() []*section {
	return []*section{{
		name: "reads",
		description: fmt.Sprintf("Median latencies of one client that reads unchanged keys of 10 KB. "+
			"A page has %d keys.", listPageKeys) + readSetup,
		proxies:   []proxyConfig{noWaitRow, parallaxRow},
		olderRows: []string{noWaitName, parallaxName},
		baseline:  noWaitName,
		trials: &trialPlan{
			parallaxRuns: 3, usesTLS: true, sharedKeys: fiftyMB, measure: (*trial).measureReads,
			columns: []column{
				{figure: getLatency, title: "get, µs"}, {figure: smallListLatency, title: "50 keys, ms"},
				{figure: pagedListTime, title: "50 MB in pages, ms"}, {figure: wholeListTime, title: "50 MB whole, ms"},
				memoryColumn, unprotectedColumn,
			},
		},
	}, {
		name: "first-reads-30ms",
		description: "Median latencies of one client's serializable reads of keys of 1 KiB that it has not read " +
			"before. The peers are 30 ms away." + readSetup,
		proxies:  []proxyConfig{noWaitRow, parallaxRow},
		baseline: noWaitName,
		trials: &trialPlan{
			parallaxRuns: 3, usesTLS: true, remoteRoundTrip: 30 * time.Millisecond, sharedKeys: polledKeys,
			measure: (*trial).measureFirstReads,
			columns: []column{
				{figure: getLatency, title: "get, µs"}, {figure: smallListLatency, title: "10 keys, ms"},
				unprotectedColumn,
			},
		},
	}, {
		name: "reads-overload",
		description: fmt.Sprintf("For 6 s, %d workers list 10 MB without pauses, with a limit of %v. Their four "+
			"connections also carry 50 gets and 50 puts per second, with a limit of 2s. The figures are totals of "+
			"all runs.", numListers, listTimeout) + readSetup,
		proxies: []proxyConfig{noWaitRow, parallaxRow},
		trials: &trialPlan{
			parallaxRuns: 2, usesTLS: true, sharedKeys: fiftyMB, measure: (*trial).measureOverload,
			columns: []column{
				{figure: completedLists, title: "completed lists", summarize: formatTotal},
				{figure: failedLists, title: "failed lists", summarize: formatTotal},
				{figure: failedOthers, title: "failed gets and puts", summarize: formatTotal},
				{figure: peakMemory, title: "peak memory, MiB", summarize: formatRange},
				unprotectedColumn,
			},
		},
	}, {
		name: "reads-instances",
		description: fmt.Sprintf("Each member has its own instance. Together they get %d requests per second for "+
			"keys of 8 KB. CPU is the total of all three in ms per second.", podOpsPerSecond) + readSetup,
		proxies:  []proxyConfig{directRow, noWaitRow, parallaxRow},
		baseline: directName,
		trials: &trialPlan{
			parallaxRuns: 3, otherRuns: 3, usesTLS: true, sharedKeys: podKeys, measure: (*trial).measureThreeInstances,
			columns: []column{
				{figure: getPhase + membersCPU, title: "first gets of keys: members' CPU"},
				{figure: getPhase + proxyCPU, title: "proxies' CPU"},
				{figure: putPhase + membersCPU, title: "puts: members' CPU"},
				{figure: putPhase + proxyCPU, title: "proxies' CPU"},
			},
		},
	}}
}

// startLocalProxy starts an instance with TLS that relays only to m.
func (t *trial) startLocalProxy(ctx context.Context, m *cluster.Member) (*parallax.Process, error) {
	scanFlag := disableScanFlag
	if t.waitsForMajority() {
		scanFlag = "--scan-max-bytes-per-second=1GiB" // only shortens the wait for the checksums
	}
	r, err := t.startProxies(ctx, []string{m.ClientURL}, 1, scanFlag)
	if err != nil {
		return nil, err
	}
	return r.instances[0], nil
}

// connect returns n clients of url that have completed a request, with TLS if the cluster uses it.
func (t *trial) connect(ctx context.Context, url string, n int) (clients load.Clients, _ error) {
	for range n {
		// The keepalives of cluster.Connect would end a connection during an overload.
		client, err := clientv3.New(clientv3.Config{
			Endpoints: []string{url}, TLS: t.cluster.ClientTLS(), Logger: zap.NewNop(),
		})
		if err != nil {
			return nil, err
		}
		t.cleanups = append(t.cleanups, client.Close)
		if _, err := client.Get(ctx, "/first"); err != nil {
			return nil, err
		}
		clients = append(clients, client)
	}
	return clients, nil
}

// measureThroughProxy starts Parallax in front of the first member, and calls measure with n
// clients connected to it. It returns the figures that measure filled in, plus Parallax's peak
// memory and, if it waits for a majority, its number of unprotected responses.
func (t *trial) measureThroughProxy(
	ctx context.Context, n int, measure func(load.Clients, figures) error,
) (figures, error) {
	p, err := t.startLocalProxy(ctx, t.cluster.Members[0])
	if err != nil {
		return nil, err
	}
	clients, err := t.connect(ctx, p.ClientURL, n)
	if err != nil {
		return nil, err
	}

	result := make(figures)
	if err := measure(clients, result); err != nil {
		return nil, err
	}
	memory, err := process.ReadMemory(p.PID())
	result[peakMemory] = float64(memory.Peak) / (1 << 20)
	return result, errors.Join(err, t.addUnprotected(ctx, result))
}

// A timedRead describes a read to repeat and time. The median duration, as a multiple of unit, is
// reported under the name in figure.
type timedRead struct {
	figure  string
	unit    time.Duration
	repeats int
	send    func(context.Context, *clientv3.Client) error
}

func (t *trial) measureReads(ctx context.Context) (figures, error) {
	return t.timeReads(ctx,
		timedRead{getLatency, time.Microsecond, 500, func(ctx context.Context, c *clientv3.Client) error {
			_, err := c.Get(ctx, fiftyMB.RandomKey())
			return err
		}},
		timedRead{smallListLatency, time.Millisecond, 50, func(ctx context.Context, c *clientv3.Client) error {
			_, err := c.Do(ctx, fiftyMB.ListOp(0, 50))
			return err
		}},
		timedRead{pagedListTime, time.Millisecond, 3, listInPages(listPageKeys)},
		timedRead{wholeListTime, time.Millisecond, 3, listInPages(0)})
}

func (t *trial) measureFirstReads(ctx context.Context) (figures, error) {
	const numGets, numLists, keysPerList = 11, 5, 10
	next := 0
	return t.timeReads(ctx,
		timedRead{getLatency, time.Microsecond, numGets, func(ctx context.Context, c *clientv3.Client) error {
			_, err := c.Get(ctx, polledKeys.Key(next), clientv3.WithSerializable())
			next++
			return err
		}},
		timedRead{smallListLatency, time.Millisecond, numLists, func(ctx context.Context, c *clientv3.Client) error {
			_, err := c.Do(ctx, polledKeys.ListOp(next, keysPerList, clientv3.WithSerializable()))
			next += keysPerList
			return err
		}})
}

func (t *trial) timeReads(ctx context.Context, reads ...timedRead) (figures, error) {
	return t.measureThroughProxy(ctx, 1, func(clients load.Clients, result figures) error {
		for _, read := range reads {
			var durations []float64
			for range unlessQuick(t.bench, read.repeats, 1) {
				start := time.Now()
				if err := read.send(ctx, clients[0]); err != nil {
					return err
				}
				durations = append(durations, float64(time.Since(start))/float64(read.unit))
			}
			result[read.figure] = median(durations)
		}
		return nil
	})
}

// listInPages adapts readPages to a timedRead.
func listInPages(limit int64) func(context.Context, *clientv3.Client) error {
	return func(ctx context.Context, c *clientv3.Client) error {
		_, err := readPages(ctx, c, limit)
		return err
	}
}

func (t *trial) measureOverload(ctx context.Context) (figures, error) {
	return t.measureThroughProxy(ctx, connectionsPerProxy, func(clients load.Clients, result figures) error {
		lists := load.Start(ctx)
		lists.Timeout = listTimeout
		for i := range unlessQuick(t.bench, numListers, 1) {
			lists.Go(0, func(ctx context.Context, _ int) error {
				_, err := clients[i%len(clients)].Do(ctx, fiftyMB.ListOp(0, 1000))
				return err
			})
		}

		duration := unlessQuick(t.bench, 6*time.Second, 50*time.Millisecond)
		others := load.Start(ctx)
		others.GoAtRate(50, duration, clients.Send(randomGetOp))
		others.GoAtRate(50, duration, clients.Send(randomPutOp))

		wait.Sleep(ctx, duration)
		lists.Finish()
		others.Wait()
		result[completedLists] = float64(lists.Succeeded.Load())
		result[failedLists] = float64(lists.Failed.Load())
		result[failedOthers] = float64(others.Failed.Load())
		// The next row must not inherit the overload.
		return t.cluster.WaitApplied(ctx)
	})
}

func (t *trial) measureThreeInstances(ctx context.Context) (figures, error) {
	var clients load.Clients
	var pids []int
	for _, m := range t.cluster.Members {
		url := m.ClientURL
		if t.row != directName {
			p, err := t.startLocalProxy(ctx, m)
			if err != nil {
				return nil, err
			}
			url = p.ClientURL
			pids = append(pids, p.PID())
		}
		connected, err := t.connect(ctx, url, 1)
		if err != nil {
			return nil, err
		}
		clients = append(clients, connected...)
	}
	// Keep Parallax's scrape of the members' metrics, one second after it starts, out of the
	// measurement.
	wait.Sleep(ctx, unlessQuick(t.bench, 1200*time.Millisecond, 0))

	result := make(figures)
	getErr := t.addCPUAtRate(ctx, result, getPhase, pids, clients.Send(func(n int) clientv3.Op {
		return clientv3.OpGet(podKeys.Key(n % podKeys.Count))
	}))
	putErr := t.addCPUAtRate(ctx, result, putPhase, pids, clients.Send(func(n int) clientv3.Op {
		return clientv3.OpPut(podKeys.RandomKey(), podKeys.Value(n))
	}))
	return result, errors.Join(getErr, putErr)
}

// addCPUAtRate runs op at podOpsPerSecond, and records in result the CPU usage of the members and
// of the proxies in pids, in ms per second.
func (t *trial) addCPUAtRate(ctx context.Context, result figures, phase string, pids []int, op load.Operation) error {
	return t.addCPU(result, phase, pids, func() error {
		requests := startAtRate(ctx, podOpsPerSecond, unlessQuick(t.bench, 6*time.Second, 20*time.Millisecond), op)
		requests.Wait()
		return requests.Err()
	})
}
