package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/command"
	"github.com/etcd-parallax/parallax/tests/framework/process"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	// reconcileTimeout is how long the controllers may take to reach the desired
	// state. It is long because they delete a namespace one object at a time.
	reconcileTimeout = 5 * time.Minute

	// updatesBetweenFaults is how many updates must succeed before and after
	// each injected fault.
	updatesBetweenFaults = 1000
)

// runScenario starts a new etcd cluster and a control plane that connects to it
// in the given mode, runs the workload, and returns the measurements.
func runScenario(ctx context.Context, binaries binaryPaths, mode connectionMode) (_ result, err error) {
	dir, err := os.MkdirTemp("", "parallax-kube-")
	if err != nil {
		return result{}, err
	}
	defer func() {
		// Keep the logs after a failure.
		if err == nil {
			err = os.RemoveAll(dir)
		}
	}()

	command.Logf("%s: starting three etcd members with TLS, and a control plane", mode)
	etcd, err := cluster.Start(ctx, cluster.Options{TLS: true})
	if err != nil {
		return result{}, err
	}
	defer func() { err = errors.Join(err, etcd.Close()) }()

	storage := storageConfig{urls: etcd.Endpoints(), certSource: etcd}
	var proxy *parallaxProxy
	if mode != modeDirect {
		proxy, err = startProxy(ctx, binaries["parallax"], dir, mode, etcd)
		if err != nil {
			return result{}, err
		}
		defer func() { err = errors.Join(err, proxy.close()) }()
		storage.urls = []string{proxy.clientURL}
		if mode == modeUnix {
			storage.certSource = nil
		}
	}

	plane, err := startControlPlane(ctx, binaries, filepath.Join(dir, "plane"), storage, true)
	if err != nil {
		return result{}, err
	}
	defer func() { err = errors.Join(err, plane.close()) }()

	r := result{mode: mode}
	if proxy != nil {
		r.proxyIdleMemory, err = process.ReadMemory(proxy.process.PID())
		if err != nil {
			return r, err
		}
	}
	if err := r.runWorkload(ctx, plane, etcd, proxy); err != nil {
		return r, err
	}
	if mode == connectionModes[len(connectionModes)-1] {
		r.missingNodeSummary, err = testMissingNode(ctx, plane, etcd, proxy)
	}
	return r, err
}

// runWorkload creates objects, updates them while faults are injected, deletes
// a namespace, and verifies the final state. It takes a minute or two, and
// stores its measurements in r. The proxy is nil in direct mode.
func (r *result) runWorkload(
	ctx context.Context, plane *controlPlane, etcd *cluster.Cluster, proxy *parallaxProxy,
) error {
	w := &workload{apiClient: plane.apiClient}
	start := time.Now()
	if err := w.createObjects(ctx); err != nil {
		return err
	}
	faults := "a member is killed"
	if proxy != nil {
		faults += " and Parallax is restarted"
	}
	command.Logf("%s: created the objects in %v; updating them while %s",
		r.mode, time.Since(start).Round(time.Second), faults)

	stop := make(chan struct{})
	var group errgroup.Group
	group.Go(func() error { return w.updateConfigMaps(ctx, stop) })
	group.Go(func() error {
		defer close(stop)
		return injectFaults(ctx, w, etcd, proxy)
	})
	start = time.Now()
	if err := group.Wait(); err != nil {
		return err
	}
	r.updatesPerSecond = float64(w.numUpdates.Load()) / time.Since(start).Seconds()

	command.Logf("%s: made %d updates; deleting a namespace", r.mode, w.numUpdates.Load())
	if err := w.deleteLastNamespace(ctx); err != nil {
		return err
	}
	reconcileCtx, cancel := context.WithTimeout(ctx, reconcileTimeout)
	defer cancel()
	if err := r.waitForControllers(reconcileCtx, w); err != nil {
		return err
	}

	if err := w.checkNoLostUpdates(ctx); err != nil {
		return err
	}
	if err := plane.checkRunning(); err != nil {
		return err
	}
	return r.collectMetrics(ctx, w, proxy)
}

