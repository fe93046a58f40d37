package kubernetes

import (
	"bytes"
	"encoding/base64"
	"errors"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
)

const (
	repairComplete = `Repair complete`
	listManifests  = "cksum /etc/kubernetes/manifests/*; test ! -e /etc/kubernetes/parallax-repair"
	kubeadmDB      = "/var/lib/etcd/member/snap/db"
	destroyDB      = "dd if=/dev/zero of=" + kubeadmDB + " bs=64k count=1 conv=notrunc"
)

// answering returns a script that runs command in a terminal, and types the answers.
func answering(command string, answers ...string) string {
	return "script -qec \"" + command + "\" /dev/null <<<'" + strings.Join(answers, "\n") + "'"
}

// editMember calls edit while the static Pod's etcd is stopped.
func editMember(t *testing.T, n node, edit func()) {
	t.Helper()
	n.run(t, "systemctl stop kubelet; crictl stop --timeout 30 "+n.containerID(t, "etcd"))
	edit()
	n.run(t, "systemctl start kubelet")
}

func testRepairLeader(t *testing.T) {
	skipUnlessControlPlaneHasIssue18667(t)
	manifests := cp3.run(t, listManifests)
	cp3.runFailing(t, divergingTxn("/key")+localEtcdctl+"txn", "future revision")
	cp3.run(t, lostTxn("/key")+localEtcdctl+"txn", "SUCCESS")

	// The command has --keep if the members still count the raft snapshots with which they joined.
	remove := suggestedCommand(t, cp1, "parallax check", "parallax repair remove ")
	if strings.Contains(remove, "--manual") {
		t.Fatalf("check suggests %q, although a repair can control kubeadm", remove)
	}
	cp1.run(t, "! "+remove+" --yes", "run the command on the host of cp3")
	cp1.run(t, "! parallax repair remove --yes", "not found to differ")

	cp3.run(t, "! "+answering(remove, "cp3", "n"), "stays stopped")
	cp3.run(t, "! pgrep -x kube-apiserver")
	start := time.Now()
	cp3.run(t, "parallax repair undo --yes")
	t.Logf("undo took %.0f s", time.Since(start).Seconds())
	cp3.run(t, localKubectl+"get node cp3")
	cp3.run(t, localEtcdctl+"get /lost", "^value$")

	id := cp3.run(t, localEtcdctl+"member list | awk -F, '/cp3/ {print $1}'")
	cp3.waitFor(t, localEtcdctl+"--endpoints "+etcdEndpoints+" move-leader "+id)
	start = time.Now()
	output := cp3.run(t, answering(remove, "cp3", "y"), "is now the leader", "^LOST WRITES:")
	cp3.run(t, "cat /var/lib/parallax-repair/*/lost-writes-*", base64.StdEncoding.EncodeToString([]byte("/lost")))
	output += "\n" + cp3.run(t, answering("parallax repair rejoin", "y"), repairComplete)
	t.Logf("the repair took %.0f s, and printed %d lines:\n%s",
		time.Since(start).Seconds(), strings.Count(output, "\n")+1, output)
	checkNodeRepaired(t, cp3, manifests)
}

// killedAt returns a script that kills a repair command when it begins a phase.
func killedAt(command, phase string) string {
	return `exec 3< <(exec ` + command + ` 2>&1); pid=$!
		while read -r line <&3; do
			echo "$line"
			[[ $line != *"] ` + phase + `"* ]] || break
		done
		kill -KILL $pid
		flock /var/lib/parallax-repair true`
}

// The proxy on cp3 sends kube-apiserver to the other members, so the repair must not disturb it.
func testRepairBehindProxy(t *testing.T) {
	skipUnlessControlPlaneHasIssue18667(t)
	const (
		remove = "parallax repair remove --yes --keep=cp1,cp2"
		rejoin = "parallax repair rejoin --yes"
	)
	// etcd drops writes while it transfers the leadership.
	id := cp1.run(t, localEtcdctl+"member list | awk -F, '/cp1/ {print $1}'")
	cp1.waitFor(t, localEtcdctl+"--endpoints "+etcdEndpoints+" move-leader "+id)
	manifests, apiServer := cp3.run(t, listManifests), cp3.containerID(t, "kube-apiserver")
	t.Logf("divergence: %v", probeAPI(t, cp3, func() {
		cp3.runFailing(t, divergingTxn("/behind-proxy")+localEtcdctl+"txn", "future revision")
		cp3.waitFor(t, countConnections("127.0.0.1"), "^0$")
		cp3.waitFor(t, remove+" --dry-run", "Leave this node's kube-apiserver running")
	}))

	result := probeAPI(t, cp3, func() {
		t.Log(cp3.run(t, killedAt(remove, "Stop cp3"), "kube-apiserver keeps running"))
		t.Log(cp3.run(t, remove, "has been removed"))
		t.Log(cp3.run(t, killedAt(rejoin, "Start cp3")))
		t.Log(cp3.run(t, rejoin, repairComplete))
	})
	t.Logf("interrupted and repeated repair: %v", result)
	for _, err := range result.failures {
		t.Errorf("an API request failed: %v", err)
	}
	if cp3.containerID(t, "kube-apiserver") != apiServer {
		t.Error("kube-apiserver was restarted")
	}
	checkNodeRepaired(t, cp3, manifests)
	for _, n := range nodes {
		n.waitFor(t, "parallax status", consistent)
	}
}

