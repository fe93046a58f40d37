package e2e

import (
	"context"
	"encoding/base64"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// rebootOrders lists the processes that are killed, in the order in which they start again.
// "ready" waits for the members. The damaged one is m1.
//
// The numbers of orders, setups and kinds of damage have no common factor, so that
// successive runs have different combinations.
var rebootOrders = [][]string{
	{"m1", "ready", "parallax"},
	{"parallax", "m1", "m2", "m3"},
	{"m3", "m2", "m1", "ready", "parallax"},
	{"m1", "parallax"},
	{"m1", "m2", "m3"},
	{"parallax", "m1"},
	{"m1", "parallax", "m2", "ready", "m3"}, // a tie, until m3 is up
}

type rebootSetup struct {
	name       string
	isKubeadm  bool // m1 is the only endpoint, and the others are discovered
	isSecure   bool // all connections use TLS, and the shadow has to log in
	hasGateway bool // one more client uses the JSON gateway
}

var rebootSetups = []rebootSetup{
	{name: "kubeadm", isKubeadm: true},
	{name: "kubeadm with TLS and auth", isKubeadm: true, isSecure: true},
	{name: "kubeadm with gateway", isKubeadm: true, hasGateway: true},
	{name: "all endpoints with gateway", hasGateway: true},
	{name: "all endpoints with TLS and auth", isSecure: true},
}

// TestReboot_LosesNoWrites kills a member under load. It returns having skipped entries in
// even runs, and repeats entries in odd ones. The wait is off, so that only the restart check protects.
func TestReboot_LosesNoWrites(t *testing.T) {
	runReboots(t, testSize(4, 50), []string{noWaitFlag}, func(t *testing.T, r *rebootRun) {
		l := r.startLoad(t, 60)
		finishGateway := func() {}
		if r.hasGateway {
			finishGateway = r.startGatewayWriter(t)
		}
		// Only unconditional writes have an effect when they are repeated.
		const numPuts = 10
		status, err := r.damaged.Status(t.Context())
		require.NoError(t, err)
		for i := range numPuts {
			_, err := r.Cluster.Put(t.Context(), loadPrefix+"unconditional", fmt.Sprint(i))
			require.NoError(t, err)
		}
		waitForResponses(t, l, 20)

		r.reboot(t, func(db string) error {
			if r.number%2 == 0 {
				return fault.DropLatestRevisions(db, numPuts)
			}
			return fault.SetConsistentIndex(db, status.RaftAppliedIndex)
		})
		r.finishLoad(t, l)
		finishGateway()
	})
}

// TestReboot_GrantsNoSecondLock lets clients compete for a lock that is never released, and
// whose key one member loses. That member's revision stays correct.
func TestReboot_GrantsNoSecondLock(t *testing.T) {
	runReboots(t, testSize(3, 50), nil, func(t *testing.T, r *rebootRun) {
		const lock = loadPrefix + "lock"
		for _, key := range []string{lock, "/last"} {
			_, err := r.Cluster.Put(t.Context(), key, "first holder")
			require.NoError(t, err)
		}
		l := r.startLoad(t, 0)
		rivals := load.Start(t.Context())
		defer rivals.Stop()
		rivals.Timeout = harness.RequestTimeout
		for range r.Cluster.Members {
			client, err := cluster.Connect([]string{r.Parallax.ClientURL}, r.Cluster.ClientTLS(), load.RedialQuickly())
			require.NoError(t, err)
			t.Cleanup(func() { _ = client.Close() })
			rivals.Go(50*time.Millisecond, func(ctx context.Context, _ int) error {
				resp, err := client.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(lock), "=", 0)).
					Then(clientv3.OpPut(lock, "second holder")).Commit()
				if err == nil && resp.Succeeded {
					r.lostWrites.Add(1)
				}
				return err
			})
		}
		if r.hasGateway {
			putIf := r.connectToGateway(t)
			rivals.Go(100*time.Millisecond, func(ctx context.Context, _ int) error {
				resp, err := putIf(ctx, lock, 0)
				if resp.Succeeded {
					r.lostWrites.Add(1)
				}
				return err
			})
		}

		r.reboot(t, func(db string) error { return fault.DeleteKey(db, lock) })
		target := rivals.Succeeded.Load() + 10
		harness.Eventually(t, "more attempts to lock", func() bool { return rivals.Succeeded.Load() >= target })
		r.finishLoad(t, l)
	})
}

