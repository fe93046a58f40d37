package kube

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	numWorkers             = 8 // number of concurrent clients
	numNodes               = 5
	configMapsPerNamespace = 300
	replicasPerDeployment  = 3
)

// roundField is the ConfigMap data field in which updateConfigMap stores the
// number of its current round of updates.
const roundField = "round"

// namespacedResources describes the objects that the workload creates in each
// namespace.
var namespacedResources = []struct {
	pathFormat string // API path of the collection, with %s for the namespace
	count      int
	newObject  func() object
}{
	{"/api/v1/namespaces/%s/configmaps", configMapsPerNamespace, newConfigMap},
	{"/api/v1/namespaces/%s/secrets", 40, newSecret},
	{"/api/v1/namespaces/%s/services", 10, newService},
	{"/apis/coordination.k8s.io/v1/namespaces/%s/leases", 20, newLease},
	{"/apis/apps/v1/namespaces/%s/deployments", 8, newDeployment},
}

// workloadLabels are set on every object that the workload creates, and are
// inherited by the ReplicaSets and Pods of its Deployments.
var workloadLabels = object{"from": "workload"}

// workloadLabelQuery is the URL query that selects objects by workloadLabels.
const workloadLabelQuery = "?labelSelector=from%3Dworkload"

func newConfigMap() object {
	return object{"data": object{roundField: "0", "text": strings.Repeat("x", 1000)}}
}

func newSecret() object {
	return object{"stringData": object{"password": "p"}}
}

func newService() object {
	return object{"spec": object{"ports": []object{{"port": 80}}}}
}

func newLease() object {
	return object{"spec": object{"leaseDurationSeconds": 15}}
}

func newDeployment() object {
	return object{"spec": object{
		"replicas": replicasPerDeployment,
		"selector": object{"matchLabels": workloadLabels},
		"template": object{
			"metadata": object{"labels": workloadLabels},
			"spec": object{
				// There is no kubelet to complete a graceful termination.
				"terminationGracePeriodSeconds": 0,
				"containers":                    []object{{"name": "c", "image": "none"}},
			},
		},
	}}
}

func newNode() object {
	return object{"status": object{
		"capacity":   object{"cpu": "64", "memory": "256Gi", "pods": "250"},
		"conditions": []object{{"type": "Ready", "status": "True"}},
	}}
}

func namespaceName(i int) string { return fmt.Sprint("team-", i) }

// A workload creates, updates and deletes Kubernetes objects, and records which
// updates the API server has acknowledged.
type workload struct {
	*apiClient
	numNamespaces int

	// lastAckedRound maps the API path of a ConfigMap to the round number that
	// its last acknowledged update wrote.
	lastAckedRound sync.Map
}

// createObjects creates the Nodes and namespaces, and then the objects in each
// namespace.
func (w *workload) createObjects(ctx context.Context) error {
	var clusterScoped, namespaced errgroup.Group
	clusterScoped.SetLimit(numWorkers)
	namespaced.SetLimit(numWorkers)
	create := func(group *errgroup.Group, path, name string, obj object) {
		group.Go(func() error {
			obj["metadata"] = object{"name": name, "labels": workloadLabels}
			_, err := w.sendWithRetry(ctx, http.MethodPost, path, obj, nil, http.StatusConflict)
			return err
		})
	}

	for i := range numNodes {
		create(&clusterScoped, "/api/v1/nodes", fmt.Sprint("worker-", i), newNode())
	}
	for i := range w.numNamespaces {
		create(&clusterScoped, "/api/v1/namespaces", namespaceName(i), object{})
	}
	if err := clusterScoped.Wait(); err != nil {
		return err
	}

	for n := range w.numNamespaces {
		for _, resource := range namespacedResources {
			path := fmt.Sprintf(resource.pathFormat, namespaceName(n))
			for i := range resource.count {
				create(&namespaced, path, fmt.Sprint("o", i), resource.newObject())
			}
		}
	}
	return namespaced.Wait()
}

