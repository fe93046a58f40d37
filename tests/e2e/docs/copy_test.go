package docs

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/netfault"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestCopiedNode_LeavesOriginalUnchanged follows "Copy a node" in the kubeadm guide, on a copy that
// can reach the original members throughout. The copy runs on the same host as the original, so it has the
// original's IP address, and its proxy cannot tell that it is a copy. The controls each omit a step, and must
// reach the original cluster. TestCopiedHost_* in e2e/kube cover a copy with another address.
func TestCopiedNode_LeavesOriginalUnchanged(t *testing.T) {
	t.Parallel()
	node := startOriginalNode(t)

	t.Run("all steps", func(t *testing.T) {
		before := node.revision(t)
		c := node.bootCopy(t)
		c.restore()
		c.deleteState()
		harness.Eventually(t, "a write on the copy", func() bool { return c.put() == nil })
		written, err := c.etcd.Client().Get(t.Context(), t.Name())
		require.NoError(t, err)
		require.Len(t, written.Kvs, 1)

		// The proxy must have nowhere to fail over to.
		require.NoError(t, c.etcd.StopAll())
		harness.Eventually(t, "the proxy to miss its member", func() bool {
			return slices.ContainsFunc(harness.StatusReport(t, c.proxy).Members,
				func(m report.Member) bool { return m.Status == report.MemberUnreachable })
		})
		require.Error(t, c.put())
		require.Equal(t, before, node.revision(t), "the revision of the original cluster")
	})

	t.Run("control with its member down", func(t *testing.T) {
		node.bootCopy(t).requireWriteReachesOriginal()
	})

	t.Run("control with the original endpoints", func(t *testing.T) {
		c := node.bootCopy(t)
		c.options.Endpoints = node.cluster.Endpoints()
		c.restore()
		c.deleteState()
		c.requireWriteReachesOriginal()
	})

	t.Run("control with the old state", func(t *testing.T) {
		c := node.bootCopy(t)
		c.restore()
		c.requireWriteReachesOriginal()
	})

	// The original of the member stays down, or the two would compete for their peers' messages.
	t.Run("control without a restore", func(t *testing.T) {
		c := node.bootCopy(t)
		original, copied := node.cluster.Members[0], c.etcd.Members[0]
		require.NoError(t, original.Stop())
		require.NoError(t, os.RemoveAll(copied.DataDir))
		require.NoError(t, os.CopyFS(copied.DataDir, os.DirFS(original.DataDir)))
		require.NoError(t, copied.Launch(t.Context()))
		c.deleteState()
		c.requireWriteReachesOriginal()
	})
}

// An originalNode is the node of the cluster's first member, as it was when it was copied.
type originalNode struct {
	cluster  *cluster.Cluster
	localURL string // stands for 127.0.0.1:2379, which leads to the node's own member on each copy too
	stateDir string
	snapshot string
}

// startOriginalNode starts a cluster, and runs a proxy until it has saved the members' addresses.
func startOriginalNode(t *testing.T) *originalNode {
	t.Helper()
	n := &originalNode{cluster: cluster.StartT(t, cluster.Options{}), stateDir: t.TempDir()}
	local := n.cluster.Members[0]
	_, err := n.cluster.Put(t.Context(), configMapKey(0), "v")
	require.NoError(t, err)
	require.NoError(t, n.cluster.WaitApplied(t.Context()))
	n.snapshot = filepath.Join(t.TempDir(), "backup.db")
	require.NoError(t, local.SaveSnapshot(t.Context(), n.snapshot))

	ip, err := parallax.FreeIP()
	require.NoError(t, err)
	link, err := netfault.Listen(ip, strings.TrimPrefix(local.ClientURL, "http://"))
	require.NoError(t, err)
	defer func() { _ = link.Close() }()
	n.localURL = "http://" + link.Address

	proxy := parallax.StartT(t, n.proxyOptions(n.stateDir))
	harness.Eventually(t, "the proxy to save the addresses", func() bool {
		state, _ := os.ReadFile(filepath.Join(n.stateDir, "cluster.json")) // missing at first
		return !slices.ContainsFunc(n.cluster.OtherMembers(local), func(m *cluster.Member) bool {
			return !strings.Contains(string(state), m.ClientURL)
		})
	})
	require.NoError(t, proxy.Close())
	return n
}

