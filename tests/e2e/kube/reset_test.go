package kube

import (
	"encoding/json"
	"encoding/pem"
	"net/http"
	"net/http/httptest"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"k8s.io/apimachinery/pkg/runtime/schema"

	"github.com/etcd-parallax/parallax/internal/server/divergencelog"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	widgetGroup  = "example.com"
	widgetPrefix = "/registry/" + widgetGroup + "/widgets/"
	widgetsPath  = "/apis/" + widgetGroup + "/v2/widgets"
)

// TestReset_ReachesBusyAPIServer resets a watch whose events wait for a slow conversion webhook.
// etcd's client offers the error of a stream for only 250 ms, so kube-apiserver misses the first
// error, and resumes the watch.
func TestReset_ReachesBusyAPIServer(t *testing.T) {
	requireKubernetes(t)
	t.Parallel()
	const (
		numEvents = 300 // kube-apiserver buffers about 100
		// One long conversion covers the beginning of the reset. With conversions of 750 ms, the
		// error would arrive in time for every third run.
		delay = 5 * time.Second
	)
	e := startRecoveryEnv(t, issue18667Options())
	e.plane = startControlPlane(t, storageFlags(e.Cluster, e.clientURL))
	webhook := startConversionWebhook(t)
	widgets := watchWidgets(t, e.plane, webhook)

	e.fillUnverified(t, widgets, storedWidget)
	webhook.stall.Lock()
	resume := sync.OnceFunc(webhook.stall.Unlock)
	defer resume()
	for range numEvents {
		e.put(t, widgetPrefix+"other", storedWidget(t, "other"))
	}
	require.NoError(t, e.Parallax.SetShadowPaused(t.Context(), false))
	e.waitForEvent(t, divergencelog.Drained)
	wait.Sleep(t.Context(), delay)
	resume()

	require.NoError(t, widgets.waitUntilEqual(t.Context(), e.healthy))
}

// TestReset_ReachesAPIServerThatReconnectsLate suspends kube-apiserver while its member is drained.
func TestReset_ReachesAPIServerThatReconnectsLate(t *testing.T) {
	requireKubernetes(t)
	t.Parallel()
	const delay = 18 * time.Second
	e := startRecoveryEnv(t, issue18667Options())
	e.plane = startControlPlane(t, storageFlags(e.Cluster, e.clientURL))
	nodes := watchCollection(t, e.plane, "", "nodes", nodePrefix)
	e.fillUnverified(t, nodes, storedNode)

	apiServer := e.plane.processes["kube-apiserver"]
	require.NoError(t, apiServer.Signal(syscall.SIGSTOP))
	require.NoError(t, e.Parallax.SetShadowPaused(t.Context(), false))
	e.waitForEvent(t, divergencelog.Drained)
	wait.Sleep(t.Context(), delay)
	require.NoError(t, apiServer.Signal(syscall.SIGCONT))

	require.NoError(t, nodes.waitUntilEqual(t.Context(), e.healthy))
}

// fillUnverified pauses the comparisons, and makes the local member skip an object. It returns once
// every view of c has a later object instead, and leaves the comparisons paused.
func (e *recoveryEnv) fillUnverified(t *testing.T, c *collection, stored func(*testing.T, string) string) {
	t.Helper()
	ctx := t.Context()
	e.moveConnectionsToLocal(t)
	require.NoError(t, e.Parallax.SetShadowPaused(ctx, true))
	key, value := c.keyPrefix+lostName, stored(t, lostName)
	require.NoError(t, fault.ReproduceIssue18667(ctx, e.local.Client(), "/read", key, value))
	e.put(t, c.keyPrefix+"later", stored(t, "later"))
	require.NoError(t, c.waitUntilEqual(ctx, e.local))
}

// watchWidgets defines a custom resource that is stored as v1, and starts an informer for v2.
// kube-apiserver's cache of v2 must therefore convert every event.
func watchWidgets(t *testing.T, plane *controlPlane, webhook *conversionWebhook) *collection {
	t.Helper()
	anyObject := object{"openAPIV3Schema": object{"type": "object"}}
	definition := object{
		"metadata": object{"name": "widgets." + widgetGroup},
		"spec": object{
			"group": widgetGroup, "scope": "Cluster", "names": object{"plural": "widgets", "kind": "Widget"},
			"versions": []object{
				{"name": "v1", "served": true, "storage": true, "schema": anyObject},
				{"name": "v2", "served": true, "storage": false, "schema": anyObject},
			},
			"conversion": object{"strategy": "Webhook", "webhook": object{
				"conversionReviewVersions": []string{"v1"},
				"clientConfig":             object{"url": webhook.url, "caBundle": webhook.caPEM},
			}},
		},
	}
	_, err := plane.sendWithRetry(t.Context(), http.MethodPost,
		"/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition, nil, http.StatusConflict)
	require.NoError(t, err)
	require.NoError(t, poll(t.Context(), "Widgets to be served", func() error {
		return plane.get(t.Context(), widgetsPath+"?resourceVersion=0", new(object))
	}))

	resource := schema.GroupVersionResource{Group: widgetGroup, Version: "v2", Resource: "widgets"}
	return newCollection(plane, startInformer(t, plane, "", resource), widgetsPath, widgetPrefix)
}

func storedWidget(t *testing.T, name string) string {
	return encodeForStorage(t, widgetGroup+"/v1", "Widget", object{"name": name}, object{})
}

// A conversionWebhook converts an object by changing its apiVersion.
type conversionWebhook struct {
	url   string
	caPEM []byte
	stall sync.Mutex // conversions wait while the test holds it
}

func startConversionWebhook(t *testing.T) *conversionWebhook {
	t.Helper()
	webhook := new(conversionWebhook)
	server := httptest.NewTLSServer(webhook)
	t.Cleanup(server.Close)
	webhook.url = server.URL
	webhook.caPEM = pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})
	return webhook
}

func (h *conversionWebhook) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	h.stall.Lock()
	defer h.stall.Unlock()

	var review struct {
		Request struct {
			UID, DesiredAPIVersion string
			Objects                []object
		}
	}
	if err := json.NewDecoder(r.Body).Decode(&review); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	for _, obj := range review.Request.Objects {
		obj["apiVersion"] = review.Request.DesiredAPIVersion
	}

	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(object{ // kube-apiserver reports a failure
		"apiVersion": "apiextensions.k8s.io/v1", "kind": "ConversionReview",
		"response": object{
			"uid": review.Request.UID, "result": object{"status": "Success"},
			"convertedObjects": review.Request.Objects,
		},
	})
}