// updateOperation returns the operation of one worker. In each round, it lists some
// Secrets, and writes the round number to each ConfigMap that is assigned to it. No two
// workers update the same ConfigMap.
func (w *workload) updateOperation(worker int) load.Operation {
	const updatesPerRound = configMapsPerNamespace / numWorkers
	return func(ctx context.Context, n int) error {
		round, step := 1+n/updatesPerRound, n%updatesPerRound
		i := worker*updatesPerRound + step
		namespacePath := "/api/v1/namespaces/" + namespaceName(i%w.numNamespaces)
		if step == 0 {
			if _, err := w.sendWithRetry(ctx, http.MethodGet, namespacePath+"/secrets?limit=10", nil, nil); err != nil {
				return err
			}
		}
		return w.updateConfigMap(ctx, fmt.Sprint(namespacePath, "/configmaps/o", i), round)
	}
}

// updateConfigMap stores round in a ConfigMap with a read-modify-write cycle,
// and repeats the cycle after a conflict. The ConfigMap has no other writer, so
// a conflict means that an earlier attempt has reached etcd.
func (w *workload) updateConfigMap(ctx context.Context, path string, round int) error {
	for {
		var configMap object
		if _, err := w.sendWithRetry(ctx, http.MethodGet, path, nil, &configMap); err != nil {
			return err
		}
		configMap["data"].(object)[roundField] = strconv.Itoa(round)
		status, err := w.sendWithRetry(ctx, http.MethodPut, path, configMap, nil, http.StatusConflict)
		if err != nil {
			return err
		}
		if status != http.StatusConflict {
			w.lastAckedRound.Store(path, round)
			return nil
		}
	}
}

// deleteLastNamespace requests the deletion of one namespace. The controllers
// then delete its objects and their dependents in the background.
func (w *workload) deleteLastNamespace(ctx context.Context) error {
	path := "/api/v1/namespaces/" + namespaceName(w.numNamespaces-1)
	_, err := w.sendWithRetry(ctx, http.MethodDelete, path, nil, nil, http.StatusNotFound, http.StatusConflict)
	return err
}

// listObjects returns all objects in the collection at path that have
// workloadLabels. It uses a paginated list request.
func (w *workload) listObjects(ctx context.Context, path string) (items []object, err error) {
	continueToken := ""
	for {
		var page struct {
			Metadata struct{ Continue string }
			Items    []object
		}
		pagePath := path + workloadLabelQuery + "&limit=250&continue=" + continueToken
		if _, err := w.sendWithRetry(ctx, http.MethodGet, pagePath, nil, &page); err != nil {
			return nil, err
		}
		items = append(items, page.Items...)
		continueToken = page.Metadata.Continue
		if continueToken == "" {
			return items, nil
		}
	}
}

// expectedObjectCounts returns the number of objects that each API collection
// should contain after the workload has deleted one namespace.
func (w *workload) expectedObjectCounts() map[string]int {
	remainingNamespaces := w.numNamespaces - 1
	want := map[string]int{"/api/v1/nodes": numNodes, "/api/v1/namespaces": remainingNamespaces}
	for _, resource := range namespacedResources {
		clusterWidePath := strings.Replace(resource.pathFormat, "/namespaces/%s", "", 1)
		want[clusterWidePath] = resource.count * remainingNamespaces
	}
	want["/apis/apps/v1/replicasets"] = want["/apis/apps/v1/deployments"]
	want["/api/v1/pods"] = want["/apis/apps/v1/deployments"] * replicasPerDeployment
	return want
}

// waitForScheduledPod waits until one of the workload's Pods is bound to a Node. It
// fails as soon as a component of plane has exited.
func (w *workload) waitForScheduledPod(ctx context.Context, plane *controlPlane) error {
	return wait.Until(ctx, "the controllers to start", func() error {
		if err := plane.checkRunning(); err != nil {
			return wait.Permanent(err)
		}
		pods, err := w.listObjects(ctx, "/api/v1/pods")
		if err != nil {
			return wait.Permanent(err)
		}
		if !slices.ContainsFunc(pods, isScheduled) {
			return fmt.Errorf("none of %d Pods is scheduled", len(pods))
		}
		return nil
	})
}

// waitForControllers waits until the controllers, the scheduler and the garbage
// collector have reached the desired state: each collection has the expected
// number of objects, where only Pods that are bound to a Node count. It fails as
// soon as a component of plane has exited.
func (w *workload) waitForControllers(ctx context.Context, plane *controlPlane) error {
	want := w.expectedObjectCounts()
	var lastMismatch error
	err := wait.Until(ctx, "the controllers to finish", func() error {
		if err := plane.checkRunning(); err != nil {
			return wait.Permanent(err)
		}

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
