package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/tests/framework/load"
)

// newTLSSection returns a section that compares the proxies under the load of a small Kubernetes
// cluster, with or without TLS.
func newTLSSection(usesTLS bool) *section {
	name, transport := "no-tls", "without TLS"
	if usesTLS {
		name, transport = "tls", "with mutual TLS on both sides of the proxy"
	}
	return &section{
		name: name,
		description: fmt.Sprintf("%d conditional updates and %d reads of 1 KiB per second on three connections, %s, "+
			"between two scans. The reads go to %d keys that were read before, and every 50th lists "+
			"50 keys. The updates go to %d of these keys, of which each connection watches a third, with their "+
			"previous values. CPU is in ms per second.",
			kubeUpdatesPerSecond, kubeReadsPerSecond, transport, getPutKeys.Count, updatedKeys.Count),
		proxies: []proxyConfig{
			directRow, haproxyRow, {name: grpcProxyName, title: "`etcd grpc-proxy`"}, noWaitRow, parallaxRow,
		},
		trials: &trialPlan{
			usesTLS: usesTLS, sharedKeys: getPutKeys, measure: (*trial).measureKubernetesLoad,
			columns: []column{
				{figure: proxyCPU, title: "proxy CPU"},
				{figure: proxyCPU, title: "to HAProxy", ratioTo: haproxyName},
				{figure: proxyCPU, title: "to `etcd grpc-proxy`", ratioTo: grpcProxyName},
				{figure: membersCPU, title: "CPU of all members"},
				{figure: membersCPU, title: "to no proxy", ratioTo: directName},
				repeatedColumn, protectedColumn,
			},
		},
	}
}

const kubeUpdatesPerSecond, kubeReadsPerSecond = 45, 55

// updatedKeys are the part of getPutKeys that is written again and again, as leases are.
var updatedKeys = load.KeySet{Prefix: getPutKeys.Prefix, Count: 100, ValueSize: getPutKeys.ValueSize}

func (t *trial) measureKubernetesLoad(ctx context.Context) (figures, error) {
	r, err := t.startProxies(ctx, t.cluster.Endpoints(), 1)
	if err != nil {
		return nil, err
	}
	clients, err := t.connectTo(ctx, r, len(t.cluster.Members))
	if err != nil {
		return nil, err
	}
	// A proxy that has run for a while has seen the previous write of each of these keys.
	if err := t.populate(ctx, updatedKeys); err != nil {
		return nil, err
	}
	// It has also seen a read of each of the others.
	firstReads := startAtRate(ctx, getPutKeys.Count, unlessQuick(t.bench, time.Second, 0),
		clients.Send(func(n int) clientv3.Op { return clientv3.OpGet(getPutKeys.Key(n % getPutKeys.Count)) }))
	firstReads.Wait()
	if err := firstReads.Err(); err != nil {
		return nil, err
	}
	for i, client := range clients {
		first, end := i*updatedKeys.Count/len(clients), (i+1)*updatedKeys.Count/len(clients)
		err := t.keepWatching(clientv3.WithRequireLeader(ctx), client, updatedKeys.Key(first),
			clientv3.WithRange(updatedKeys.Key(end)), clientv3.WithPrevKV())
		if err != nil {
			return nil, err
		}
	}

	result := make(figures)
	return result, t.measureLoad(ctx, r, result, func(d time.Duration) (int64, int64, error) {
		updates := startAtRate(ctx, kubeUpdatesPerSecond, d, clients.Send(updatedKeys.UpdateOp))
		reads := startAtRate(ctx, kubeReadsPerSecond, d, clients.Send(getPutKeys.ReadOp))
		updates.Wait()
		reads.Wait()
		numReads := reads.Succeeded.Load()
		return updates.Succeeded.Load() + numReads, numReads, errors.Join(updates.Err(), reads.Err())
	})
}

// keepWatching creates a watch, and discards its events until the trial ends. The trial fails if the
// watch ends earlier, because the route would then look too cheap.
func (t *trial) keepWatching(ctx context.Context, c *clientv3.Client, key string, opts ...clientv3.OpOption) error {
	ctx, cancel := context.WithCancel(ctx)
	watch := c.Watch(ctx, key, append(opts, clientv3.WithCreatedNotify())...)
	createErr := watchSet{watch}.receiveFromAll(ctx)

	ended := make(chan error, 1)
	go func() {
		var lastErr error
		for resp := range watch {
			lastErr = resp.Err()
		}
		if ctx.Err() != nil {
			ended <- nil
			return
		}
		ended <- errors.Join(errors.New("a watch ended"), lastErr)
	}()
	t.cleanups = append(t.cleanups, func() error {
		cancel()
		return <-ended
	})
	return createErr
}
