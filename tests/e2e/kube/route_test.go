package kube

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/tools/cache"

	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const (
	controllerManager  = "kube-controller-manager"
	nodeLeaseNamespace = "kube-node-lease"
	notReadyTaint      = "node.kubernetes.io/not-ready"

	// The clients write to this collection, and read its ConfigMap readName.
	defaultConfigMapsPath = "/api/v1/namespaces/default/configmaps"
	readName              = "settings"

	// With one heartbeat per second, each Node sends one every ten seconds, as a kubelet does.
	numHealthyNodes = 10
)

// A route is a Kubernetes cluster whose kube-apiserver reaches etcd in one particular way.
// Its Nodes write their heartbeats to a healthy member, as if through another kube-apiserver.
type route struct {
	*controlPlane
	env             *outageEnv
	name, keyPrefix string
	controllerFlags []string
	leases          cache.Store
}

// startRoute starts kube-apiserver, an informer and the heartbeats. All routes share the
// members, so each has its own key prefix.
func (e *outageEnv) startRoute(t *testing.T, name, etcdURL string, controllerFlags ...string) *route {
	t.Helper()
	r := &route{env: e, name: name, keyPrefix: fmt.Sprint("/registry", len(e.routes)), controllerFlags: controllerFlags}
	e.routes = append(e.routes, r)
	r.controlPlane = startControlPlane(t, []string{"--etcd-servers=" + etcdURL, "--etcd-prefix=" + r.keyPrefix})
	r.leases = startInformer(t, r.controlPlane, nodeLeaseNamespace,
		schema.GroupVersionResource{Group: "coordination.k8s.io", Version: "v1", Resource: "leases"})
	startTraffic(t, 1, harness.RequestTimeout, func(ctx context.Context, n int) error {
		_, err := r.renewLease(ctx, t, fmt.Sprint("worker-", n%numHealthyNodes))
		return err
	})
	return r
}

func startTraffic(t *testing.T, perSecond int, timeout time.Duration, op load.Operation) *load.Traffic {
	traffic := load.Start(t.Context())
	t.Cleanup(traffic.Stop)
	traffic.Timeout = timeout
	traffic.GoAtRate(perSecond, load.Forever, op)
	return traffic
}

func (r *route) renewLease(ctx context.Context, t *testing.T, name string) (revision int64, err error) {
	lease := encodeForStorage(t, "coordination.k8s.io/v1", "Lease",
		object{"name": name, "namespace": nodeLeaseNamespace}, object{"spec": object{"renewTime": metav1.NowMicro()}})
	return r.env.put(ctx, r.keyPrefix+"/leases/"+nodeLeaseNamespace+"/"+name, lease)
}

// probeInformer renews a Lease, and waits until the informer has received that event.
func (r *route) probeInformer(ctx context.Context, t *testing.T) error {
	want, err := r.renewLease(ctx, t, "probe")
	if err != nil {
		return err
	}
	return poll(ctx, "the informer", func() error {
		lease, exists, err := r.leases.GetByKey(nodeLeaseNamespace + "/probe")
		if !exists {
			return errors.Join(err, errors.New("the Lease is missing"))
		}
		got, err := strconv.ParseInt(lease.(metav1.Object).GetResourceVersion(), 10, 64)
		if err == nil && got < want {
			err = fmt.Errorf("the Lease has revision %d, want at least %d", got, want)
		}
		return err
	})
}

// ensureControllerManager starts the controller manager unless it is running. It exits
// when it loses its leadership.
func (r *route) ensureControllerManager(t *testing.T) {
	t.Helper()
	if p := r.processes[controllerManager]; p != nil && p.Running() {
		return
	}
	kubeconfig, err := r.writeKubeconfig(controllerManager)
	require.NoError(t, err)
	r.startComponent(t, controllerManager, append([]string{
		"--kubeconfig=" + kubeconfig, "--secure-port=0",
		"--use-service-account-credentials", "--controllers=node-lifecycle-controller",
		"--vmodule=leaderelection=5", // for slowestRenewal
	}, r.controllerFlags...)...)
}