// A proxy whose status cannot be read is not trusted, although it still serves kube-apiserver.
// This step repairs the damage that testStaleCache has done.
func testRepairBehindSilentProxy(t *testing.T) {
	const (
		remove = "parallax repair remove --yes --keep=cp1,cp2"
		rule   = " OUTPUT -o lo -p tcp --dport 23791 -j DROP"
	)
	manifests := cp3.run(t, listManifests)
	cp3.run(t, "iptables -I"+rule)
	t.Log(cp3.run(t, killedAt(remove, "Stop cp3"), "kube-apiserver has to stop"))
	cp3.run(t, "iptables -D"+rule)
	cp3.run(t, remove, "has been removed")
	cp3.run(t, "! pgrep -x kube-apiserver")
	cp3.run(t, "parallax repair rejoin --yes", repairComplete)
	checkNodeRepaired(t, cp3, manifests)
	cp3.run(t, getLostNode)

	editMember(t, cp3, func() {
		cp3.run(t, "sed -i s/InitialCorruptCheck=false/InitialCorruptCheck=true/ /etc/kubernetes/manifests/etcd.yaml")
	})
	cp3.waitFor(t, localEtcdctl+"endpoint health")
	for _, n := range nodes {
		n.waitFor(t, "parallax status", consistent)
	}
}

// After a power cut, cp1's database is garbage. The operator only runs what Parallax prints on cp1.
func testRepairDeadMemberBehindProxy(t *testing.T) {
	manifests := cp1.run(t, listManifests)
	runClusterScript(t, "halt", string(cp1))
	db, err := os.OpenFile(cp1.hostPath(kubeadmDB), os.O_WRONLY, 0)
	require.NoError(t, err)
	_, err = db.Write(bytes.Repeat([]byte("garbage!"), 8<<10))
	require.NoError(t, errors.Join(err, db.Close()))
	runClusterScript(t, "boot", string(cp1))
	cp1.waitFor(t, "crictl logs $(crictl ps --all --latest --quiet --name '^etcd$')", "invalid database")
	cp1.waitForAPIServer(t)
	apiServer := cp1.containerID(t, "kube-apiserver")

	printed := func(output, subcommand string) string {
		command := regexp.MustCompile(`(?m)^ *(parallax ` + subcommand + `.*)`).FindStringSubmatch(output)
		require.NotNil(t, command, output)
		require.NotRegexp(t, "--endpoints|--cacert", command[1])
		return command[1]
	}
	result := probeAPI(t, cp1, func() {
		status := cp1.waitFor(t, "! parallax status", "^ *parallax check")
		check := cp1.run(t, "! "+printed(status, "check"), "uses\\s+the\\s+other\\s+voters")
		require.NotContains(t, check, "An endpoint could not be used")
		printed(cp1.run(t, "! parallax check --config "+configFile), "repair remove")
		remove := cp1.run(t, printed(check, "repair remove")+" --yes", `database\s+is\s+damaged`)
		rejoin := cp1.run(t, printed(remove, "repair rejoin")+" --yes", repairComplete, `kept\s+its\s+caches`)
		t.Log(strings.Join([]string{status, check, remove, rejoin}, "\n\n"))
	})
	t.Logf("the repair of a member that does not start: %v", result)
	require.Empty(t, result.failures)
	require.Equal(t, apiServer, cp1.containerID(t, "kube-apiserver"), "kube-apiserver was restarted")
	checkNodeRepaired(t, cp1, manifests)
	for _, n := range nodes {
		n.waitFor(t, "parallax status", consistent)
	}
}

// adviceForDeadMember follows the checks from cp1, which has no proxy, to cp2, and returns the command
// that removes cp1.
func adviceForDeadMember(t *testing.T) string {
	t.Helper()
	cp1.run(t, "parallax check || echo exit=$?", "^exit=3$", `check\s+from\s+another\s+member's\s+host`)
	return cp2.waitFor(t, "(! parallax check) 2>&1 | grep -o 'parallax repair remove .*'")
}

func checkNodeRepaired(t *testing.T, n node, manifests string) {
	t.Helper()
	n.run(t, localKubectl+"get nodes")
	n.run(t, "parallax check --wait 1m", consistent, "3 members")
	n.run(t, "ls /var/lib/etcd/member.*/snap/db")
	if got := n.run(t, listManifests); got != manifests {
		t.Errorf("the repair changed the manifests from:\n%s\nto:\n%s", manifests, got)
	}
}