// proxyOptions returns the options of "parallax config kubeadm", apart from TLS.
func (n *originalNode) proxyOptions(stateDir string) parallax.Options {
	return parallax.Options{
		Endpoints: []string{n.localURL}, PauseFile: filepath.Join(stateDir, "paused"),
		Flags: []string{"--failover-to-discovered", "--reset-watches", "--state-dir=" + stateDir},
		// The copy's member is down at first.
		SkipReadyWait: true,
	}
}

func (n *originalNode) revision(t *testing.T) int64 {
	t.Helper()
	resp, err := n.cluster.Client().Get(t.Context(), configMapKey(0))
	require.NoError(t, err)
	return resp.Header.Revision
}

// A copiedNode has a copy of the original's state directory, and the same options.
type copiedNode struct {
	*testing.T
	original *originalNode
	etcd     *cluster.Cluster
	stateDir string
	options  parallax.Options
	proxy    *parallax.Process
}

// bootCopy returns a copy whose proxy is running, and whose member is down.
func (n *originalNode) bootCopy(t *testing.T) *copiedNode {
	t.Helper()
	c := &copiedNode{T: t, original: n, stateDir: t.TempDir()}
	require.NoError(t, os.CopyFS(c.stateDir, os.DirFS(n.stateDir)))
	c.etcd = cluster.StartT(t, cluster.Options{Size: 1, Prepare: func(m *cluster.Member) error {
		m.ClientURL = n.localURL
		return nil
	}})
	require.NoError(t, c.etcd.StopAll())
	c.options = n.proxyOptions(c.stateDir)
	c.proxy = parallax.StartT(t, c.options)
	return c
}

func (c *copiedNode) restore() {
	c.Helper()
	flags := cluster.RunbookRestoreFlags(c.original.revision(c.T))
	require.NoError(c, c.etcd.RestoreSnapshot(c.Context(), c.original.snapshot, flags...))
}

// deleteState runs the guide's commands, and takes the place of systemd.
func (c *copiedNode) deleteState() {
	c.Helper()
	shell := &docRunner{T: c.T, testEnv: &testEnv{dir: c.stateDir}}
	_, commands := guideSection(c.T, "docs/kubeadm.md", "copy-a-node")
	for _, command := range commands {
		switch text := strings.TrimSpace(command.text); text {
		case "systemctl stop parallax":
			require.NoError(c, c.proxy.Close())
		case "systemctl start parallax":
			c.proxy = parallax.StartT(c.T, c.options)
		default:
			text = strings.ReplaceAll(text, "/var/lib/parallax", c.stateDir)
			shell.runToCompletion("systemctl() { false; }\n" + text) // never reach the host's systemd
		}
	}
}

// put writes the test's name as a key, through the copy's proxy.
func (c *copiedNode) put() error {
	client, err := cluster.Connect([]string{c.proxy.ClientURL}, nil)
	if err != nil {
		return err
	}
	defer func() { _ = client.Close() }()

	ctx, cancel := context.WithTimeout(c.Context(), 2*time.Second)
	defer cancel()
	_, err = client.Put(ctx, c.Name(), "v")
	return err
}

func (c *copiedNode) requireWriteReachesOriginal() {
	c.Helper()
	harness.Eventually(c.T, "a write on the copy", func() bool { return c.put() == nil })
	written, err := c.original.cluster.Members[1].Client().Get(c.Context(), c.Name())
	require.NoError(c, err)
	require.Len(c, written.Kvs, 1, "the write did not reach the original cluster")
}
