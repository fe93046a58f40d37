package kubernetes

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const (
	scrapeMetrics = "curl -sf http://127.0.0.1:23794/metrics"

	// proxyEtcdctl uses the node's proxy.
	proxyEtcdctl = "etcdctl --endpoints=https://127.0.0.1:23790 --cacert=/etc/kubernetes/pki/etcd/ca.crt " +
		"--cert=/etc/kubernetes/pki/etcd/healthcheck-client.crt --key=/etc/kubernetes/pki/etcd/healthcheck-client.key "

	// lostNode has no kubelet, so nothing writes it again after it is lost.
	lostNode    = "worker-1"
	lostNodeKey = "/registry/minions/" + lostNode
)

// Each step continues from the state that the previous step has left. That state is all on the nodes,
// so a run can be resumed on a kept cluster.
func testService(t *testing.T) {
	for _, step := range []struct {
		name string
		run  func(*testing.T)
	}{
		{"Prepare", testPrepare},
		{"WayIn1", cp1.wayIn},
		{"WayIn2", cp2.wayIn},
		{"WayIn3", cp3.wayIn},
		{"AllNodesDone", testAllNodesDone},
		{"FailedGeneration", testFailedGeneration},
		{"SecondAddress", testSecondAddress},
		{"Dashboard", testDashboard},
		{"KubeadmUpgrade", testKubeadmUpgrade},
		{"EtcdUpgrade", testEtcdUpgrade},
		{"Reboot", testReboot},
		{"Failover", testFailover},
		{"RollingRestart", testRollingRestart},
		{"Certificates", testCertificates},
		{"Upgrade", testUpgrade},
		{"Crash", testCrash},
		{"RestartWithManyPods", testRestartWithManyPods},
		{"ResetNode", testResetNode},
		{"AddNode", testAddNode},
		{"PowerFailure", testPowerFailure},
		{"RepairBehindProxy", testRepairBehindProxy},
		{"RepairDeadMemberBehindProxy", testRepairDeadMemberBehindProxy},
		{"StaleCache", testStaleCache},
		{"LostNode", testLostNode},
		{"RepairBehindSilentProxy", testRepairBehindSilentProxy},
		{"WayOutAfterReboot", testWayOutAfterReboot},
		{"WayOutWithDeadProxy", testWayOutWithDeadProxy},
		{"WayOut", testWayOut},
		{"Uninstall", testUninstall},
	} {
		if !t.Run(step.name, step.run) {
			return
		}
	}
}

// The configuration names only the local member, so the proxy has to discover the others.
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

// A renewal overwrites the files, whereas a regeneration creates new files.
func testCertificates(t *testing.T) {
	const metric = "parallax_tls_certificate_expiry_timestamp_seconds"
	replace := func(script string) {
		before, err := parallax.ParseMetrics([]byte(cp1.run(t, scrapeMetrics, metric) + "\n"))
		require.NoError(t, err)
		// Expiry times are in whole seconds, and the new certificates must have later ones.
		cp1.waitFor(t, "((EPOCHSECONDS > $(stat -c %Y /etc/kubernetes/pki/etcd/healthcheck-client.crt)))")
		cp1.run(t, script)
		for _, role := range []string{`role="listener"`, `role="etcd_client"`} {
			cp1.waitFor(t, fmt.Sprintf(`%s | awk '/^%s.*%s.*leaf/ && $2 > %f'`,
				scrapeMetrics, metric, role, parallax.Sum(before, metric, role, `type="leaf"`)), metric)
		}
		cp1.run(t, proxyEtcdctl+"endpoint health") // on a new connection
	}

	pid := cp1.run(t, proxyPID)
	result := probeAPI(t, cp1, func() {
		replace(runbookPage.block(t, "kubeadm certs renew"))
		replace(`for name in server healthcheck-client; do
			mv /etc/kubernetes/pki/etcd/$name.{crt,key} .
			kubeadm init phase certs etcd-$name --config /etc/kubeadm.yaml
		done`)
	})
	t.Logf("renewed and regenerated certificates: %v", result)
	require.Empty(t, result.failures)
	require.Equal(t, pid, cp1.run(t, proxyPID), "the proxy was restarted")
	checkNothingWithheld(t, cp1)
}

