package defaults

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const (
	polledKey = prefix + "polled"
	// The values have the same length, so that one record can replace the other in the database file.
	firstValue, secondValue = "first value", "later value"
)

// A pollEnv has a client that polls polledKey on one member, through Parallax.
type pollEnv struct {
	*cluster.Cluster
	member *cluster.Member
	proxy  *parallax.Process
	client *clientv3.Client
}

func TestConfirmedRange_IsNotReadAgainAndHidesCorruptRecord(t *testing.T) {
	t.Parallel()
	harness.RepeatIfSkipped(t, func(t *testing.T) {
		e := startPolling(t)
		_, err := fault.Overwrite(e.member.DBPath(), firstValue, strings.ToUpper(firstValue))
		require.NoError(t, err)
		e.requireDamageIsWithheld(t, firstValue)
	})
}

// The member applies an update and reports it to its watch, but then returns exactly the confirmed record.
func TestConfirmedRange_IsNotReadAgainAndHidesOldRecord(t *testing.T) {
	t.Parallel()
	harness.RepeatIfSkipped(t, func(t *testing.T) {
		e := startPolling(t)
		old := e.storedRecord(t)
		put(t, e.Cluster, polledKey, secondValue)
		updated := e.storedRecord(t)
		require.Len(t, updated, len(old))
		harness.Eventually(t, "the update to reach the file", func() bool {
			_, err := fault.Overwrite(e.member.DBPath(), updated, old)
			return err == nil
		})
		harness.Eventually(t, "the member to return the old record", func() bool {
			// etcd serves the update from its read buffer until the next write. A lease copies no record's page.
			_, err := e.member.Client().Grant(testContext(t), 600)
			require.NoError(t, err)
			return e.storedRecord(t) == old
		})
		e.requireDamageIsWithheld(t, secondValue)
	})
}

// startPolling returns once repeated gets and lists are protected without a read from a peer.
func startPolling(t *testing.T) *pollEnv {
	t.Helper()
	c, m := startCluster(t)
	put(t, c, polledKey, firstValue)
	for i := range 8 { // so that no later write copies the record's page
		put(t, c, fmt.Sprint("/padding/", i), strings.Repeat("v", 2000))
	}
	_, err := m.Client().Defragment(testContext(t), m.ClientURL)
	require.NoError(t, err)
	// A scan would give the record a checksum, which confirms or exposes it whether or not a peer has returned it.
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Flags: []string{"--scan-interval=0"}})
	harness.WaitForMembers(t, p, len(c.Members))
	waitForProtection(t, p)
	e := &pollEnv{Cluster: c, member: m, proxy: p}
	e.client = connectTo(t, e.proxy.ClientURL, m)

	harness.Eventually(t, "a poll to be protected", func() bool {
		_, numProtected := e.poll(t, 1)
		return numProtected == 2
	})
	require.Positive(t, harness.SumMetric(t, e.proxy, parallax.MemberRequestsMetric, parallax.MajorityLabel))

	// If the confirming peer's watch is the last to deliver the write, one poll asks the other peer.
	const numPolls = 25
	harness.Eventually(t, "polls to need no read after another key has changed", func() bool {
		put(t, c, "/other", "v")
		numReads, numProtected := e.poll(t, numPolls)
		t.Logf("%d of %d responses were protected, with %d reads", numProtected, 2*numPolls, numReads)
		return numReads == 0 && numProtected == 2*numPolls
	})
	return e
}

// poll sends n gets and n lists. It returns how many requests the wait has sent to the members meanwhile, and
// how many responses it has protected.
func (e *pollEnv) poll(t *testing.T, n int) (numReads, numProtected int) {
	t.Helper()
	count := func() (numReads, numProtected int) {
		samples := harness.Metrics(t, e.proxy)
		return int(parallax.Sum(samples, parallax.MemberRequestsMetric, parallax.MajorityLabel)),
			int(parallax.Sum(samples, "parallax_majority_responses_total", `result="protected"`))
	}
	readsBefore, protectedBefore := count()
	for range n {
		_, err := e.client.Get(testContext(t), polledKey)
		require.NoError(t, err)
		_, err = e.client.Get(testContext(t), prefix, clientv3.WithPrefix())
		require.NoError(t, err)
	}
	numReads, numProtected = count()
	return numReads - readsBefore, numProtected - protectedBefore
}

// storedRecord reads polledKey directly from the member, and returns its record as etcd stores it.
func (e *pollEnv) storedRecord(t *testing.T) string {
	t.Helper()
	resp, err := e.member.Client().Get(testContext(t), polledKey)
	require.NoError(t, err)
	require.Len(t, resp.Kvs, 1)
	encoded, err := proto.Marshal(resp.Kvs[0])
	require.NoError(t, err)
	return string(encoded)
}

// requireDamageIsWithheld lists the range once more. The client retries a withheld read.
func (e *pollEnv) requireDamageIsWithheld(t *testing.T, want string) {
	t.Helper()
	require.NotContains(t, e.storedRecord(t), want, "a direct read")
	stalls := harness.MonitorStalls(t, e.Members...)
	resp, err := e.client.Get(testContext(t), prefix, clientv3.WithPrefix())
	require.NoError(t, err)

	got := valuesOf(resp)[polledKey]
	if got != want {
		harness.SkipIfStallCovered(t, stalls, e.proxy, harness.JustNow())
	}
	require.Equal(t, want, got)
	if harness.StatusReport(t, e.proxy).Monitoring.Clients.Majority.Withheld == 0 {
		harness.SkipUnexposed(t, e.proxy, "the client had left the member before the read", e.member)
	}
}