// runReboots requires that no client is harmed. It discards a run with harm only if the members have
// stalled, and a wait has ended without a restart check. The runs are sequential, and the test is not
// parallel, so that this is rare.
func runReboots(t *testing.T, numRuns int, flags []string, test func(*testing.T, *rebootRun)) {
	numUncheckedRuns := 0
	for i := range numRuns {
		setup, order := rebootSetups[i%len(rebootSetups)], rebootOrders[i%len(rebootOrders)]
		t.Run(fmt.Sprintf("%02d %s,%s", i, setup.name, strings.Join(order, "-")), func(t *testing.T) {
			harness.RepeatIfSkipped(t, func(t *testing.T) {
				r := &rebootRun{number: i, rebootSetup: setup, order: order}
				r.start(t, flags)
				stalls := harness.MonitorStalls(t, r.Cluster.Members...)
				test(t, r)

				uncheckedWaits, lostWrites := r.numWaits(t, parallax.UncheckedLabel), r.lostWrites.Load()
				t.Logf("%d of %d waits unchecked, %d writes lost, %d reads wrong",
					uncheckedWaits, r.numWaits(t), lostWrites, r.wrongReads)
				wasHarmed := lostWrites > 0 || r.wrongReads > 0 || r.hasDamagedServed.Load()
				if uncheckedWaits > 0 {
					numUncheckedRuns++
					if wasHarmed {
						// The crash itself can cause an election, which is shorter than this.
						harness.SkipIfStalled(t, stalls, 2*time.Second)
					}
				}
				require.False(t, wasHarmed, "the damaged member served clients")
			})
		})
	}
	t.Logf("%d runs had an unchecked wait", numUncheckedRuns)
	if testutil.IsFull() && numUncheckedRuns > numRuns/2 {
		t.Error("most runs had an unchecked wait")
	}
}

// A rebootRun is one reboot of a new cluster.
type rebootRun struct {
	*harness.Env
	rebootSetup
	number int
	order  []string

	opts               parallax.Options
	damaged, reference *cluster.Member
	killedAt           atomic.Pointer[time.Time]
	metricsBefore      map[string]float64 // nil if Parallax has restarted

	lostWrites       atomic.Int64
	wrongReads       int
	hasDamagedServed atomic.Bool
}

func (r *rebootRun) start(t *testing.T, flags []string) {
	// With this limit, the database of a killed member has the writes that are to be damaged.
	etcdFlags := append([]string{"--backend-batch-limit=1"}, cheapLogins...)
	r.Env = harness.StartCluster(t, cluster.Options{TLS: r.isSecure, ExtraFlags: etcdFlags})
	c := r.Cluster
	r.damaged = c.Members[0]
	r.reference = c.Members[1]
	populateKeys(t, c, "/first/", 1, 1)

	ip, err := parallax.FreeIP()
	require.NoError(t, err)
	r.opts = parallax.Options{Endpoints: c.Endpoints(), IP: ip, SkipReadyWait: true}
	r.opts.Flags = append([]string{"--state-dir=" + t.TempDir()}, flags...)
	if r.isKubeadm {
		r.opts.Endpoints = []string{r.damaged.ClientURL}
		r.opts.Flags = append(r.opts.Flags, "--failover-to-discovered", "--reset-watches")
	}
	if r.isSecure {
		enableAuth(t, c)
		pair := c.CA.Issue("listener", testutil.WithHosts(ip))
		r.opts.ClientSchemes = []string{"https"}
		r.opts.Flags = slices.Concat(r.opts.Flags, c.ClientFlags(), anonymousShadowFlags(c.CA), []string{
			"--cert-file=" + pair.CertFile, "--key-file=" + pair.KeyFile, "--trusted-ca-file=" + c.CA.CertFile,
			"--client-cert-allowed-cn=" + cluster.ClientCommonName, "--user=root:" + cluster.RootPassword,
		})
	}
	r.Parallax = parallax.StartT(t, r.opts)
	harness.WaitForMembers(t, r.Parallax, len(c.Members))
}