// Without data, the first node's etcd would create a cluster of its own.
func testRepairDeadMember(t *testing.T) {
	manifests := cp1.run(t, listManifests)
	editMember(t, cp1, func() { cp1.run(t, destroyDB) })
	cp1.reboot(t)
	cp1.run(t, adviceForDeadMember(t)+" --yes", "were NOT listed")

	cp1.reboot(t)
	cp1.run(t, "test ! -e /var/lib/etcd/member; ! pgrep -x etcd")
	cp1.run(t, "parallax repair rejoin --yes", repairComplete)
	checkNodeRepaired(t, cp1, manifests)
}

func testRepairSystemd(t *testing.T) {
	etcd, err := binary.Etcd(t.Context(), binary.Etcd36)
	require.NoError(t, err)
	for _, n := range nodes {
		n.writeFile(t, "etcd", readFile(t, etcd))
		n.run(t, `install etcd /usr/local/bin/; cp events.service /etc/systemd/system/
			systemctl daemon-reload; systemctl start --no-block events`)
		n.cleanUp(t, "systemctl stop events; rm -rf /var/lib/events*")
	}
	const (
		endpoints = " --endpoints http://127.0.0.1:3379"
		flags     = " --unit events" + endpoints
		remove    = "parallax repair remove" + flags
	)
	cp2.waitFor(t, "etcdctl put /first value"+endpoints)
	cp2.waitFor(t, "parallax check"+endpoints, consistent)
	unit := cp2.run(t, "systemctl cat events")
	cp2.runFailing(t, divergingTxn("/key")+"etcdctl txn"+endpoints, "future revision")
	cp2.run(t, lostTxn("/key")+"etcdctl txn"+endpoints, "SUCCESS")

	cp2.run(t, "! "+answering(remove, "cp2", "n"), "stays stopped")
	cp2.run(t, "! systemctl start events", "[Aa]ssertion")
	cp2.run(t, "parallax repair undo --yes"+flags)
	cp2.waitFor(t, "etcdctl get /lost"+endpoints, "^value$")

	cp2.run(t, remove+" --yes", "^/lost +1 ")
	cp2.run(t, "parallax repair rejoin --yes"+flags, repairComplete)
	if got := cp2.run(t, "systemctl cat events"); got != unit {
		t.Errorf("the repair changed the unit to:\n%s", got)
	}
	cp2.run(t, "systemctl restart events; parallax check --wait 1m"+endpoints, consistent, "3 members")
}

// divergingTxn returns the start of a pipeline for "etcdctl txn". Every member
// writes the key, except the one that serves the request (etcd issue 18667).
func divergingTxn(key string) string {
	return `printf '\nput ` + key + ` value\nget a --rev=1000000\n\n\n' | `
}

// skipUnlessControlPlaneHasIssue18667 skips a test that sends divergingTxn to the control plane's
// etcd. The tests that start their own members always use etcd 3.6.
func skipUnlessControlPlaneHasIssue18667(t *testing.T) {
	t.Helper()
	if version := binary.KubernetesEtcdVersion(); !binary.IsBefore(version, "3.7.0") {
		t.Skipf("the test needs etcd issue 18667, which the control plane's etcd %s has fixed", version)
	}
}

// lostTxn is like divergingTxn, but only a member without the key writes /lost.
func lostTxn(missingKey string) string {
	return `printf 'version("` + missingKey + `") = "0"\n\nput /lost value\n\n\n' | `
}

// repairStatefulSet follows the documentation to replace etcd-1, which alone has /lost.
func repairStatefulSet(t *testing.T) {
	defer startPortForwards(t, cp1, statefulSetPage.block(t, "port-forward pod/etcd-0"))()
	documented := func(text string) string {
		return "export PARALLAX_USER=root PARALLAX_PASSWORD=secret\n" +
			runbookPage.block(t, "12379") + "\n" +
			strings.ReplaceAll(runbookPage.block(t, text), "busybox", "local.invalid/pause:3.10.1")
	}
	// follow runs a repair command, and the documented action when it asks for one.
	follow := func(command, action string, patterns ...string) {
		cp1.writeFile(t, "action.sh", documented(action))
		cp1.run(t, documented(command)+` --yes --timeout 3m | while read -r line; do
			echo "$line"
			[[ $line != ACTION:* ]] || bash -e action.sh </dev/null
		done`, patterns...)
	}
	const describeKeptPods = "kubectl -n demo get pods etcd-0 etcd-2 -o jsonpath={..containerID}"
	before := cp1.run(t, describeKeptPods)

	cp1.run(t, documented("kubectl -n demo debug"))
	follow("repair remove --manual --member etcd-1", "set image", "were NOT listed")
	cp1.runFailing(t, documented("--file old-data"), "^/lost +1 ")
	follow("repair rejoin --manual --member etcd-1", "OnDelete", repairComplete)
	cp1.run(t, documented("rollout undo"))
	cp1.waitFor(t, statefulSetPage.block(t, "PARALLAX_PASSWORD=$("), consistent, "3 members")
	if cp1.run(t, describeKeptPods) != before {
		t.Error("the repair restarted a member that it keeps")
	}
}
