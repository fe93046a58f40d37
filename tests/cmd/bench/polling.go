package main

// This file has the sections whose clients read unchanged keys, while writes to other keys bypass the proxies.

import (
	"context"
	"errors"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/load"
)

var polledKeys = load.KeySet{Prefix: "/bench/polled/", Count: 200, ValueSize: 1 << 10}

const (
	pollGetsPerSecond      = 180
	pollListsPerSecond     = 20
	pollListKeys           = 50
	sidecarGetsPerSecond   = 2 // for each sidecar
	bypassingPutsPerSecond = 20

	getP99 = "get-p99" // in µs
)

// newPollingSection returns a section in which clients poll through one instance. If the peers are
// far away, the reads are serializable, as they would be for a client that avoids the round trip.
func newPollingSection(name string, roundTrip time.Duration) *section {
	consistency := "linearizable"
	var opts []clientv3.OpOption
	if roundTrip > 0 {
		consistency, opts = "serializable", []clientv3.OpOption{clientv3.WithSerializable()}
	}
	return &section{
		name: name,
		description: fmt.Sprintf("Clients of one member poll %d unchanged keys of 1 KiB, which they have read before, "+
			"with %d gets and %d lists of %d keys per second. The reads are %s, and the peers are %d ms away. "+
			"Other keys get %d puts per second, which bypass the proxy. CPU is in ms per second.",
			polledKeys.Count, pollGetsPerSecond, pollListsPerSecond, pollListKeys, consistency,
			roundTrip.Milliseconds(), bypassingPutsPerSecond),
		proxies: []proxyConfig{directRow, noWaitRow, parallaxRow},
		trials: &trialPlan{
			remoteRoundTrip: roundTrip, sharedKeys: polledKeys,
			measure: func(t *trial, ctx context.Context) (figures, error) { return t.measurePolling(ctx, opts) },
			columns: []column{
				{figure: membersCPU, title: "CPU of all members"},
				{figure: membersCPU, title: "to no proxy", ratioTo: directName},
				{figure: proxyCPU, title: "proxy CPU"},
				repeatedColumn,
				{figure: sampledShare, title: "sampler's requests per 100 reads", summarize: formatMean},
				protectedColumn,
				{figure: getLatency, title: "median get, µs"},
				{figure: getP99, title: "p99 get, µs"},
				{figure: smallListLatency, title: "median list, ms"},
			},
		},
	}
}

func (t *trial) measurePolling(ctx context.Context, opts []clientv3.OpOption) (figures, error) {
	r, err := t.startProxies(ctx, t.cluster.Endpoints()[:1], 1)
	if err != nil {
		return nil, err
	}
	clients, err := t.connectTo(ctx, r, connectionsPerProxy)
	if err != nil {
		return nil, err
	}
	numLists := polledKeys.Count / pollListKeys
	get := clients.Send(func(n int) clientv3.Op { return clientv3.OpGet(polledKeys.Key(n%polledKeys.Count), opts...) })
	list := clients.Send(func(n int) clientv3.Op {
		return polledKeys.ListOp(n%numLists*pollListKeys, pollListKeys, opts...)
	})

	// Send each distinct read first, so that the measurement has only repeated reads. One pass is not enough
	// with distant peers, because the proxy skips verifications once they have used up a connection's wait budget.
	const numPasses = 4
	firstPasses := unlessQuick(t.bench, numPasses*time.Second, 0)
	firstGets := startAtRate(ctx, polledKeys.Count, firstPasses, get)
	firstLists := startAtRate(ctx, numLists, firstPasses, list)
	firstGets.Wait()
	firstLists.Wait()
	if err := errors.Join(firstGets.Err(), firstLists.Err()); err != nil {
		return nil, err
	}

	result := make(figures)
	return result, t.measureLoad(ctx, r, result, func(d time.Duration) (int64, int64, error) {
		puts := t.startBypassingPuts(ctx, d)
		gets := startAtRate(ctx, pollGetsPerSecond, d, get)
		lists := startAtRate(ctx, pollListsPerSecond, d, list)
		puts.Wait()
		gets.Wait()
		lists.Wait()
		result[getLatency] = float64(gets.Latency(0.5).Microseconds())
		result[getP99] = float64(gets.Latency(0.99).Microseconds())
		result[smallListLatency] = milliseconds(lists.Latency(0.5))
		reads := gets.Succeeded.Load() + lists.Succeeded.Load()
		return reads, reads, errors.Join(puts.Err(), gets.Err(), lists.Err())
	})
}

// startBypassingPuts writes directly to a few keys that no client reads.
func (t *trial) startBypassingPuts(ctx context.Context, d time.Duration) *load.Traffic {
	const numKeys = 20
	return startAtRate(ctx, bypassingPutsPerSecond, d, load.Clients{t.leader.Client()}.Send(func(n int) clientv3.Op {
		return clientv3.OpPut(getPutKeys.Key(n%numKeys), getPutKeys.Value(n))
	}))
}

// newSidecarsSection returns a section that measures what n lightly used sidecars cost the members.
func newSidecarsSection(name string, n int) *section {
	return &section{
		name: name,
		description: fmt.Sprintf("Each of %d clients has its own sidecar, between two scans. It watches one unchanged "+
			"key of 1 KiB, which it also gets %d times per second. Other keys get %d puts of 1 KiB per second, which "+
			"bypass the sidecars. CPU is in ms per second.", n, sidecarGetsPerSecond, bypassingPutsPerSecond),
		proxies: []proxyConfig{directRow, noWaitRow, parallaxRow},
		trials: &trialPlan{
			// Few keys keep the first scans short.
			sharedKeys: load.KeySet{Prefix: polledKeys.Prefix, Count: n, ValueSize: polledKeys.ValueSize},
			measure: func(t *trial, ctx context.Context) (figures, error) {
				return t.measureSidecars(ctx, unlessQuick(t.bench, n, 2))
			},
			columns: []column{
				{figure: membersCPU, title: "CPU of all members"},
				{figure: membersCPU, title: "to `" + noWaitFlag + "`", ratioTo: noWaitName},
				{figure: membersCPU, title: "to no proxy", ratioTo: directName},
				{figure: proxyCPU, title: "CPU of all sidecars"},
				repeatedColumn, protectedColumn,
			},
		},
	}
}

func (t *trial) measureSidecars(ctx context.Context, n int) (figures, error) {
	r, err := t.startProxies(ctx, t.cluster.Endpoints(), n, sidecarScanRateFlag)
	if err != nil {
		return nil, err
	}
	clients, err := t.connectTo(ctx, r, n)
	if err != nil {
		return nil, err
	}
	for i, client := range clients {
		_, getErr := client.Get(ctx, polledKeys.Key(i))
		if err := errors.Join(getErr, t.keepWatching(ctx, client, polledKeys.Key(i))); err != nil {
			return nil, err
		}
	}

	result := make(figures)
	return result, t.measureLoad(ctx, r, result, func(d time.Duration) (int64, int64, error) {
		puts := t.startBypassingPuts(ctx, d)
		gets := startAtRate(ctx, unlessQuick(t.bench, n*sidecarGetsPerSecond, 100), d,
			clients.Send(func(i int) clientv3.Op { return clientv3.OpGet(polledKeys.Key(i % n)) }))
		puts.Wait()
		gets.Wait()
		return gets.Succeeded.Load(), gets.Succeeded.Load(), errors.Join(puts.Err(), gets.Err())
	})
}
