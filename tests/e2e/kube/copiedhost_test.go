package kube

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/pkg/safefile"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
)

// The tests in this file run a kubeadm node in a network namespace, and the other members in a second
// namespace. A copy of the node has the same files and another address.

const (
	originalIP = "192.0.2.1"
	newIP      = "192.0.2.99"

	localMemberURL = "https://127.0.0.1:2379"
	originalKey    = "/registry/original"

	// attemptTimeout is several times as long as a failover takes. A slow machine can only make an
	// attempt fail, and every attempt that has to succeed is repeated.
	attemptTimeout = 3 * time.Second
)

func TestCopiedHost_NeverReachesOriginal(t *testing.T) {
	t.Parallel()
	if !inOwnNetworks(t) {
		return
	}
	n := startNetworkedNode(t)
	snapshot := filepath.Join(t.TempDir(), "backup.db")
	require.NoError(t, n.member.SaveSnapshot(t.Context(), snapshot))
	revision := n.readOriginal().Header.Revision
	n.becomeCopy()

	assertCutOff := func(situation string) {
		t.Helper()
		require.Error(t, n.send(clientv3.OpDelete(originalKey), clientv3.OpPut("/copy", "v")), situation)
		assert.Equal(t, revision, n.readOriginal().Header.Revision, "%s: the original's revision", situation)
		assert.Empty(t, n.check().Members, "%s: the members that a check has found", situation)
	}

	// The second start shows that the first has not saved the copy's address as the original's.
	for i := range 2 {
		n.restartService()
		assertCutOff(fmt.Sprintf("start %d, with the member down", i+1))
		assert.True(t, n.isTakenForCopy(), "the warning in the status")
	}

	restored := n.restoreLocally(snapshot, revision)
	n.mustSend(clientv3.OpDelete(originalKey), clientv3.OpPut("/copy", "v"))
	assert.Equal(t, revision, n.readOriginal().Header.Revision, "after the restore: the original's revision")
	written, err := restored.Client().Get(t.Context(), "/copy")
	require.NoError(t, err)
	require.Len(t, written.Kvs, 1, "the copy's own cluster must have the write")
	checked := n.check()
	require.Len(t, checked.Members, 1)
	assert.Equal(t, restored.Name, checked.Members[0].Name)
	harness.Eventually(t, "the warning to end", func() bool { return !n.isTakenForCopy() })

	require.NoError(t, restored.Kill())
	assertCutOff("with the restored member down")
	n.restartService()
	assertCutOff("after a restart, with the restored member down")
}

func TestCopiedHost_OriginalStillFailsOver(t *testing.T) {
	t.Parallel()
	if !inOwnNetworks(t) {
		return
	}
	n := startNetworkedNode(t)

	t.Log("the member dies")
	require.NoError(t, n.member.Kill())
	n.requireFailover()

	t.Log("the proxy restarts")
	n.restartService()
	n.requireFailover()
	assert.NotContains(t, n.service.output.String(), "copy")

	t.Log("the address appears after the proxy has started")
	n.stopService()
	n.mustRun("ip address flush dev eth0")
	n.restartService()
	n.setAddress(originalIP)
	n.requireFailover()

	t.Log("the member is removed")
	require.NoError(t, n.member.Start(t.Context()))
	require.NoError(t, n.etcd.Remove(t.Context(), n.member))
	n.requireFailover()
	n.restartService()
	n.requireFailover()
}

