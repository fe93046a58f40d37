package defaults

// The proxy ends a stream by inserting trailers, of which the member knows nothing. grpc-go ignores the
// member's later frames on that stream, but nghttp2 ends the whole connection unless the stream was reset.

import (
	"fmt"
	"io"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestNghttp2_ResetEndsOnlySelectedStreams resets watches that receive 100 events a second. Their client is on
// a healthy member, so that the drain leaves its connection open.
func TestNghttp2_ResetEndsOnlySelectedStreams(t *testing.T) {
	t.Parallel()
	const numWatches = 20
	testutil.RequireProgram(t, "node")
	c, m := startCluster(t)
	healthy := c.OtherMembers(m)[0]
	p := startPausedProxy(t, c)
	countWatchers := func() float64 {
		return parallax.Sum(harness.MemberMetrics(t, c, healthy), "etcd_debugging_mvcc_watcher_total")
	}

	// This list is unverified, so the reset will select the watches of its keys.
	_, err := connectTo(t, p.ClientURL, m).Get(testContext(t), prefix, clientv3.WithPrefix())
	require.NoError(t, err)

	node := startNodeClient(t, p, healthy)
	node.send("watch bystander /other/")
	node.waitFor("bystander data", 1)
	for range numWatches {
		node.send("watch selected " + prefix)
	}
	node.waitFor("selected data", numWatches)
	require.Greater(t, countWatchers(), float64(numWatches))

	// The events begin between the drain and the end of the first watch. An earlier event could be withheld
	// while the members disagree, which would close the connection.
	skipWrite(t, m)
	require.NoError(t, p.SetShadowPaused(t.Context(), false))
	waitForDrain(t, p)
	keepWriting(t, healthy, prefix+"tick", 100)
	node.waitFor("selected ended 11", numWatches) // the status of etcd's compaction error

	node.send("watch renewed " + prefix)
	node.waitFor("renewed data", 20)
	node.send("put write /other/key")
	node.waitFor("write ended 0", 1)
	node.waitFor("bystander data", 2)
	assert.Zero(t, node.count("bystander ended")+node.count("renewed ended"), "other watches that have ended")

	// Parallax has a few watches of its own.
	harness.Eventually(t, "the member to drop the ended watches", func() bool { return countWatchers() < numWatches/2 })
}

// TestNghttp2_StallFailsNoWrite asks for a watch's progress while the member defragments. The proxy ends the
// watch, so that the client can move it, and keeps the connection open for a write that is in flight.
func TestNghttp2_StallFailsNoWrite(t *testing.T) {
	t.Parallel()
	testutil.RequireProgram(t, "node")
	harness.RepeatIfSkipped(t, func(t *testing.T) {
		c, m := startCluster(t)
		for i := range 4 {
			put(t, c, fmt.Sprint("/large/", i), strings.Repeat("v", 512<<10))
		}
		p := startProxy(t, parallax.Options{Endpoints: c.Endpoints()})
		node := startNodeClient(t, p, m)
		node.send("watch watch " + prefix)
		node.waitFor("watch data", 1)

		finish := harness.StartBlockedDefrag(t, m)
		harness.WaitForDefragLock(t, m)
		node.send("put write " + prefix + "key")
		node.send("progress watch")
		harness.Eventually(t, "the watch to end", func() bool { return node.count("watch ended") > 0 })
		if node.count("watch ended 14") == 0 && node.count("connection error") == 0 {
			t.Skip("the proxy closed the idle connection before the write had reached it")
		}

		finish()
		harness.Eventually(t, "the write to end", func() bool { return node.count("write ended") > 0 })
		assert.Equal(t, 1, node.count("write ended 0"), "successful writes")
		assert.Zero(t, node.count("connection error"), "errors of the connection")
	})
}

// A nodeClient runs testdata/client.js, which describes its commands and its output.
type nodeClient struct {
	t      *testing.T
	stdin  io.Writer
	output testutil.LogBuffer
}

// startNodeClient returns a client whose connection to p leads to m.
func startNodeClient(t *testing.T, p *parallax.Process, m *cluster.Member) *nodeClient {
	t.Helper()
	n := &nodeClient{t: t}
	cmd := exec.CommandContext(t.Context(), "node", "testdata/client.js", p.ClientURL, fmt.Sprint(m.ID))
	cmd.Stdout, cmd.Stderr = &n.output, &n.output
	var err error
	n.stdin, err = cmd.StdinPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())
	t.Cleanup(func() {
		_ = cmd.Wait() // the context has killed it
		if t.Failed() {
			output := n.output.String()
			t.Logf("the end of the client's output:\n%s", output[max(0, len(output)-2000):])
		}
	})

	n.waitFor("connection open", 1)
	return n
}

func (n *nodeClient) send(command string) {
	n.t.Helper()
	_, err := fmt.Fprintln(n.stdin, command)
	require.NoError(n.t, err)
}

func (n *nodeClient) count(text string) int { return strings.Count(n.output.String(), text) }

// waitFor waits until the client has printed text so many times, and fails the test if it loses its connection.
func (n *nodeClient) waitFor(text string, times int) {
	n.t.Helper()
	harness.Eventually(n.t, fmt.Sprintf("%d times %q", times, text), func() bool {
		require.Zero(n.t, n.count("connection error")+n.count("connection closed"), "the connection has ended")
		return n.count(text) >= times
	})
}
