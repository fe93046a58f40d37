package main

import (
	"context"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"

	"golang.org/x/sync/errgroup"
)

// The size of the workload. It results in a few thousand objects, including the
// ReplicaSets and Pods that the controllers create.
const (
	numWorkers             = 8 // number of concurrent clients
	numNodes               = 5
	numNamespaces          = 5
	configMapsPerNamespace = 300
	replicasPerDeployment  = 3
)

// roundField is the ConfigMap data field in which updateConfigMaps stores the
// number of its current round of updates.
const roundField = "turn"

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
var workloadLabels = object{"from": "e2e-kube"}

// workloadLabelQuery is the URL query that selects objects by workloadLabels.
const workloadLabelQuery = "?labelSelector=from%3De2e-kube"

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

	// lastAckedRound maps the API path of a ConfigMap to the round number that
	// its last acknowledged update wrote.
	lastAckedRound sync.Map

	// numUpdates counts the acknowledged updates.
	numUpdates atomic.Int64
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
	for i := range numNamespaces {
		create(&clusterScoped, "/api/v1/namespaces", namespaceName(i), object{})
	}
	if err := clusterScoped.Wait(); err != nil {
		return err
	}

	for n := range numNamespaces {
		for _, resource := range namespacedResources {
			path := fmt.Sprintf(resource.pathFormat, namespaceName(n))
			for i := range resource.count {
				create(&namespaced, path, fmt.Sprint("o", i), resource.newObject())
			}
		}
	}
	return namespaced.Wait()
}

// updateConfigMaps runs numWorkers concurrent update loops until stop is closed.
func (w *workload) updateConfigMaps(ctx context.Context, stop <-chan struct{}) error {
	var group errgroup.Group
	for worker := range numWorkers {
		group.Go(func() error { return w.runUpdateLoop(ctx, worker, stop) })
	}
	return group.Wait()
}

// runUpdateLoop is the loop of one worker. In each round, it writes the round
// number to each ConfigMap assigned to it, and then lists some Secrets. No two
// workers update the same ConfigMap.
func (w *workload) runUpdateLoop(ctx context.Context, worker int, stop <-chan struct{}) error {
	secretsPath := fmt.Sprintf("/api/v1/namespaces/%s/secrets?limit=10", namespaceName(worker%numNamespaces))
	for round := 1; ; round++ {
		for i := worker; i < configMapsPerNamespace; i += numWorkers {
			select {
			case <-stop:
				return nil
			default:
			}
			path := fmt.Sprintf("/api/v1/namespaces/%s/configmaps/o%d", namespaceName(i%numNamespaces), i)
			if err := w.updateConfigMap(ctx, path, round); err != nil {
				return err
			}
		}
		if _, err := w.sendWithRetry(ctx, http.MethodGet, secretsPath, nil, nil); err != nil {
			return err
		}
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
			w.numUpdates.Add(1)
			return nil
		}
	}
}

// deleteLastNamespace requests the deletion of one namespace. The controllers
// then delete its objects and their dependents in the background.
func (w *workload) deleteLastNamespace(ctx context.Context) error {
	path := "/api/v1/namespaces/" + namespaceName(numNamespaces-1)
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
