package main

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// These constants define the workload. With fewer keys, one lost write would often make up for the
// skipped revision, and end the damage by chance.
const (
	prefix          = "/registry/deployments/"
	numKeys         = 10
	writesPerSecond = 200
	listsPerSecond  = 20

	// numResponsesAfterBug keeps the workload running for about two seconds after the detection.
	numResponsesAfterBug = 2 * (writesPerSecond + listsPerSecond)

	// maxInFlight slows the client down if the host cannot sustain these rates. With thousands of
	// requests queued, a client can need over ten seconds to reconnect.
	maxInFlight = 10
)

// The transaction that triggers the etcd bug reads cartKey and writes
// checkoutValue to checkoutKey.
const (
	cartKey       = prefix + "default/cart"
	checkoutKey   = prefix + "default/checkout"
	checkoutValue = `{"spec":{"replicas":3,"image":"checkout:v2"}}`
)

// A route is one column of the comparison: a cluster, its client, and what the client saw.
type route struct {
	keepDir string // if set, the processes have their files there, and can outlive the demo

	cluster *cluster.Cluster
	proxy   *parallax.Process // nil if the client connects directly
	load    *load.Conditional

	triggeredAt, finishedAt time.Time
	harm                    load.Harm
}

// member returns the member that the client uses, and that the bug makes diverge.
func (r *route) member() *cluster.Member { return r.cluster.Members[1] }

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

// startProxy starts a proxy with the README's command, and waits until it has compared the members.
// The further flags only name the cluster and keep files for the rehearsals. It calls onExit if the
// proxy exits before ctx is done.
func (r *route) startProxy(ctx context.Context, onExit func(cause error)) (err error) {
	opts := parallax.Options{Endpoints: r.cluster.Endpoints(), KeepDir: r.keepDir}
	if r.keepDir != "" {
		opts.Flags = []string{"--cluster-name=demo", "--state-dir=" + filepath.Join(r.keepDir, "parallax")}
	}
	r.proxy, err = parallax.Start(ctx, opts)
	if err != nil {
		return err
	}
	go func(proxy *parallax.Process) {
		select {
		case <-proxy.Done():
			onExit(fmt.Errorf("parallax exited: %s", proxy.State()))
		case <-ctx.Done():
		}
	}(r.proxy)

	if err := r.proxy.WaitProtected(ctx); err != nil {
		return err
	}
	return r.proxy.WaitMetrics(ctx, "Parallax to compare the members", func(samples map[string]float64) bool {
		return parallax.Sum(samples, "parallax_scan_verdict", `verdict="consistent"`) > 0
	})
}

// startClient starts the workload. All members are on this host, so the proxy prefers none of them.
// The client starts over until it reaches the member that will diverge, or it would escape the bug.
func (r *route) startClient(ctx context.Context) error {
	if r.proxy == nil {
		return r.startLoad(ctx, r.member().ClientURL)
	}
	return wait.Until(ctx, "the client to reach "+r.member().Name, func() error {
		r.stopLoad()
		if err := r.startLoad(ctx, r.proxy.ClientURL); err != nil {
			return err
		}
		if !r.load.IsConnectedTo(ctx, r.member().ID) {
			return errors.New("the proxy chose another member")
		}
		return nil
	})
}

func (r *route) startLoad(ctx context.Context, endpoint string) (err error) {
	r.load, err = load.StartConditional(ctx, load.ConditionalOptions{
		Endpoints:        []string{endpoint},
		Reference:        r.cluster.OtherMembers(r.member())[0].Client(),
		Prefix:           prefix,
		Keys:             numKeys,
		WritesPerSecond:  writesPerSecond,
		ListsPerSecond:   listsPerSecond,
		MaxInFlight:      maxInFlight,
		Caches:           1,
		WaitForLastWrite: true,
	})
	return err
}

// warmUp waits until the client has written each key about four times.
func (r *route) warmUp(ctx context.Context) error { return r.waitForResponses(ctx, 4*numKeys) }

// waitForResponses waits until the client has received n more responses.
func (r *route) waitForResponses(ctx context.Context, n int) error {
	before := r.load.Responses()
	return wait.Until(ctx, "the client to make progress", func() error {
		if got := r.load.Responses() - before; got < n {
			return fmt.Errorf("it has received %d of %d responses", got, n)
		}
		return nil
	})
}

// triggerBug makes the client's member skip a write. The transaction bypasses Parallax,
// which therefore has to find the key by itself.
func (r *route) triggerBug(ctx context.Context) error {
	// An election on a busy host can fail the request, which all members may still apply.
	return wait.Until(ctx, "the member to reject the transaction", func() error {
		if _, err := r.member().Client().Delete(ctx, checkoutKey); err != nil {
			return err
		}
		r.triggeredAt = time.Now()
		return fault.ReproduceIssue18667(ctx, r.member().Client(), cartKey, checkoutKey, checkoutValue)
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

// stop stops whichever of the client, the proxy and the cluster have been started.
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