func testCrash(t *testing.T) {
	apiServer := cp2.containerID(t, "kube-apiserver")
	t.Logf("three crashes of Parallax: %v", probeAPI(t, cp2, func() {
		// The Go runtime handles the first two signals like a panic, and exits with 2.
		for _, signal := range []string{"QUIT", "SEGV", "KILL"} {
			pid := cp2.run(t, proxyPID)
			cp2.run(t, "kill -"+signal+" "+pid)
			cp2.waitFor(t, "test ! -e /proc/"+pid+"; parallax status --probe ready")
			cp2.waitFor(t, localKubectl+"create configmap crash-$SRANDOM")
			cp2.waitForAPIServer(t)
		}
	}))
	require.Equal(t, apiServer, cp2.containerID(t, "kube-apiserver"), "kube-apiserver was restarted")
	checkAllConsistent(t)
}

// The kubelet's default limit is 110 Pods. Their mounts slow down the start of the service.
func testRestartWithManyPods(t *testing.T) {
	allowWorkloads(t)
	cp2.run(t, `kubectl create deployment many --image=local.invalid/pause:3.10.1 --replicas=0
		kubectl patch deployment many -p '{"spec": {"replicas": 100, "template": {"spec":
			{"nodeName": "cp2", "terminationGracePeriodSeconds": 0}}}}'`)
	cp2.cleanUp(t, `kubectl delete --ignore-not-found deployment many; test -z "$(crictl pods -q --name many-)"`)
	cp2.waitFor(t, "kubectl rollout status deployment/many --timeout=1m")
	t.Logf("the node has %s mounts", cp2.run(t, "wc -l </proc/1/mountinfo"))

	result := probeAPI(t, cp2, func() {
		cp2.run(t, "systemctl restart parallax")
		cp2.waitFor(t, "parallax status", consistent, protected)
	})
	t.Logf("a restart with 100 Pods: %v", result)
	cp2.run(t, "systemctl show --value --property=NRestarts parallax", "^0$")
}

// Each proxy has to start before any member does. This is also cp2's first reboot since it joined.
func testPowerFailure(t *testing.T) {
	t.Logf("power failure of all nodes: %v", probeAPI(t, cp2, func() {
		for _, action := range []string{"halt", "boot"} {
			for _, n := range nodes {
				runClusterScript(t, action, string(n))
			}
		}
		waitForControlPlane(t)
	}))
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

	// A log may have the incidents of earlier steps, or still be empty after a restart.
	readLog := make(map[node]string)
	for _, n := range nodes {
		last := n.run(t, `parallax log -o json --tail 1 | grep -oP '"seq":\K\d+' || echo 0`)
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

// avoidMember restarts the proxy on n until it has no client on the given member.
// Watches that failed over in an earlier step would otherwise still be there.
func avoidMember(t *testing.T, n, member node) {
	t.Helper()
	for range maxAttempts {
		n.run(t, "systemctl restart parallax")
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
	n.run(t, "crictl config --set timeout=60") // the default of 2 s is too short on a busy machine
	n.cleanUp(t, "crictl config --set timeout=2")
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

	// The three proxies raise one alert, which sends the operator to a node and not to a Pod.
	startPrometheus(t, nodes...)
	cp1.waitFor(t, promQuery(`count(ALERTS{alertname="ParallaxMemberDivergent", member_name="cp3"})`), `,"1"\]`)
	require.NotContains(t, cp1.waitFor(t, prometheusAPI+"alerts", `on cp\d +to see what differs`), "in Pod")
}