// injectFaults kills the etcd leader, starts it again, and then restarts
// Parallax, unless proxy is nil. The workload must make progress before and
// after each step.
func injectFaults(ctx context.Context, w *workload, etcd *cluster.Cluster, proxy *parallaxProxy) error {
	leader, err := etcd.Leader(ctx)
	if err != nil {
		return err
	}
	steps := []func() error{
		leader.Kill,
		func() error { return leader.Start(ctx) },
	}
	if proxy != nil {
		steps = append(steps, func() error { return proxy.restart(ctx) })
	}

	for _, step := range steps {
		if err := w.waitForProgress(ctx); err != nil {
			return err
		}
		if err := step(); err != nil {
			return err
		}
	}
	return w.waitForProgress(ctx)
}

// waitForProgress waits until updatesBetweenFaults more updates have succeeded.
func (w *workload) waitForProgress(ctx context.Context) error {
	target := w.numUpdates.Load() + updatesBetweenFaults
	return wait.Until(ctx, "more updates to succeed", func() error {
		if n := w.numUpdates.Load(); n < target {
			return fmt.Errorf("%d of %d", n, target)
		}
		return nil
	})
}

// expectedObjectCounts returns the number of objects that each API collection
// should contain after the workload has deleted one namespace.
func expectedObjectCounts() map[string]int {
	const remainingNamespaces = numNamespaces - 1
	want := map[string]int{"/api/v1/nodes": numNodes, "/api/v1/namespaces": remainingNamespaces}
	for _, resource := range namespacedResources {
		clusterWidePath := strings.Replace(resource.pathFormat, "/namespaces/%s", "", 1)
		want[clusterWidePath] = resource.count * remainingNamespaces
	}
	want["/apis/apps/v1/replicasets"] = want["/apis/apps/v1/deployments"]
	want["/api/v1/pods"] = want["/apis/apps/v1/deployments"] * replicasPerDeployment
	return want
}

// waitForControllers waits until the controllers, the scheduler and the garbage
// collector have reached the desired state: each collection has the expected
// number of objects, where only Pods that are bound to a Node count. It stores
// the total in r.numObjects.
func (r *result) waitForControllers(ctx context.Context, w *workload) error {
	want := expectedObjectCounts()
	var lastMismatch error
	err := wait.Until(ctx, "the controllers to finish", func() error {
		got := make(map[string]int)
		for path := range want {
			items, err := w.listObjects(ctx, path)
			if err != nil {
				return wait.Permanent(err)
			}
			for _, item := range items {
				if path != "/api/v1/pods" || isScheduled(item) {
					got[path]++
				}
			}
		}
		if !maps.Equal(got, want) {
			lastMismatch = fmt.Errorf("got object counts %v, want %v", got, want)
			return lastMismatch
		}

		r.numObjects = 0
		for _, n := range got {
			r.numObjects += n
		}
		return nil
	})
	if err != nil {
		return errors.Join(err, lastMismatch)
	}
	return nil
}

// isScheduled reports whether pod is bound to a Node.
func isScheduled(pod object) bool {
	spec, ok := pod["spec"].(object)
	return ok && spec["nodeName"] != nil
}

// checkNoLostUpdates checks that every remaining ConfigMap contains the value
// of its last acknowledged update. kube-apiserver serves the list from its
// watch cache, so this also detects a lost watch event.
func (w *workload) checkNoLostUpdates(ctx context.Context) error {
	configMaps, err := w.listObjects(ctx, "/api/v1/configmaps")
	if err != nil {
		return err
	}
	for _, configMap := range configMaps {
		metadata := configMap["metadata"].(object)
		path := fmt.Sprintf("/api/v1/namespaces/%s/configmaps/%s", metadata["namespace"], metadata["name"])
		want, wasUpdated := w.lastAckedRound.Load(path)
		got := configMap["data"].(object)[roundField]
		if wasUpdated && got != fmt.Sprint(want) {
			return fmt.Errorf("%s contains round %v, but round %v was acknowledged", path, got, want)
		}
	}
	return nil
}