// renewalLine matches the time in the line that the controller manager logs after each renewal of its Lease.
var renewalLine = regexp.MustCompile(`(?m)^I(\d{4} [\d:.]+) .*successfully renewed lease`)

// slowestRenewal returns the longest time that the controller manager has needed to renew its Lease,
// including retries, among the renewals that ended after since. It would exit after ten seconds.
func (r *route) slowestRenewal(t *testing.T, since time.Time) (slowest time.Duration) {
	t.Helper()
	const pause = 2 * time.Second // between two renewals; the default of --leader-elect-retry-period
	log, err := os.ReadFile(filepath.Join(r.dir, controllerManager+".log"))
	require.NoError(t, err)

	var previous time.Time
	numRenewals := 0
	for _, match := range renewalLine.FindAllSubmatch(log, -1) {
		end, err := time.ParseInLocation("2006 0102 15:04:05", fmt.Sprintf("%d %s", since.Year(), match[1]), time.Local)
		require.NoError(t, err)
		if !previous.IsZero() && end.After(since) {
			slowest = max(slowest, end.Sub(previous)-pause)
			numRenewals++
		}
		previous = end
	}
	require.NotZero(t, numRenewals, "the controller manager has logged no renewal")
	return slowest
}

// registerNodes writes the Nodes as ready, with the taint of a new Node. It waits until
// the controller manager has removed the taints, which shows that it watches the Nodes.
func (r *route) registerNodes(t *testing.T) {
	t.Helper()
	for i := range numHealthyNodes {
		name, n := fmt.Sprint("worker-", i), newNode()
		n["spec"] = object{"taints": []object{{"key": notReadyTaint, "effect": "NoSchedule"}}}
		value := encodeForStorage(t, "v1", "Node", object{"name": name}, n)
		_, err := r.env.put(t.Context(), r.keyPrefix+"/minions/"+name, value)
		require.NoError(t, err)
	}
	require.NoError(t, poll(t.Context(), "the controller manager", func() error {
		r.ensureControllerManager(t)
		for _, n := range r.listNodes(t) {
			if slices.Contains(n.Spec.Taints, taint{Key: notReadyTaint}) {
				return errors.New("a Node is still tainted")
			}
		}
		return nil
	}))
}

type (
	taint         struct{ Key string }
	nodeCondition struct{ Type, Status string }
	nodeState     struct {
		Spec   struct{ Taints []taint }
		Status struct{ Conditions []nodeCondition }
	}
)

func (r *route) listNodes(t *testing.T) []nodeState {
	t.Helper()
	var list struct{ Items []nodeState }
	require.NoError(t, poll(t.Context(), "a list of the Nodes", func() error {
		return r.get(t.Context(), "/api/v1/nodes", &list)
	}))
	return list.Items
}

// countNotReady returns how many Nodes have been marked since registerNodes. The marks
// remain, because a heartbeat does not update the Node's status.
func (r *route) countNotReady(t *testing.T) int {
	t.Helper()
	count := numHealthyNodes
	for _, n := range r.listNodes(t) {
		if slices.Contains(n.Status.Conditions, nodeCondition{Type: "Ready", Status: "True"}) {
			count--
		}
	}
	return count
}

// countRelists returns how often kube-apiserver has filled the cache of a resource.
func (r *route) countRelists(t *testing.T) int {
	t.Helper()
	return int(parallax.Sum(apiServerMetrics(t, r.controlPlane), "apiserver_watch_cache_initializations_total"))
}

// createConfigMap sends one request, without retries.
func (c *apiClient) createConfigMap(ctx context.Context, _ int) error {
	configMap := object{"metadata": object{"generateName": "probe-"}}
	status, body, err := c.send(ctx, http.MethodPost, defaultConfigMapsPath, configMap)
	if err == nil && status != http.StatusCreated {
		err = fmt.Errorf("status %d: %s", status, body)
	}
	return err
}
