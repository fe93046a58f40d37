package main

import (
	"context"
	"fmt"
	"os"
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// These constants define the workload.
const (
	prefix          = "/registry/deployments/"
	numClients      = 3
	numKeys         = 20
	writesPerSecond = 100
	listsPerSecond  = 20
)

// The transaction that triggers the etcd bug reads cartKey and writes
// checkoutValue to checkoutKey.
const (
	cartKey       = prefix + "default/cart"
	checkoutKey   = prefix + "default/checkout"
	checkoutValue = `{"spec":{"replicas":3,"image":"checkout:v2"}}`
)

// A route is one side of the comparison: a cluster, its clients, and what they saw.
type route struct {
	cluster *cluster.Cluster
	load    *load.Conditional

	triggeredAt, finishedAt time.Time
	harm                    load.Harm
}

// local returns the member that the clients use, and that the bug makes diverge.
func (r *route) local() *cluster.Member { return r.cluster.Members[1] }

func (r *route) startCluster(ctx context.Context, parentDir string, keepRunning bool) error {
	dir, err := os.MkdirTemp(parentDir, "etcd-")
	if err != nil {
		return err
	}
	r.cluster, err = cluster.Start(ctx, cluster.Options{
		Version: binary.Etcd36,
		Dir:     dir,
		// Use etcd's default timeouts and fsync, to show that the bug does not
		// depend on unsafe settings.
		ElectionTimeout: time.Second,
		Fsync:           true,
		KeepRunning:     keepRunning,
	})
	return err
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
		Caches:           1,
		WaitForLastWrite: true,
	})
	return err
}

// warmUp waits until the clients have written each key about twice.
func (r *route) warmUp(ctx context.Context) error {
	return wait.Until(ctx, "the clients to make progress", func() error {
		if n := r.load.Responses(); n < 2*numKeys {
			return fmt.Errorf("they have received %d responses", n)
		}
		return nil
	})
}

// triggerBug makes the local member skip a write. The transaction bypasses Parallax,
// which therefore has to find the key by itself.
func (r *route) triggerBug(ctx context.Context) error {
	r.triggeredAt = time.Now()
	// An election on a busy host can fail the request.
	return wait.Until(ctx, "the member to reject the transaction", func() error {
		return fault.ReproduceIssue18667(ctx, r.local().Client(), cartKey, checkoutKey, checkoutValue)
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

func (r *route) stopCluster() error {
	if r.cluster == nil {
		return nil
	}
	return r.cluster.Close()
}
