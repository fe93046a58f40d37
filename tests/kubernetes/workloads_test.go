package kubernetes

import (
	"fmt"
	"strings"
	"testing"
)

const enforceRestricted = " pod-security.kubernetes.io/enforce=restricted"

// testExternalEtcd runs the chart and the sidecar with mutual TLS. The control
// plane's own etcd serves as the external cluster.
func testExternalEtcd(t *testing.T) {
	allowWorkloads(t)
	createVolumes(t, "external", 1)
	placeholders := strings.NewReplacer("REGISTRY", registry, "https://etcd.example:2379", etcdEndpoints, "CLONE", "..")
	documented := func(p page, text string) string { return placeholders.Replace(p.block(t, text)) }
	const kubectl = "kubectl -n parallax "

	cp1.run(t, `cp /etc/kubernetes/pki/etcd/{ca.crt,server.crt,server.key} .
		cp /etc/kubernetes/pki/apiserver-etcd-client.crt tls.crt
		cp /etc/kubernetes/pki/apiserver-etcd-client.key tls.key`)
	cp1.run(t, documented(chartPage, "--namespace parallax"))
	cp1.cleanUp(t, "kubectl delete namespace parallax --wait=false")
	cp1.run(t, "kubectl label --warnings-as-errors namespace parallax"+enforceRestricted)
	cp1.run(t, kubectl+`create secret tls server --cert server.crt --key server.key
		helm -n parallax get values parallax -o yaml | helm -n parallax install proxy deploy/helm/parallax -f - \
			--set mode=proxy,proxy.replicas=1,persistence.enabled=false \
			--set 'proxy.tls.allowedCommonNames={kube-apiserver-etcd-client}' \
			--set proxy.tls.secretName=server,proxy.tls.clientCA.secretName=parallax-etcd`)
	cp1.run(t, documented(sidecarPage, "PARALLAX_ENDPOINTS"))
	cp1.writeFile(t, "sidecar/kustomization.yaml",
		readFile(t, "testdata/sidecar/kustomization.yaml")+documented(sidecarPage, "components:"))
	cp1.run(t, kubectl+"apply -k sidecar")

	statuses := []string{
		kubectl + "exec parallax-0 -- parallax status",
		kubectl + "exec proxy-parallax-0 -- parallax status",
		kubectl + "exec deploy/client -c parallax -- parallax status",
	}
	for _, status := range statuses {
		cp1.waitFor(t, status, consistent)
	}

	t.Run("ProxyRequiresCertificate", func(t *testing.T) {
		service := cp1.run(t, kubectl+"get service proxy-parallax -o jsonpath={.spec.clusterIP}")
		curl := "curl -sS --cacert ca.crt --resolve cp1:2379:" + service + " https://cp1:2379/version"
		cp1.waitFor(t, curl+" --cert tls.crt --key tls.key", "etcdserver")
		cp1.run(t, "! "+curl)
	})
	t.Run("SidecarStartsFirst", func(t *testing.T) {
		cp1.waitFor(t, kubectl+"exec deploy/client -c client -- "+
			"etcdctl --endpoints 127.0.0.1:23790 get --keys-only /registry/minions/cp1", "^/registry/minions/cp1$")
		const logs = kubectl + "logs deploy/impatient -c client"
		cp1.waitFor(t, logs, "^(connected|refused)$")
		cp1.run(t, logs, "^connected$")
	})
	t.Run("Pause", func(t *testing.T) {
		cp1.run(t, strings.ReplaceAll(runbookPage.block(t, "configmap parallax-pause"), "NAMESPACE", "parallax"))
		for _, status := range statuses {
			cp1.waitFor(t, status+" || true", paused)
		}
		cp1.run(t, kubectl+"delete configmap parallax-pause")
		for _, status := range statuses {
			waitUntilResumed(t, cp1, status)
		}
	})
	t.Run("SidecarIsReadyWithoutEtcd", func(t *testing.T) {
		cp1.run(t, kubectl+`patch configmap parallax -p '{"data": {"PARALLAX_ENDPOINTS": "https://127.0.0.1:1"}}'`)
		cp1.run(t, kubectl+"rollout restart deploy/client; "+kubectl+"rollout status deploy/client --timeout=2m")
		cp1.waitFor(t, statuses[2]+" || true", "cannot reach the cluster")
		cp1.run(t, kubectl+"get deploy/client -o jsonpath={.status.readyReplicas}", "^1$")
	})
}

