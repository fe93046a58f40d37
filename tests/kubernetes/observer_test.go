package kubernetes

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
)

// These patterns match the output of "parallax check" and "parallax status".
const (
	consistent = `^((Cluster )?\S+: )?CONSISTENT\b`
	divergent  = `^((Cluster )?\S+: )?DIVERGENT\b`
	paused     = `comparisons are paused`
)

func testCheck(t *testing.T) {
	for _, n := range nodes {
		n.run(t, "sudo parallax check", consistent, "cp1", "cp2", "cp3")
	}
}

func testCronJob(t *testing.T) {
	installCronJob(t)
	cp1.run(t, kubernetesPage.block(t, "create job"), consistent)
}

func installCronJob(t *testing.T) {
	t.Helper()
	cp1.run(t, kubernetesPage.block(t, "apply -k deploy/kubernetes/check"))
	cp1.cleanUp(t, "kubectl delete --ignore-not-found -k deploy/kubernetes/check")
}

func testSystemd(t *testing.T) {
	// With the shipped configuration, the service is an observer.
	cp1.run(t, "systemctl enable --now parallax")
	cp1.cleanUp(t, "systemctl disable --now parallax; rm -rf /var/lib/parallax")
	cp1.waitFor(t, "parallax status", consistent)
	checkPauseFile(t, cp1, "parallax status")
	cp1.run(t, "systemctl start parallax-check")
}

// checkPauseFile pauses and resumes the instance on n, whose status the given
// command prints.
func checkPauseFile(t *testing.T, n node, status string) {
	t.Helper()
	n.run(t, runbookPage.block(t, "touch /var/lib/parallax/paused"))
	n.waitFor(t, status+" || true", paused)
	n.run(t, "rm /var/lib/parallax/paused")
	waitUntilResumed(t, n, status)
}

func waitUntilResumed(t *testing.T, n node, status string) {
	t.Helper()
	n.waitFor(t, "out=$("+status+`); [[ $out != *"`+paused+`"* ]]`)
}

// The Prometheus operator does not run, but its schemas validate the objects.
func testMonitoring(t *testing.T) {
	operatorDir, err := binary.PrometheusOperator(t.Context())
	require.NoError(t, err)
	for _, name := range []string{"podmonitors.yaml", "servicemonitors.yaml", "prometheusrules.yaml"} {
		path := operatorDir + "/example/prometheus-operator-crd/monitoring.coreos.com_" + name
		cp1.writeFile(t, "crds/"+name, readFile(t, path))
	}
	cp1.run(t, "kubectl apply --server-side -f crds")
	cp1.cleanUp(t, "kubectl delete --ignore-not-found -f crds")
	for _, n := range nodes {
		n.waitFor(t, localKubectl+"get podmonitors,servicemonitors,prometheusrules")
	}

	const list = "kubectl -n kube-system get podmonitors,servicemonitors,prometheusrules -o name -l release="
	cp1.run(t, kubernetesPage.block(t, "apply -k deploy/kubernetes/monitoring"))
	cp1.cleanUp(t, "kubectl delete --ignore-not-found -k deploy/kubernetes/monitoring")
	require.Len(t, discoverTargets(t), len(nodes))
	cp1.run(t, list+"kube-prometheus-stack", "^podmonitor", "^servicemonitor", "^prometheusrule")
	cp1.run(t, kubernetesPage.block(t, "release=monitoring"))
	cp1.run(t, list+"monitoring", "^podmonitor", "^servicemonitor", "^prometheusrule")
	cp1.run(t, `helm template deploy/helm/parallax --set 'endpoints={http://etcd:2379}' \
		--set podMonitor.enabled=true,prometheusRule.enabled=true | kubectl create --dry-run=server -f -`,
		"^podmonitor", "^prometheusrule")
}

// installObserver returns the observer's node, once it has verified the members.
func installObserver(t *testing.T) node {
	t.Helper()
	cp1.run(t, kubernetesPage.block(t, "apply -k deploy/kubernetes/observer"))
	cp1.waitFor(t, observerStatus(t), consistent)
	name := cp1.run(t, "kubectl -n kube-system get pods -l parallax=observer -o jsonpath={..nodeName}", `^cp\d$`)
	return node(strings.TrimPrefix(name, "cp"))
}

func observerStatus(t *testing.T) string {
	t.Helper()
	return kubernetesPage.block(t, "exec deploy/parallax -- parallax status")
}

func testObserver(t *testing.T) {
	cp1.run(t, kubernetesPage.block(t, "PARALLAX_CLUSTER_NAME"))
	cp1.cleanUp(t, "kubectl -n kube-system delete --ignore-not-found configmap parallax")
	installCronJob(t)
	host := installObserver(t)
	cp1.cleanUp(t, "kubectl delete --ignore-not-found --cascade=foreground -k deploy/kubernetes/observer")
	other := cp1
	if host == cp1 {
		other = cp2
	}

	host.waitFor(t, "parallax status", consistent, "^Mode +observer")
	host.run(t, "parallax log")

	stop := startPortForwards(t, other, kubernetesPage.block(t, "port-forward"))
	other.waitFor(t, "curl -sf http://127.0.0.1:23792/v1/status", "prod-eu-3")
	stop()
	checkPauseFile(t, host, observerStatus(t))

	runClusterScript(t, "halt", string(host))
	haltedAt := time.Now()
	other.waitFor(t, localKubectl+"-n kube-system get pods -l parallax=observer "+
		"--field-selector 'spec.nodeName!="+host.name()+"'", "1/1 +Running")
	t.Logf("the observer was ready on another node %.0f s after the power failure", time.Since(haltedAt).Seconds())

	// The scheduler spreads Pods, so one of these would use the failed node.
	other.run(t, "for i in {1..6}; do kubectl -n kube-system create job --from=cronjob/parallax-check check-$i; done")
	placed := other.waitFor(t, "kubectl -n kube-system get pods -l job-name -o jsonpath={..nodeName}", `(cp\d ?){6}`)
	if strings.Contains(placed, host.name()) {
		t.Errorf("Jobs were placed on %s, although %s has failed", placed, host.name())
	}
	other.run(t, "kubectl -n kube-system delete jobs --all")

	runClusterScript(t, "boot", string(host))
	waitForControlPlane(t)
	other.waitFor(t, observerStatus(t), consistent)
}

// startPortForwards runs each line of commands in the background, and
// restarts it when it ends.
func startPortForwards(t *testing.T, n node, commands string) (stop func()) {
	t.Helper()
	for command := range strings.Lines(commands) {
		n.run(t, "systemd-run --slice=forwards --collect -p Restart=always -p RestartSec=3 "+
			"--setenv=KUBECONFIG "+command)
	}
	return func() { n.run(t, "systemctl stop forwards.slice") }
}
