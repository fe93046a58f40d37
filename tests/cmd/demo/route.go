package main

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// These constants define the workload. A key is usually updated twice before Parallax
// has moved the clients, so its default mode loses some writes. With fewer keys, one lost
// write would often make up for the skipped revision, and end the damage by chance.
const (
	prefix          = "/registry/deployments/"
	numClients      = 3
	numKeys         = 10
	writesPerSecond = 200
	listsPerSecond  = 20

	// maxInFlight slows the clients down if the host cannot sustain these rates. With thousands of
	// requests queued, a client can need over ten seconds to reconnect, and then misses the watch reset.
	maxInFlight = 10
)

// The transaction that triggers the etcd bug reads cartKey and writes
// checkoutValue to checkoutKey.
const (
	cartKey       = prefix + "default/cart"
	checkoutKey   = prefix + "default/checkout"
	checkoutValue = `{"spec":{"replicas":3,"image":"checkout:v2"}}`
)

// A route is one column of the comparison: a cluster, its clients, and what they saw.
type route struct {
	proxyFlags []string // nil if the clients connect directly
	keepDir    string   // if set, the processes have their files there, and can outlive the demo

	// onProxyExit ends the demo, whose clients would otherwise retry until it times out.
	onProxyExit func(cause error)

	cluster *cluster.Cluster
	proxy   *parallax.Process
	load    *load.Conditional

	triggeredAt, finishedAt time.Time
	harm                    load.Harm
}

// local returns the member that the clients use, and that the bug makes diverge.
func (r *route) local() *cluster.Member { return r.cluster.Members[1] }

func (r *route) startCluster(ctx context.Context) (err error) {
	r.cluster, err = cluster.Start(ctx, cluster.Options{
		Version: binary.Etcd36,
		Dir:     r.keepDir,
		// Use etcd's default timeouts, to show that the bug does not
		// depend on unusual settings.
		ElectionTimeout: time.Second,
		KeepRunning:     r.keepDir != "",
	})
	return err
}

// startProxy starts a proxy that routes clients as the service on kubeadm does,
// and waits until it has compared the members.
func (r *route) startProxy(ctx context.Context) (err error) {
	if r.proxyFlags == nil {
		return nil
	}
	flags := slices.Concat(r.proxyFlags, []string{"--cluster-name=demo"})
	if r.keepDir != "" {
		flags = append(flags, "--state-dir="+filepath.Join(r.keepDir, "parallax"))
	}
	opts := parallax.Options{Endpoints: []string{r.local().ClientURL}, Flags: flags, KeepDir: r.keepDir}
	r.proxy, err = parallax.Start(ctx, opts)
	if err != nil {
		return err
	}
	go func(proxy *parallax.Process) {
		select {
		case <-proxy.Done():
			r.onProxyExit(fmt.Errorf("parallax exited: %s", proxy.State()))
		case <-ctx.Done():
		}
	}(r.proxy)
	return r.proxy.WaitMetrics(ctx, "Parallax to compare the members", func(samples map[string]float64) bool {
		return parallax.Sum(samples, "parallax_scan_verdict", `verdict="consistent"`) > 0
	})
}

// startClients starts the workload. It starts over if a client of the proxy reaches
// another member than the local one, because that client would escape the bug.
func (r *route) startClients(ctx context.Context) error {
	if r.proxy == nil {
		return r.startLoad(ctx, r.local().ClientURL)
	}
	const metric = "parallax_proxy_member_connections"
	label := fmt.Sprintf("etcd_endpoint=%q", r.local().ClientURL)
	return wait.Until(ctx, "all clients to reach the local member", func() error {
		r.stopLoad()
		if err := r.startLoad(ctx, r.proxy.ClientURL); err != nil {
			return err
		}
		samples, err := r.proxy.Metrics(ctx)
		if err != nil {
			return err
		}
		if local, all := parallax.Sum(samples, metric, label), parallax.Sum(samples, metric); local < all {
			return fmt.Errorf("it has %v of %v connections", local, all)
		}
		return nil
	})
}

func (r *route) startLoad(ctx context.Context, endpoint string) (err error) {
	r.load, err = load.StartConditional(ctx, load.ConditionalOptions{
		Endpoints:        []string{endpoint},
		Reference:        r.cluster.OtherMembers(r.local())[0].Client(),
		Prefix:           prefix,
		Clients:          numClients,
		Keys:             numKeys,
		WritesPerSecond:  writesPerSecond,
		ListsPerSecond:   listsPerSecond,
		MaxInFlight:      maxInFlight,
		Caches:           1,
		WaitForLastWrite: true,
	})
	return err
}

// warmUp waits until the clients have written each key about four times.
func (r *route) warmUp(ctx context.Context) error {
	return wait.Until(ctx, "the clients to make progress", func() error {
		if n := r.load.Responses(); n < 4*numKeys {
			return fmt.Errorf("they have received %d responses", n)
		}
		return nil
	})
}

// triggerBug makes the local member skip a write. The transaction bypasses Parallax,
// which therefore has to find the key by itself.
func (r *route) triggerBug(ctx context.Context) error {
	// An election on a busy host can fail the request, which all members may still apply.
	return wait.Until(ctx, "the member to reject the transaction", func() error {
		if _, err := r.local().Client().Delete(ctx, checkoutKey); err != nil {
			return err
		}
		r.triggeredAt = time.Now()
		return fault.ReproduceIssue18667(ctx, r.local().Client(), cartKey, checkoutKey, checkoutValue)
	})
}

func (r *route) waitForReset(ctx context.Context) error {
	return wait.Until(ctx, "Parallax to reset the watches", func() error {
		if r.proxy != nil && !r.load.HasReloaded(1) {
			return fmt.Errorf("the cache behind the proxy with %s has not reloaded", strings.Join(r.proxyFlags, " "))
		}
		return nil
	})
}

func (r *route) finishLoad(ctx context.Context) (err error) {
	r.finishedAt = time.Now()
	r.harm, err = r.load.Finish(ctx)
	return err
}

func (r *route) stopLoad() {
	if r.load != nil {
		r.load.Stop()
	}
}

// stop stops whichever of the clients, the proxy and the cluster have been started.
func (r *route) stop() (err error) {
	r.stopLoad()
	if r.proxy != nil {
		err = r.proxy.Close()
	}
	if r.cluster != nil {
		err = errors.Join(err, r.cluster.Close())
	}
	return err
}