// testStatefulSet follows docs/statefulset.md, and then makes a member diverge.
func testStatefulSet(t *testing.T) {
	allowWorkloads(t)
	createVolumes(t, "demo", 6)
	const (
		kubectl = "kubectl -n demo "
		etcdctl = kubectl + "exec -i etcd-1 -- etcdctl "
		asRoot  = etcdctl + "--user root:secret "
		image   = "IMAGE=" + registry + "/parallax:v0.0.0-dev\n"
	)
	cp1.run(t, "kubectl create namespace demo; "+kubectl+"apply -f etcd.yaml")
	cp1.cleanUp(t, "kubectl delete namespace demo --wait=false")
	cp1.run(t, kubectl+"rollout status statefulset/etcd")
	cp1.waitFor(t, etcdctl+"--endpoints etcd:2379 put /routes/0 value")

	basicRun := image + statefulSetPage.block(t, `--image="$IMAGE" -- check`)
	readResult := statefulSetPage.block(t, "logs parallax-check")
	cp1.run(t, basicRun)
	cp1.run(t, readResult, consistent)
	cp1.run(t, "kubectl label namespace demo"+enforceRestricted)
	cp1.run(t, etcdctl+"user add root:secret; "+etcdctl+"auth enable")
	cp1.run(t, image+statefulSetPage.block(t, "--overrides"))
	cp1.run(t, readResult, consistent)
	cp1.runFailing(t, basicRun, "violates PodSecurity")

	stop := startPortForwards(t, cp1, statefulSetPage.block(t, "port-forward pod/etcd-0"))
	cp1.waitFor(t, statefulSetPage.block(t, "PARALLAX_PASSWORD=$("), consistent)
	stop()

	cp1.run(t, strings.ReplaceAll(chartPage.block(t, "-n demo"), "REGISTRY", registry))
	cp1.run(t, `helm -n demo get values parallax -o yaml >values.yaml
		helm -n demo install daily deploy/helm/parallax -f values.yaml --set mode=cronjob
		members=$(echo http://etcd-{0,1,2}.etcd-headless:2379 | tr ' ' ,)
		helm -n demo install proxy deploy/helm/parallax -f values.yaml --set mode=proxy --set "endpoints={$members}"`)
	const runJob = "helm -n demo get notes daily | grep '^  kubectl' | bash -e"
	cp1.run(t, runJob, consistent)
	instances := []string{"parallax-0", "proxy-parallax-0", "proxy-parallax-1"}
	for _, pod := range instances {
		cp1.waitFor(t, kubectl+"exec "+pod+" -- parallax status", consistent)
		checkNoFindings(t, cp1, kubectl+"exec "+pod+" -- parallax log")
	}
	cp1.waitFor(t, asRoot+"--endpoints proxy-parallax:2379 put /routes/0 changed")
	cp1.runFailing(t, etcdctl+"--endpoints proxy-parallax:2379 get /routes/0", "user name is empty")

	cp1.runFailing(t, divergingTxn("/routes/1")+asRoot+"txn", "future revision")
	for _, pod := range instances {
		waitForMissingKey(t, cp1, kubectl+"exec "+pod+" -- parallax log", "/routes/1", "etcd-1")
	}
	cp1.run(t, runJob, divergent+".*etcd-1")
	for range 6 {
		cp1.run(t, asRoot+"--endpoints proxy-parallax:2379 get /routes/1", "^value$")
	}
	const inObserver = kubectl + "exec parallax-0 -- "
	cp1.runFailing(t, inObserver+suggestedCommand(t, cp1, inObserver+"parallax status", "parallax check"), "etcd-1")

	cp1.run(t, lostTxn("/routes/1")+asRoot+"txn", "SUCCESS")
	t.Run("Repair", repairStatefulSet)
}

// createVolumes creates PersistentVolumes, because the cluster has no provisioner.
func createVolumes(t *testing.T, prefix string, count int) {
	t.Helper()
	for i := range count {
		nodes[i%len(nodes)].run(t, fmt.Sprintf(`mkdir -p /var/volumes
			dir=$(mktemp -d -p /var/volumes)
			sed "s|PREFIX|%s|; s|DIR|$dir|; s|NODE|$HOSTNAME|" volume.yaml | kubectl create -f -`, prefix))
	}
}