// reboot kills the processes, damages a database, and starts them again. It returns once
// Parallax avoids the damaged member.
func (r *rebootRun) reboot(t *testing.T, damage func(dbPath string) error) {
	ctx := t.Context()
	require.NoError(t, r.Cluster.WaitApplied(ctx))
	if slices.Contains(r.order, "parallax") {
		require.NoError(t, r.Parallax.Kill())
	} else {
		r.metricsBefore = harness.Metrics(t, r.Parallax)
	}
	killed := map[string]*cluster.Member{}
	for _, m := range r.Cluster.Members {
		if slices.Contains(r.order, m.Name) {
			require.NoError(t, m.Kill())
			killed[m.Name] = m
		}
	}
	killedAt := time.Now()
	r.killedAt.Store(&killedAt)
	require.NoError(t, damage(r.damaged.DBPath()))

	for _, step := range r.order {
		switch step {
		case "parallax":
			r.Parallax = parallax.StartT(t, r.opts)
			harness.Metrics(t, r.Parallax) // waits until it listens
		case "ready":
			require.NoError(t, r.Cluster.WaitReady(ctx))
		default:
			require.NoError(t, killed[step].Launch(ctx))
		}
	}
	require.NoError(t, r.Cluster.WaitReady(ctx))
	harness.Eventually(t, "the damaged member to be avoided", func() bool {
		return harness.SumMetric(t, r.Parallax, outOfRotationMetric, endpointLabel(r.damaged), `reason="divergent"`) > 0
	})
}

// numWaits counts the waits since the reboot.
func (r *rebootRun) numWaits(t *testing.T, labels ...string) int {
	before := parallax.Sum(r.metricsBefore, parallax.RestartCheckWaitsMetric, labels...)
	return int(harness.SumMetric(t, r.Parallax, parallax.RestartCheckWaitsMetric, labels...) - before)
}

func (r *rebootRun) startLoad(t *testing.T, writesPerSecond int) *load.Conditional {
	return startLoad(t, r.Parallax, r.reference, load.ConditionalOptions{
		TLS: r.Cluster.ClientTLS(), DialOptions: []grpc.DialOption{load.RedialQuickly()},
		Clients: 6, WritesPerSecond: writesPerSecond, ListsPerSecond: 30,
	})
}

func (r *rebootRun) finishLoad(t *testing.T, l *load.Conditional) {
	waitForResponses(t, l, 20)
	harm := finishLoad(t, l)
	r.lostWrites.Add(int64(harm.LostWrites))
	r.wrongReads = harm.WrongReads
	if harm.LastServed[r.damaged.ID].RequestAt.After(*r.killedAt.Load()) {
		r.hasDamagedServed.Store(true)
	}
}

// A conditionalPut writes a key if it has the given mod_revision.
type conditionalPut func(ctx context.Context, key string, modRevision int64) (gatewayResponse, error)

func (r *rebootRun) connectToGateway(t *testing.T) conditionalPut {
	const txn = `{"compare":[{"key":%[1]q,"target":"MOD","mod_revision":%[2]d}],` +
		`"success":[{"request_put":{"key":%[1]q}}]}`
	client := newHTTPClient(t, r.Cluster)
	url := r.Parallax.ClientURL + "/v3/kv/txn"
	return func(ctx context.Context, key string, modRevision int64) (gatewayResponse, error) {
		isAfterKill := r.killedAt.Load() != nil
		body := fmt.Sprintf(txn, base64.StdEncoding.EncodeToString([]byte(key)), modRevision)
		resp, err := post(ctx, client, url, "", body)
		if isAfterKill && resp.Header.MemberID == r.damaged.ID {
			r.hasDamagedServed.Store(true)
		}
		return resp, err
	}
}

// startGatewayWriter creates keys, and updates each once. finish counts the lost updates.
func (r *rebootRun) startGatewayWriter(t *testing.T) (finish func()) {
	putIf := r.connectToGateway(t)
	traffic := load.Start(t.Context())
	t.Cleanup(traffic.Stop)
	traffic.Timeout = harness.RequestTimeout
	var updated []string
	traffic.Go(100*time.Millisecond, func(ctx context.Context, n int) error {
		key := numberedKey("/gateway/", n)
		created, err := putIf(ctx, key, 0)
		if err != nil {
			return err
		}
		resp, err := putIf(ctx, key, created.Header.Revision)
		if resp.Succeeded {
			updated = append(updated, key)
		}
		return err
	})
	return func() {
		before := traffic.Succeeded.Load()
		harness.Eventually(t, "a gateway write", func() bool { return traffic.Succeeded.Load() > before })
		traffic.Stop()
		require.NoError(t, r.Cluster.WaitApplied(t.Context()))
		if len(updated) == 0 {
			t.Error("the gateway client updated no key")
		}
		for _, key := range updated {
			resp, err := r.reference.Get(t.Context(), key, 0)
			require.NoError(t, err)
			if len(resp.Kvs) == 0 || resp.Kvs[0].Version != 2 {
				r.lostWrites.Add(1)
			}
		}
	}
}