// A real node with a new address and a dead member looks like a copy, so its operator needs advice.
func TestCopiedHost_IsToldHowToUseMembers(t *testing.T) {
	t.Parallel()
	if !inOwnNetworks(t) {
		return
	}
	n := startNetworkedNode(t)
	require.NoError(t, n.member.Kill())
	n.requireWriteReachesOriginal()

	// The proxy keeps running, as it does in a copy of a VM's memory.
	n.setAddress(newIP)
	harness.Eventually(t, "the warning in the status", n.isTakenForCopy)
	require.Error(t, n.send(clientv3.OpDelete(originalKey)))
	n.service.output.WaitUntil(t, "the warning in the log", regexp.MustCompile(`WARN.*copy.*--endpoints`).MatchString)
	for _, command := range []string{"parallax check", "parallax status"} {
		out := n.start(command)
		<-out.Done()
		assert.NotZero(t, out.ExitCode(), command)
		assert.Contains(t, out.output.String(), "copy", command)
		assert.Contains(t, out.output.String(), "--endpoints", command)
		assert.NotContains(t, out.output.String(), "quorum-lost", command)
	}

	endpoints := localMemberURL + "," + n.etcd.Members[1].ClientURL + "," + n.etcd.Members[2].ClientURL
	n.requireCheckOfOriginal(append(n.etcd.ClientFlags(), "--endpoints="+endpoints)...)
	n.mustRun(fmt.Sprintf("sed -i 's#^endpoints: .*#endpoints: [%s]#' %s", endpoints, serviceConfig))
	n.restartService()
	n.requireFailover()
}

// A member that works shows that its host belongs to the cluster. The same goes for a copied member that
// joins the original cluster, which is why the guide has the copy's etcd restored.
func TestCopiedHost_NewAddressIsAcceptedWithWorkingMember(t *testing.T) {
	t.Parallel()
	if !inOwnNetworks(t) {
		return
	}
	n := startNetworkedNode(t)
	n.stopService()
	require.NoError(t, n.member.Stop())
	n.setAddress(newIP)
	n.restartService()

	// The member keeps its advertised addresses, and itself opens the connections to its peers.
	n.member.Flags = []string{"--listen-client-urls=" + localMemberURL, "--listen-peer-urls=http://" + newIP + ":2380"}
	require.NoError(t, n.member.Launch(t.Context()))
	n.requireWriteReachesOriginal()
	harness.Eventually(t, "the proxy to save the new address", func() bool { return n.hasSaved(newIP) })
	require.False(t, n.isTakenForCopy())

	require.NoError(t, n.member.Kill())
	n.requireFailover()
	n.restartService()
	n.requireFailover()
}

// A file from before the proxy saved its host's addresses must not cost a node its failover.
func TestCopiedHost_PinWithoutAddressesIsOwn(t *testing.T) {
	t.Parallel()
	if !inOwnNetworks(t) {
		return
	}
	n := startNetworkedNode(t)
	n.stopService()
	pin, err := safefile.ReadState[map[string]json.RawMessage](n.pinPath(), config.PinField)
	require.NoError(t, err)
	oldFields := []string{"cluster_id", "voters", "revision", "raft_index", "endpoints", "lineage"}
	maps.DeleteFunc(pin, func(field string, _ json.RawMessage) bool { return !slices.Contains(oldFields, field) })
	require.NoError(t, safefile.WriteState(n.pinPath(), config.PinField, pin))

	require.NoError(t, n.member.Kill())
	n.setAddress(newIP)
	n.restartService()
	n.requireFailover()
}

func inOwnNetworks(t *testing.T) bool {
	t.Helper()
	testutil.RequireProgram(t, "nsenter")
	return harness.InOwnNetwork(t)
}

// A networkedNode is a kubeadm node whose interface eth0 leads to the other members.
type networkedNode struct {
	*kubeadmNode
	member  *cluster.Member // the node's own
	service nodeProcess
	// enterOthers is the prefix of a command that runs in the other members' network namespace.
	enterOthers []string
}

