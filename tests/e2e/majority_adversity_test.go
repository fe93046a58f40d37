package e2e

// These tests combine a damaged record with the reasons for which verification could fail open.
// They are not parallel, because responses are unprotected if other tests delay the members.

import (
	"context"
	"crypto/rand"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/proxy"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/netfault"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/process"
)

func TestMajorityAdversity_RetryGetsIntactValueFromDistantPeers(t *testing.T) {
	harness.RepeatIfSkipped(t, func(t *testing.T) {
		e := startFlippedEnv(t)
		e.waitForProtectedGet(t)
		e.setPeerLinks(netfault.Conditions{Delay: 100 * time.Millisecond}) // in each direction
		e.expectIntactValue(t)
	})
}

func TestMajorityAdversity_ProtectionReturnsAfterPeerCrashes(t *testing.T) {
	harness.RepeatIfSkipped(t, func(t *testing.T) {
		e := startFlippedEnv(t)
		e.waitForProtectedGet(t)
		// Six crashes pause the scan for 160 seconds, which is longer than the test waits for protection.
		for i := range testSize(2, 6) {
			e.crashPeerDuringReads(t, numberedKey("/intact/", i+1))
			e.waitForProtectedGet(t)
		}
		const broken = `code="Unavailable"`
		if harness.SumMetric(t, e.instance, parallax.MemberRequestsMetric, parallax.MajorityLabel, broken) == 0 {
			t.Skip("all reads had timed out before the crashes")
		}
		e.expectIntactValue(t)
	})
}

// Each response has one record of 7 KB, whereas its range holds 7 MB.
func TestMajorityAdversity_LargeSortedRangeNeedsLittleMemory(t *testing.T) {
	harness.SkipUnlessFull(t)
	c := startPatientCluster(t)
	populateKeys(t, c, "/queue/", 1000, 7000)
	p := startWaitingProxy(t, c.Endpoints())
	require.NoError(t, p.WaitProtected(t.Context()))

	var group errgroup.Group
	for range 4 {
		client := harness.Connect(t, p.ClientURL)
		group.Go(func() (err error) {
			for i := 0; i < 50 && err == nil; i++ {
				_, err = client.Get(t.Context(), "/queue/", clientv3.WithFirstRev()...)
			}
			return err
		})
	}
	require.NoError(t, group.Wait())

	if got := majorityOf(t, p); got.Protected > 0 {
		t.Errorf("got %+v, want the range not to be verified", got)
	}
	memory, err := process.ReadMemory(p.PID())
	require.NoError(t, err)
	t.Logf("the peak memory was %d MiB", memory.Peak>>20)
	if memory.Peak > 100<<20 {
		t.Error("want at most 100 MiB")
	}
}

// A flippedEnv is a cluster whose local member has a flipped byte in the value of one key.
// Parallax reaches the peers through links, and has no scan that could find the damage first.
type flippedEnv struct {
	*cluster.Cluster
	key      string
	local    *cluster.Member
	links    map[string]*netfault.Link
	instance *parallax.Process
}

func startFlippedEnv(t *testing.T) *flippedEnv {
	t.Helper()
	e := &flippedEnv{key: "/flipped", links: make(map[string]*netfault.Link)}
	e.Cluster = cluster.StartT(t, cluster.Options{
		ElectionTimeout: time.Second,
		Prepare: func(m *cluster.Member) error {
			e.links[m.Name] = startLink(t, m.ClientURL)
			m.Flags = []string{"--advertise-client-urls=http://" + e.links[m.Name].Address}
			return nil
		},
	})
	_, err := e.Put(t.Context(), e.key, "intact")
	require.NoError(t, err)
	populateKeys(t, e.Cluster, "/intact/", 10, 100)
	e.local = pickFollower(t, e.Cluster)
	harness.EditDB(t, e.Cluster, e.local, func(db string) error { return fault.ChangeValue(db, e.key, "hntact") })

	e.instance = startWaitingProxy(t, []string{e.local.ClientURL}, failoverFlag, "--scan-interval=0")
	harness.WaitForMembers(t, e.instance, len(e.Members))
	return e
}

func (e *flippedEnv) setPeerLinks(conditions netfault.Conditions) {
	for _, m := range e.OtherMembers(e.local) {
		e.links[m.Name].Set(conditions)
	}
}

// waitForProtectedGet waits until the local member's response is verified, and quickly enough
// that Parallax does not take the peers to be overloaded. Each get has a new key, which no peer can have
// confirmed before.
func (e *flippedEnv) waitForProtectedGet(t *testing.T) {
	t.Helper()
	harness.Eventually(t, "a get to be protected", func() bool {
		client, before := harness.Connect(t, e.instance.ClientURL), majorityOf(t, e.instance)
		defer func() { _ = client.Close() }()
		ctx, cancel := context.WithTimeout(t.Context(), harness.RequestTimeout)
		defer cancel()
		start := time.Now()
		resp, err := client.Get(ctx, "/absent/"+rand.Text())
		return err == nil && time.Since(start) < proxy.MaxHold/2 && resp.Header.MemberId == e.local.ID &&
			majorityOf(t, e.instance).Protected > before.Protected
	})
}

// crashPeerDuringReads kills and restarts a peer while it owes Parallax several reads of key.
func (e *flippedEnv) crashPeerDuringReads(t *testing.T, key string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), harness.RequestTimeout)
	defer cancel()

	// The clients get their responses after one second, but Parallax's reads wait for two.
	e.setPeerLinks(netfault.Conditions{Blackhole: true})
	var wg sync.WaitGroup
	for range 8 {
		client := harness.Connect(t, e.instance.ClientURL)
		wg.Go(func() { _, _ = client.Get(ctx, key) })
	}
	wg.Wait()

	peer := e.OtherMembers(e.local)[0]
	require.NoError(t, peer.Kill())
	e.links[peer.Name].Reset()
	e.setPeerLinks(netfault.Conditions{})
	require.NoError(t, peer.Start(t.Context()))
}

// expectIntactValue retries a read of the damaged key until it gets a value.
func (e *flippedEnv) expectIntactValue(t *testing.T) {
	t.Helper()
	numWithoutSpare := func() int {
		return parallax.UnprotectedByReason(harness.Metrics(t, e.instance))["no_spare_voter"]
	}
	client, before := harness.Connect(t, e.instance.ClientURL), numWithoutSpare()
	stalls := harness.MonitorStalls(t, e.Members...)

	numAttempts := 0
	harness.Eventually(t, "the read to succeed", func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), harness.RequestTimeout)
		defer cancel()
		numAttempts++
		start := time.Now()
		// The client would retry a Get by itself, which would hide how long each attempt was held.
		resp, err := client.Txn(ctx).Then(clientv3.OpGet(e.key)).Commit()
		if err != nil {
			return false
		}

		switch value := string(resp.Responses[0].GetResponseRange().Kvs[0].Value); {
		case numAttempts == 1 && resp.Header.MemberId != e.local.ID:
			harness.SkipUnexposed(t, e.instance, "the member has no clients", e.local)
		case value == "intact":
		case time.Since(start) >= proxy.MaxHold || numWithoutSpare() > before:
			harness.SkipIfStalled(t, stalls, cluster.MinStall)
			t.Fatalf("attempt %d got the value %q without a stall; %+v", numAttempts, value, majorityOf(t, e.instance))
		default:
			t.Fatalf("attempt %d got the value %q without a wait; %+v", numAttempts, value, majorityOf(t, e.instance))
		}
		return true
	})

	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	_, _, err := e.instance.WaitDivergentKey(ctx, e.key)
	require.NoError(t, err)
}
