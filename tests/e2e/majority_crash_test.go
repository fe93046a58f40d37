package e2e

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

const garbledKey = "/garbled/key"

// A garbledEnv is a cluster in which reading garbledKey crashes one member. The clients of
// three instances use another, so that only Parallax can cause the crash.
type garbledEnv struct {
	*cluster.Cluster
	local, garbled, third *cluster.Member
	revision              int64 // of garbledKey
	instances             []*parallax.Process
	clients               []*clientv3.Client
}

func TestMajority_FatalRecordCrashesOnlyOneMember(t *testing.T) {
	t.Parallel()
	e := startGarbledEnv(t)
	harness.Eventually(t, "a verification to crash the member", func() bool {
		e.read(t)
		return !e.garbled.Running()
	})
	e.readWhileUnprotected(t)
	requireQuorumRunning(t, e.Cluster)
	if !logContains(t, e.garbled, "failed to unmarshal") {
		t.Errorf("%s did not exit because of the record", e.garbled.Name)
	}
}

func TestMajority_FatalRecordIsNotReadWhileMemberIsDown(t *testing.T) {
	t.Parallel()
	e := startGarbledEnv(t)
	require.NoError(t, e.third.Kill())
	e.readWhileUnprotected(t)
	requireQuorumRunning(t, e.Cluster)
	waitForProtectedWrite(t, e.instances[0])
	e.requireRecordIsFatal(t)
}

// A client of a healthy member reads an old record in every way. A direct client would do no harm.
// Transactions that may write are left out, because every member reads the record to apply them.
func TestSampling_ReadsNoOldRecordWhileMemberIsDown(t *testing.T) {
	t.Parallel()
	for _, flag := range []string{"--wait-for-majority=false", "--wait-for-majority=true"} {
		t.Run(flag, func(t *testing.T) {
			t.Parallel()
			e := newGarbledEnv(t)
			p := parallax.StartT(t, parallax.Options{
				Endpoints: []string{e.local.ClientURL}, Flags: []string{flag, "--scan-interval=0"},
			})
			harness.WaitForMembers(t, p, len(e.Members))
			require.NoError(t, e.third.Kill())
			harness.Eventually(t, "Parallax to notice that the member is down", func() bool {
				return harness.SumMetric(t, p, "parallax_member_up") == 2
			})
			e.garble(t)

			client := harness.Connect(t, p.ClientURL)
			ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
			defer cancel()
			readInTxn := func(ctx context.Context, c *clientv3.Client, tc *readCase) (records, error) {
				_, err := c.Txn(ctx).Then(clientv3.OpGet(tc.key)).Commit()
				return nil, err
			}
			numDropped := func() float64 {
				return harness.SumMetric(t, p, "parallax_shadow_samples_dropped_total", `reason="unsafe"`)
			}
			tc := &readCase{prefix: "/garbled/", key: garbledKey, revision: e.revision}
			for _, kind := range []*readKind{
				getRead, wholeRead, watchRead, comparisonRead, {name: "transaction", send: readInTxn},
			} {
				before := numDropped()
				_, err := kind.send(ctx, client, tc)
				require.NoError(t, err, kind.name)
				harness.Eventually(t, "the sample of the "+kind.name+" to be dropped", func() bool {
					requireQuorumRunning(t, e.Cluster)
					return numDropped() > before
				})
			}

			t.Log("A skipped write is still reported")
			require.NoError(t, fault.ReproduceIssue18667(ctx, e.local.Client(), "/later/", "/skipped", "v"))
			harness.Eventually(t, "the divergence to be reported", func() bool {
				return harness.StatusReport(t, p).Status == report.StatusDivergent
			})
			requireQuorumRunning(t, e.Cluster)
			e.requireRecordIsFatal(t)
		})
	}
}

func (e *garbledEnv) requireRecordIsFatal(t *testing.T) {
	t.Helper()
	harness.Eventually(t, "a direct read to show that the record is fatal", func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := e.garbled.Client().Get(ctx, garbledKey, clientv3.WithSerializable())
		return err != nil && !e.garbled.Running()
	})
}

// newGarbledEnv starts the cluster, whose record is intact until garble is called.
func newGarbledEnv(t *testing.T) *garbledEnv {
	t.Helper()
	ctx := t.Context()
	c := cluster.StartT(t, cluster.Options{ElectionTimeout: time.Second})
	local, err := c.Leader(ctx)
	require.NoError(t, err)
	// Of two equally near peers, Parallax first asks the peer with the next higher ID.
	peers := c.OtherMembers(local)
	e := &garbledEnv{Cluster: c, local: local, garbled: peers[0], third: peers[1]}
	if e.third.ID-local.ID < e.garbled.ID-local.ID {
		e.garbled, e.third = e.third, e.garbled
	}
	e.revision, err = c.Put(ctx, garbledKey, "v")
	require.NoError(t, err)
	populateKeys(t, c, "/later/", 100, 100)    // so that no later write copies the record's page
	require.NoError(t, e.garbled.Restart(ctx)) // it could otherwise serve the record from its read buffer
	_, err = e.garbled.Client().Defragment(ctx, e.garbled.ClientURL)
	require.NoError(t, err)
	return e
}

func (e *garbledEnv) garble(t *testing.T) {
	t.Helper()
	_, err := fault.GarbleRecord(e.garbled.DBPath(), garbledKey)
	require.NoError(t, err)
}

func startGarbledEnv(t *testing.T) *garbledEnv {
	t.Helper()
	e := newGarbledEnv(t)
	for range 3 {
		p := startWaitingProxy(t, []string{e.local.ClientURL}, "--scan-interval=0")
		harness.WaitForMembers(t, p, len(e.Members))
		require.NoError(t, p.WaitProtected(t.Context()))
		e.instances = append(e.instances, p)
		e.clients = append(e.clients, harness.Connect(t, p.ClientURL))
	}
	e.garble(t)
	return e
}

// read gets and lists the key through all instances at once. The list names a revision from before
// their watches, so it needs a read from a peer even if a peer has confirmed it before.
func (e *garbledEnv) read(t *testing.T) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), harness.RequestTimeout)
	defer cancel()
	var group errgroup.Group
	for _, client := range e.clients {
		group.Go(func() error {
			if _, err := client.Get(ctx, garbledKey, clientv3.WithSerializable()); err != nil {
				return err
			}
			_, err := client.Get(ctx, "/garbled/", clientv3.WithPrefix(), clientv3.WithSerializable(),
				clientv3.WithRev(e.revision))
			return err
		})
	}
	require.NoError(t, group.Wait())
}

// readWhileUnprotected reads the key once every instance has noticed that a member is down.
func (e *garbledEnv) readWhileUnprotected(t *testing.T) {
	t.Helper()
	for _, p := range e.instances {
		harness.Eventually(t, "reads to be unprotected", func() bool { return majorityOf(t, p).AreReadsUnprotected })
	}
	p := e.instances[0]
	numUnprotected := func() int { return parallax.UnprotectedByReason(harness.Metrics(t, p))["no_spare_voter"] }
	before := numUnprotected()
	harness.Eventually(t, "a read to count as unprotected", func() bool {
		e.read(t)
		requireQuorumRunning(t, e.Cluster)
		return numUnprotected() > before
	})
	waitForMonitorPolls(t, p) // a later read would stop another member
	for _, p := range e.instances {
		assertNothingWithheld(t, p)
	}
}