// startNetworkedNode starts three members, and the first one's proxy with the file from "parallax config
// kubeadm". It waits until the proxy has saved its host's and the other members' addresses.
func startNetworkedNode(t *testing.T) *networkedNode {
	t.Helper()
	n := &networkedNode{enterOthers: startOtherNetwork(t)}
	options := clusterOptions()
	options.ExtraSANs = []string{"127.0.0.1", originalIP, "192.0.2.2", "192.0.2.3"}
	options.Prepare = func(m *cluster.Member) error {
		ip := "192.0.2." + strings.TrimPrefix(m.Name, "m")
		m.ClientURL, m.PeerURL = loopback.URL("https", ip, 2379), loopback.URL("http", ip, 2380)
		switch m.Name {
		case "m1":
			m.Flags = []string{"--listen-client-urls=" + localMemberURL + "," + m.ClientURL}
		case "m2", "m3":
			m.Command = n.commandAmongOthers
		default: // see restoreLocally
			m.ClientURL, m.PeerURL = localMemberURL, loopback.URL("http", newIP, 2380)
		}
		return nil
	}
	etcd := cluster.StartT(t, options)
	n.kubeadmNode, n.member = newKubeadmNode(t, etcd, "127.0.0.1"), etcd.Members[0]
	_, err := etcd.Put(t.Context(), originalKey, "v")
	require.NoError(t, err)
	require.NoError(t, etcd.WaitApplied(t.Context()))

	n.mustRun(readBlock(t, kubeadmGuide, configBlock))
	n.service = n.startService()
	harness.Eventually(t, "the proxy to save the addresses", func() bool {
		return n.hasSaved(originalIP) && n.hasSaved(etcd.Members[1].ClientURL) && n.hasSaved(etcd.Members[2].ClientURL)
	})
	return n
}

// startOtherNetwork creates a network namespace, and links the test's own namespace to it. It returns
// the prefix of a command that runs there.
func startOtherNetwork(t *testing.T) (enter []string) {
	t.Helper()
	holder := exec.CommandContext(t.Context(), "cat")
	holder.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET}
	_, err := holder.StdinPipe()
	require.NoError(t, err)
	require.NoError(t, holder.Start())
	t.Cleanup(func() { _ = holder.Wait() }) // the context has killed it

	enter = []string{"nsenter", "--net", fmt.Sprint("--target=", holder.Process.Pid)}
	out, err := exec.Command("sh", "-ec", fmt.Sprintf(`
		ip link add eth0 up type veth peer name eth0 netns %[1]d
		ip address add %[3]s/24 dev eth0
		%[2]s ip link set lo up
		%[2]s ip link set eth0 up
		%[2]s ip address add 192.0.2.2/24 dev eth0
		%[2]s ip address add 192.0.2.3/24 dev eth0`,
		holder.Process.Pid, strings.Join(enter, " "), originalIP)).CombinedOutput()
	require.NoError(t, err, "%s", out)
	return enter
}

func (n *networkedNode) commandAmongOthers(etcdPath string, flags []string) ([]string, error) {
	return slices.Concat(n.enterOthers, []string{etcdPath}, flags), nil
}

func (n *networkedNode) setAddress(ip string) {
	n.Helper()
	n.mustRun("ip address flush dev eth0 && ip address add " + ip + "/24 dev eth0")
}

// becomeCopy moves the original member and its address to the other namespace, where the member goes on
// running. What remains is a host with the node's files and a new address, on which nothing runs.
func (n *networkedNode) becomeCopy() {
	n.Helper()
	n.stopService()
	require.NoError(n.T, n.member.Stop())
	n.setAddress(newIP)
	n.mustRun(strings.Join(n.enterOthers, " ") + " ip address add " + originalIP + "/24 dev eth0")
	n.member.Command = n.commandAmongOthers
	require.NoError(n.T, n.member.Launch(n.Context()))
}

// restoreLocally restores a snapshot with the runbook's flags, as a cluster with only this host's member.
func (n *networkedNode) restoreLocally(snapshot string, revision int64) *cluster.Member {
	n.Helper()
	m, err := n.etcd.Provision()
	require.NoError(n.T, err)
	etcdutl, err := binary.Etcdutl(n.Context())
	require.NoError(n.T, err)
	m.Flags = []string{"--initial-cluster=" + m.Name + "=" + m.PeerURL}
	out, err := exec.CommandContext(n.Context(), etcdutl, slices.Concat(
		[]string{"snapshot", "restore", snapshot, "--name=" + m.Name, "--data-dir=" + m.DataDir},
		[]string{"--initial-advertise-peer-urls=" + m.PeerURL}, m.Flags, cluster.RunbookRestoreFlags(revision),
	)...).CombinedOutput()
	require.NoError(n.T, err, "%s", out)
	require.NoError(n.T, m.Launch(n.Context()))
	return m
}

