package kubernetes

import (
	"encoding/json"
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const (
	staticPodManifest = "deploy/kubernetes/kubeadm/parallax.yaml"
	scrapeMetrics     = "curl -sf http://127.0.0.1:23794/metrics"

	// proxyEtcdctl uses the node's static Pod.
	proxyEtcdctl = "etcdctl --endpoints=https://127.0.0.1:23790 --cacert=/etc/kubernetes/pki/etcd/ca.crt " +
		"--cert=/etc/kubernetes/pki/etcd/healthcheck-client.crt --key=/etc/kubernetes/pki/etcd/healthcheck-client.key "

	// lostNode has no kubelet, so nothing writes it again after it is lost.
	lostNode    = "worker-1"
	lostNodeKey = "/registry/minions/" + lostNode
)

// Each step continues from the state that the previous one has left.
func testStaticPod(t *testing.T) {
	cp1.run(t, `echo '{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "`+lostNode+`"}}' | kubectl apply -f -`)
	for _, step := range []struct {
		name string
		run  func(*testing.T)
	}{
		{"Install", testInstall},
		{"RouteTraffic", testRouteTraffic},
		{"Failover", testFailover},
		{"RollingRestart", testRollingRestart},
		{"RenewCertificates", testRenewCertificates},
		{"Upgrade", testUpgrade},
		{"Crash", testCrash},
		{"Reboot", testReboot},
		{"RepairBehindProxy", testRepairBehindProxy},
		{"RepairBehindSilentProxy", testRepairBehindSilentProxy},
		{"StaleCache", testStaleCache},
		{"LostNode", testLostNode},
		{"RollBack", testRollBack},
	} {
		if !t.Run(step.name, step.run) {
			return
		}
	}
}

// The static Pod must start while the observer still runs on the same node.
func testInstall(t *testing.T) {
	installObserver(t)
	for _, n := range nodes {
		n.run(t, kubernetesPage.block(t, "--cluster-name="))
		n.run(t, kubernetesPage.block(t, "/usr/local/sbin/parallax-back"))
	}
	cp1.waitFor(t, kubernetesPage.block(t, "parallax=static-pod"), "cp1 +1/1", "cp2 +1/1", "cp3 +1/1")
	for _, n := range nodes {
		n.waitFor(t, "parallax status", consistent, "Reported by the proxy", "^prod-eu-3: ")
	}
	cp1.waitFor(t, observerStatus(t), consistent)
	cp1.run(t, kubernetesPage.block(t, "delete -k deploy/kubernetes/observer"))
	checkPauseFile(t, cp1, "parallax status")
}

// writeManifest replaces the node's copy of the manifest with one that has the extra flags.
func writeManifest(t *testing.T, n node, extraFlags ...string) {
	t.Helper()
	const lastFlag = "--log-format=json"
	flags := strings.Join(append([]string{lastFlag}, extraFlags...), "\n        - ")
	manifest := readFile(t, repoRoot+"/"+staticPodManifest)
	n.writeFile(t, staticPodManifest, strings.Replace(manifest, lastFlag, flags, 1))
}

func testRouteTraffic(t *testing.T) {
	configureAPIServers(t, kubernetesPage.block(t, "name: etcd-servers-overrides"))
	regenerateAPIServer(t, cp1)
	t.Log(cp1.waitFor(t, "parallax status", consistent, "^Majority +active")) // the guide shows this output
	configureAPIServers(t, kubernetesPage.block(t, "name: etcd-servers,"))
	for _, n := range nodes {
		regenerateAPIServer(t, n)
		n.run(t, "pgrep -a kube-apiserver", `--etcd-servers=https://127.0.0.1:23790\b`)
		n.waitFor(t, scrapeMetrics, `^parallax_shadow_verified_writes_total\S* [1-9]`)
		checkNothingWithheld(t, n)
	}
	cp1.run(t, "parallax check", consistent)
}

// configureAPIServers replaces the apiServer section of kubeadm's configuration.
func configureAPIServers(t *testing.T, section string) {
	t.Helper()
	const kubectl = localKubectl + "-n kube-system "
	config := cp1.run(t, kubectl+"get configmap kubeadm-config -o jsonpath={.data.ClusterConfiguration}", "^apiServer:")
	config = regexp.MustCompile(`(?m)^apiServer:.*(\n .*)*`).ReplaceAllLiteralString(config, section)
	patch, err := json.Marshal(map[string]any{"data": map[string]string{"ClusterConfiguration": config}})
	require.NoError(t, err)
	cp1.writeFile(t, "patch.json", string(patch))
	cp1.run(t, kubectl+"patch configmap kubeadm-config --patch-file patch.json")
}

func regenerateAPIServer(t *testing.T, n node) {
	t.Helper()
	const describeEtcd = "pgrep -x etcd; cat /etc/kubernetes/manifests/etcd.yaml"
	before := n.run(t, describeEtcd)
	n.run(t, kubernetesPage.block(t, "kubeadm upgrade node"))
	n.waitForAPIServer(t)
	n.waitFor(t, scrapeMetrics, `^parallax_proxy_member_connections\S* [1-9]`)
	if after := n.run(t, describeEtcd); after != before {
		t.Errorf("kubeadm restarted or changed etcd on %s; before:\n%s\nafter:\n%s", n.name(), before, after)
	}
}

// The manifest names only the local member, so the proxy has to discover the others.
func testFailover(t *testing.T) {
	apiServer := cp2.containerID(t, "kube-apiserver")
	waitForLocalWrite(t, cp2)
	result := probeAPI(t, cp2, func() {
		editMember(t, cp2, func() {
			cp2.waitFor(t, countConnections("127.0.0.1"), "^0$")
			cp2.waitFor(t, localKubectl+"create configmap failover-$RANDOM")
			cp2.waitForAPIServer(t)
			cp2.run(t, "! pgrep -x etcd")
		})
		cp2.waitFor(t, localEtcdctl+"endpoint health")
		start := time.Now()
		waitForLocalWrite(t, cp2)
		t.Logf("requests returned %.0f s after the member was healthy", time.Since(start).Seconds())
	})
	t.Logf("failover and return: %v", result)
	if cp2.containerID(t, "kube-apiserver") != apiServer {
		t.Error("kube-apiserver was restarted")
	}
	checkAllConsistent(t)
}

// countConnections returns a script that prints how many connections the proxy relays to ip.
func countConnections(ip string) string {
	return scrapeMetrics + ` | awk '/^parallax_proxy_member_connections.*` + ip + `:/ {n += $NF} END {print n + 0}'`
}

// waitForLocalWrite waits until the member on n receives a write from the kube-apiserver
// on n. It recognizes the write by its size.
func waitForLocalWrite(t *testing.T, n node) {
	t.Helper()
	n.waitFor(t, countConnections("127.0.0.1"), "^[1-9]")
	n.waitFor(t, `received() {
			curl -sf http://127.0.0.1:2381/metrics |
				awk '/^etcd_network_client_grpc_received_bytes_total/ {printf "%d", $2}'
		}
		size=200000 name=large-$RANDOM
		head -c $size /dev/zero >large
		before=$(received)
		`+localKubectl+`create configmap $name --from-file=large
		after=$(received)
		`+localKubectl+`delete configmap $name --wait=false
		((after - before >= size))`)
}

func testRollingRestart(t *testing.T) {
	cp1.run(t, "kubectl apply -f web.yaml; kubectl rollout status deploy/web")
	cp1.cleanUp(t, "kubectl delete --ignore-not-found -f web.yaml")
	result := probeAPI(t, cp1, func() {
		for _, n := range nodes {
			n.waitFor(t, "kubectl set env deploy/web ROUND="+n.name())
			n.run(t, "crictl stop --timeout 30 "+n.containerID(t, "etcd"))
			n.waitFor(t, localEtcdctl+"endpoint health")
			n.waitFor(t, "kubectl rollout status deploy/web")
		}
	})
	t.Logf("rolling restart of etcd: %v", result)
	checkAllConsistent(t)
}

func checkAllConsistent(t *testing.T) {
	t.Helper()
	for _, n := range nodes {
		n.waitFor(t, "parallax status", consistent)
		checkNoFindings(t, n, "parallax log")
		checkNothingWithheld(t, n)
	}
}

// checkNothingWithheld checks that the proxy on n waits for a majority, and has withheld no
// response since it started.
func checkNothingWithheld(t *testing.T, n node) {
	t.Helper()
	const responses = scrapeMetrics + " | grep ^parallax_majority_responses_total"
	n.waitFor(t, responses, `result="protected"\S* [1-9]`)
	t.Logf("%s:\n%s", n.name(), n.run(t, responses, `result="withheld"\S* 0$`))
}

func testRenewCertificates(t *testing.T) {
	const metric = "parallax_tls_certificate_expiry_timestamp_seconds"
	before, err := parallax.ParseMetrics([]byte(cp1.run(t, scrapeMetrics, metric) + "\n"))
	require.NoError(t, err)
	cp1.run(t, runbookPage.block(t, "kubeadm certs renew"))
	for _, role := range []string{`role="listener"`, `role="etcd_client"`} {
		cp1.waitFor(t, fmt.Sprintf(`%s | awk '/^%s.*%s.*leaf/ && $2 > %f'`,
			scrapeMetrics, metric, role, parallax.Sum(before, metric, role, `type="leaf"`)), metric)
	}
	checkNothingWithheld(t, cp1)
}

func upgrade(t *testing.T, n node, extraFlags ...string) {
	t.Helper()
	writeManifest(t, n, extraFlags...)
	n.run(t, kubernetesPage.block(t, "parallax-upgrade "+staticPodManifest))
}

func testUpgrade(t *testing.T) {
	apiServer, proxy := cp1.containerID(t, "kube-apiserver"), cp1.containerID(t, "parallax")
	writeManifest(t, cp1, "--no-such-flag")
	cp1.runFailing(t, "TIMEOUT_SECONDS=15 parallax-upgrade "+staticPodManifest, "no-such-flag", "was not changed")
	writeManifest(t, cp1, "--client-cert-allowed-cn=other")
	cp1.runFailing(t, "parallax-upgrade "+staticPodManifest, "changes the client listener")
	if cp1.containerID(t, "parallax") != proxy {
		t.Error("an invalid manifest stopped the proxy")
	}

	// Some Pod must listen on the client port at all times.
	cp1.run(t, `rm -f port-was-closed; systemd-run --unit=port-check --same-dir \
		sh -c 'while sleep 0.2; do ss -Hltn sport 23790 | grep -q . || touch port-was-closed; done'`)
	result := probeAPI(t, cp1, func() { upgrade(t, cp1, "--cluster-name=upgraded") })
	t.Logf("upgrade of Parallax: %v", result)
	cp1.run(t, scrapeMetrics, `etcd_cluster="upgraded"`)

	// Kill the script while the standby is the only proxy, and run it again.
	resumed := probeAPI(t, cp1, func() {
		cp1.run(t, "parallax-upgrade "+staticPodManifest+` &
			while [ -e /etc/kubernetes/manifests/parallax.yaml ]; do kill -0 $!; sleep 0.02; done
			kill -KILL $!
			flock /run/parallax-upgrade.lock true`)
		upgrade(t, cp1, "--cluster-name=resumed")
	})
	t.Logf("interrupted and repeated upgrade: %v", resumed)
	cp1.run(t, scrapeMetrics, `etcd_cluster="resumed"`)

	cp1.run(t, "systemctl stop port-check")
	cp1.run(t, "! ls port-was-closed")
	for _, err := range append(result.failures, resumed.failures...) {
		t.Errorf("an API request failed: %v", err)
	}
	if cp1.containerID(t, "kube-apiserver") != apiServer {
		t.Error("kube-apiserver was restarted")
	}
	checkAllConsistent(t)
}

func testCrash(t *testing.T) {
	apiServer := cp2.containerID(t, "kube-apiserver")
	// The kubelet restarts a container immediately only the first time.
	for _, which := range []string{"first", "second"} {
		result := probeAPI(t, cp2, func() {
			cp2.run(t, "kill -KILL $(crictl inspect -o go-template --template '{{.info.pid}}' "+
				cp2.containerID(t, "parallax")+")")
			cp2.waitFor(t, "parallax status --probe ready")
			cp2.waitForAPIServer(t)
		})
		t.Logf("%s crash of Parallax: %v", which, result)
	}
	if cp2.containerID(t, "kube-apiserver") != apiServer {
		t.Error("kube-apiserver was restarted")
	}
	checkAllConsistent(t)
}

// With all nodes down, no kube-apiserver can help a kubelet to start Parallax.
func testReboot(t *testing.T) {
	for _, n := range nodes {
		runClusterScript(t, "halt", string(n))
	}
	start := time.Now()
	for _, n := range nodes {
		runClusterScript(t, "boot", string(n))
	}
	waitForControlPlane(t)
	t.Logf("every kube-apiserver was ready %.0f s after a power failure of all nodes", time.Since(start).Seconds())
	checkAllConsistent(t)
}

// kube-apiserver reads a single object from etcd, and a list from its cache.
const (
	getLostNode = localKubectl + "get node " + lostNode
	listNodes   = localKubectl + "get nodes"
)

// countCacheLoads prints how often the local kube-apiserver has filled its cache of Nodes.
const countCacheLoads = localKubectl + "get --raw=/metrics | " +
	`grep '^apiserver_watch_cache_initializations_total.*resource="nodes"'`

// maxAttempts limits the restarts that are meant to connect kube-apiserver to its local
// member. On a busy machine, a slow probe can send it to another one.
const maxAttempts = 3

// The member on cp3 loses a Node, and the kube-apiserver there lists from it. That cache
// must heal without a restart, and those on the other nodes must not be reloaded.
func testStaleCache(t *testing.T) {
	// The node controller's last change to a silent Node is this taint.
	cp1.waitFor(t, getLostNode+" -o jsonpath={.spec.taints}", `"NoExecute","key":"node.kubernetes.io/unreachable"`)
	cacheLoads := make(map[node]string)
	for _, n := range []node{cp1, cp2} {
		avoidMember(t, n, cp3)
		n.waitFor(t, listNodes, lostNode)
		cacheLoads[n] = n.waitFor(t, countCacheLoads)
	}

	// The logs also have the incidents of earlier steps.
	readLog := make(map[node]string)
	for _, n := range nodes {
		last := n.run(t, `parallax log -o json --tail 1 | grep -oP '"seq":\K\d+'`)
		readLog[n] = "parallax log -o json --after " + last
	}
	cp3.run(t, "touch /var/lib/parallax/paused")
	cp3.waitFor(t, scrapeMetrics, `^parallax_shadow_paused\S* 1$`)
	editMember(t, cp3, func() {
		require.NoError(t, fault.DeleteKey(cp3.hostPath(kubeadmDB), lostNodeKey))
		// A bug damages a member while it runs, and so after etcd's initial corruption check.
		cp3.run(t, "sed -i s/InitialCorruptCheck=true/InitialCorruptCheck=false/ /etc/kubernetes/manifests/etcd.yaml")
	})
	fillStaleCache(t, cp3)
	apiServer := cp3.containerID(t, "kube-apiserver")

	cp3.run(t, "rm /var/lib/parallax/paused")
	start := time.Now()
	cp3.waitFor(t, countConnections("127.0.0.1"), "^0$")
	t.Logf("the member had no clients %.1f s after the comparisons resumed", time.Since(start).Seconds())
	cp3.waitFor(t, localKubectl+"get --raw='/api/v1/nodes?resourceVersion=0'", lostNode)
	cp3.waitFor(t, listNodes, lostNode)
	t.Logf("the lists were correct after %.1f s", time.Since(start).Seconds())
	cp3.waitFor(t, readLog[cp3], `"drained"`, `"watches_reset"`)
	if cp3.containerID(t, "kube-apiserver") != apiServer {
		t.Error("kube-apiserver was restarted")
	}

	for n, before := range cacheLoads {
		if log := n.waitFor(t, readLog[n], `"drained"`); strings.Contains(log, `"watches_reset"`) {
			t.Errorf("%s reset its watches, although it had not used the member:\n%s", n.name(), log)
		}
		n.waitFor(t, listNodes, lostNode)
		if after := n.waitFor(t, countCacheLoads); after != before {
			t.Errorf("kube-apiserver on %s reloaded its cache: got %s, want %s", n.name(), after, before)
		}
	}
}

// avoidMember replaces the proxy on n with one that has no client on the given member.
// Watches that failed over in an earlier step would otherwise still be there.
func avoidMember(t *testing.T, n, member node) {
	t.Helper()
	for range maxAttempts {
		upgrade(t, n)
		n.waitFor(t, "parallax status", consistent)
		if n.run(t, countConnections(member.ip())) == "0" {
			return
		}
	}
	t.Fatalf("the proxy on %s keeps using the member on %s", n.name(), member.name())
}

// fillStaleCache restarts the control plane on n, so that it lists from its damaged member.
func fillStaleCache(t *testing.T, n node) {
	t.Helper()
	n.run(t, "echo timeout: 60 >>/etc/crictl.yaml") // the default of 2 s is too short on a busy machine
	for range maxAttempts {
		n.waitFor(t, proxyEtcdctl+"get --count-only -w fields "+lostNodeKey, `"Count" : 0$`)
		n.run(t, runbookPage.block(t, "kube-apiserver|kube-controller-manager"))
		n.waitForAPIServer(t)
		if !strings.Contains(n.waitFor(t, listNodes, "cp1"), lostNode) {
			return
		}
	}
	t.Fatalf("kube-apiserver on %s does not list from its local member", n.name())
}

// Every instance must report the Node that was lost in the previous step, and hide the loss.
func testLostNode(t *testing.T) {
	for _, n := range nodes {
		waitForMissingKey(t, n, "parallax log", lostNodeKey, "cp3")
		n.waitFor(t, scrapeMetrics, `^parallax_member_divergent{\S*member_name="cp3"\S* 1$`)
		n.waitFor(t, countConnections(cp3.ip()), "^0$")
		n.run(t, getLostNode)
	}
	cp3.waitFor(t, scrapeMetrics, `^parallax_endpoint_excluded_since\S*reason="divergent"\S* [1-9]`)

	t.Log(cp3.run(t, "parallax log", lostNodeKey))
	// The damage spreads with every write, and the short table has only ten keys.
	cp3.runFailing(t, "parallax check --verbose", divergent+".*cp3", lostNodeKey)
	cp3.runFailing(t, suggestedCommand(t, cp3, "parallax status", "parallax check")+" --verbose", "cp3", lostNodeKey)
}

// Without the proxy, the result depends on which kube-apiserver responds.
func testRollBack(t *testing.T) {
	// The script must also work if the node has booted without the proxy.
	cp3.run(t, "rm /etc/kubernetes/manifests/parallax.yaml")
	cp3.reboot(t)
	start := time.Now()
	for _, n := range []node{cp2, cp3} {
		n.run(t, "parallax-back")
	}
	for _, n := range []node{cp2, cp3} {
		n.waitFor(t, "pgrep -a kube-apiserver", `--etcd-servers=https://127.0.0.1:2379\b`)
		n.waitForAPIServer(t)
		t.Logf("kube-apiserver on %s was ready %.0f s after the rollback", n.name(), time.Since(start).Seconds())
		n.run(t, localEtcdctl+"endpoint health")
	}
	cp2.run(t, getLostNode)
	cp3.runFailing(t, getLostNode, "NotFound")
}
