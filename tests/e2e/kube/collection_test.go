package kube

import (
	"context"
	"fmt"
	"maps"
	"path"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// A view returns the resource version of each object in a collection, by name.
type view func(context.Context) (map[string]string, error)

// A collection is the objects of one resource, as different clients see them.
type collection struct {
	keyPrefix string
	views     map[string]view // by description
}

// startInformer returns the store of an informer that has listed a resource, and that
// runs until the test ends.
func startInformer(
	t *testing.T, plane *controlPlane, namespace string, resource schema.GroupVersionResource,
) cache.Store {
	t.Helper()
	client, err := dynamic.NewForConfigAndClient(&rest.Config{Host: plane.baseURL}, plane.httpClient)
	require.NoError(t, err)
	objects := client.Resource(resource).Namespace(namespace)
	informer := cache.NewSharedInformer(&cache.ListWatch{
		ListWithContextFunc: func(ctx context.Context, opts metav1.ListOptions) (runtime.Object, error) {
			return objects.List(ctx, opts)
		},
		WatchFuncWithContext: objects.Watch,
	}, &unstructured.Unstructured{}, 0)
	go informer.RunWithContext(t.Context())
	harness.Eventually(t, "the informer to list "+resource.Resource, informer.HasSynced)
	return informer.GetStore()
}

// watchCollection starts an informer for a core resource, which runs until the test
// ends. The namespace is empty for a resource that has none.
func watchCollection(t *testing.T, plane *controlPlane, namespace, resource, keyPrefix string) *collection {
	t.Helper()
	apiPath := path.Join("/api/v1", resource)
	if namespace != "" {
		apiPath = path.Join("/api/v1/namespaces", namespace, resource)
	}
	store := startInformer(t, plane, namespace, schema.GroupVersionResource{Version: "v1", Resource: resource})
	return newCollection(plane, store, apiPath, keyPrefix)
}

// newCollection returns the views of the objects at apiPath, which an informer keeps in store.
func newCollection(plane *controlPlane, store cache.Store, apiPath, keyPrefix string) *collection {
	listWith := func(query string) view {
		return func(ctx context.Context) (map[string]string, error) { return plane.list(ctx, apiPath+query) }
	}
	return &collection{keyPrefix: keyPrefix, views: map[string]view{
		"consistent list": listWith(""),
		"cached list":     listWith("?resourceVersion=0"),
		"informer": func(context.Context) (map[string]string, error) {
			versions := make(map[string]string)
			for _, item := range store.List() {
				obj := item.(metav1.Object)
				versions[obj.GetName()] = obj.GetResourceVersion()
			}
			return versions, nil
		},
	}}
}

// withoutInformer returns only the views that kube-apiserver itself serves.
func (c *collection) withoutInformer() *collection {
	views := maps.Clone(c.views)
	delete(views, "informer")
	return &collection{keyPrefix: c.keyPrefix, views: views}
}

// waitUntilEqual waits until every view has the same objects and versions as m.
func (c *collection) waitUntilEqual(ctx context.Context, m *cluster.Member) error {
	return poll(ctx, "the views of "+c.keyPrefix, func() error {
		stored, err := m.Client().Get(ctx, c.keyPrefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())
		if err != nil {
			return err
		}
		want := make(map[string]string)
		for _, kv := range stored.Kvs {
			want[path.Base(string(kv.Key))] = fmt.Sprint(kv.ModRevision)
		}
		for name, list := range c.views {
			got, err := list(ctx)
			if err != nil {
				return err
			}
			if !maps.Equal(got, want) {
				return fmt.Errorf("the %s has %v, want %v", name, got, want)
			}
		}
		return nil
	})
}