func (n *networkedNode) stopService() {
	n.Helper()
	require.NoError(n.T, n.service.Terminate(stopTimeout))
}

// restartService starts the proxy, after stopping it if it runs. It does not wait for a usable member.
func (n *networkedNode) restartService() {
	n.Helper()
	n.stopService()
	n.service = n.start(serviceCommand)
	harness.Eventually(n.T, "the proxy to start", func() bool {
		require.True(n.T, n.service.Running())
		_, exitCode := harness.RunParallax(n.T, "status", "--probe=live")
		return exitCode == 0
	})
}

func (n *networkedNode) pinPath() string {
	return filepath.Join(n.root, config.ServiceStateDir, config.PinFileName)
}

func (n *networkedNode) hasSaved(address string) bool {
	pin, _ := os.ReadFile(n.pinPath()) // missing at first
	return strings.Contains(string(pin), strconv.Quote(address))
}

func (n *networkedNode) isTakenForCopy() bool {
	status, _ := harness.RunReport(n.T, "status")
	return slices.ContainsFunc(status.Warnings, func(w report.Notice) bool { return w.Code == report.CodeCopiedHost })
}

// check runs "parallax check" on the node, and returns its report. It does not wait for a dead member.
func (n *networkedNode) check(flags ...string) *report.Report {
	n.Helper()
	n.run("parallax check --wait=0 --output=json " + strings.Join(flags, " ") + " >/var/lib/report.json")
	r, err := reporttest.Parse([]byte(n.readFile("/var/lib/report.json")))
	require.NoError(n.T, err)
	return r
}

// send sends one transaction through the proxy, as kube-apiserver's user.
func (n *networkedNode) send(ops ...clientv3.Op) error {
	ca := n.etcd.CA
	client, err := cluster.Connect([]string{serviceURL}, ca.ClientTLS(ca.Issue("kube-apiserver-etcd-client")))
	if err != nil {
		return err
	}
	defer func() { _ = client.Close() }()

	ctx, cancel := context.WithTimeout(n.Context(), attemptTimeout)
	defer cancel()
	_, err = client.Txn(ctx).Then(ops...).Commit()
	return err
}

func (n *networkedNode) mustSend(ops ...clientv3.Op) {
	n.Helper()
	harness.Eventually(n.T, "a write through the proxy", func() bool { return n.send(ops...) == nil })
}

// readOriginal reads originalKey from a member in the other namespace.
func (n *networkedNode) readOriginal() (resp *clientv3.GetResponse) {
	n.Helper()
	harness.Eventually(n.T, "a read from the original cluster", func() bool {
		ctx, cancel := context.WithTimeout(n.Context(), attemptTimeout)
		defer cancel()
		var err error
		resp, err = n.etcd.Members[1].Client().Get(ctx, originalKey)
		return err == nil
	})
	return resp
}

func (n *networkedNode) requireWriteReachesOriginal() {
	n.Helper()
	value := rand.Text()
	n.mustSend(clientv3.OpPut(originalKey, value))
	require.Equal(n.T, value, string(n.readOriginal().Kvs[0].Value))
}

// requireCheckOfOriginal requires that a check compares the two members in the other namespace.
func (n *networkedNode) requireCheckOfOriginal(flags ...string) {
	n.Helper()
	harness.Eventually(n.T, "a check of the other members", func() bool {
		members := slices.DeleteFunc(n.check(flags...).Members, func(m report.Member) bool {
			return m.Status == report.MemberUnreachable
		})
		return len(members) == 2
	})
}

// requireFailover requires that the proxy and a check use the other members, and that the status does
// not take the node for a copy.
func (n *networkedNode) requireFailover() {
	n.Helper()
	n.requireWriteReachesOriginal()
	n.requireCheckOfOriginal()
	require.False(n.T, n.isTakenForCopy())
}
