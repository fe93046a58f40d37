package operator

import (
	"context"
	"crypto/sha256"
	"flag"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/etcd-parallax/parallax/internal/database"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/kubedata"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

var rehearsalMiB = flag.Int64("rehearsal-mib", 16, "size of the database in TestRehearsal")

// TestRehearsal takes a cluster that is set up like a production one through a whole incident,
// and prints what each phase costs. "make bench SECTIONS=rehearsal" runs it at full size.
func TestRehearsal(t *testing.T) {
	t.Parallel()
	r := startRehearsal(t, *rehearsalMiB<<20)
	// m3 has received its data from m1, so damaging m2 leaves a majority that is in doubt, which
	// leads to the longest list of steps.
	damaged, damagedNode := r.hosts()[1], r.nodes[1]

	r.saveWithEtcdctl()

	r.assertHasData("the list through the proxy", r.list(damagedNode.client))
	r.costs.endPhase("List everything through a proxy")

	// No client reads this key again, and the number of keys stays the same, so only the scan can find it.
	r.EditDB(damaged.Member, func(path string) error {
		return fault.ChangeValue(path, kubedata.Secret.Key(0), WrongValue)
	})
	damaged.isDamaged = true
	r.costs.endPhase("Restart m2 with a damaged Secret")

	r.awaitStatus("an incident that blames m2", func(status *report.Report) bool {
		m := status.Member(damaged.HexID())
		return status.Incident != nil && m != nil && m.Status == report.MemberDivergent
	})
	r.costs.endPhase("Detect it on all three nodes")
	r.awaitWrites()

	r.costs.commandDownloads = 0
	r.repairFromStatus(damaged, damagedNode)
	if slices.Contains(r.actions, string(report.ActionStopClients)) || !slices.Contains(r.actions, "repair m2") {
		t.Errorf("the steps were %q, want a repair of m2 without an outage", r.actions)
	}

	r.awaitStatus("a closed incident", func(status *report.Report) bool {
		return status.Status == report.StatusConsistent && status.Incident == nil && status.LastIncident != nil
	})
	r.costs.endPhase("Close the incident on all three nodes")
	r.awaitWrites()

	r.assertNothingLost()
	r.printResult("The operator's commands downloaded %.0f snapshots.", r.costs.commandDownloads)
}

// repairFromStatus follows the steps of the node's status, and then those of the check that the
// status asks for. Unlike [Operator.Follow], it does not check again afterward. The rejoin has just
// compared all members, and the status shows when the incident closes.
func (r *rehearsal) repairFromStatus(h *host, node *controlPlaneNode) {
	status, _ := r.Report(h.Member, "parallax status --admin="+node.proxy.AdminURL)
	checked, _ := r.Report(h.Member, r.StepWith(status, report.ActionCheck).Command)

	v := &visit{Operator: r.Operator, here: h, report: checked}
	for _, step := range checked.NextSteps {
		if v.holds(step) {
			v.take(step)
		}
	}
}

// A rehearsal is an operator's cluster with Kubernetes-shaped data and a proxy on every host.
type rehearsal struct {
	*Operator
	size int64
	// timeout limits each wait and each command. It only serves to end a run that hangs.
	timeout time.Duration
	// generated describes the keys that the cluster started with, which no client changes.
	generated map[string]fingerprint

	nodes     []*controlPlaneNode
	compactor *load.Traffic
	costs     *costTable
}

// A controlPlaneNode is a host's proxy, and the client that stands in for its kube-apiserver.
type controlPlaneNode struct {
	proxy  *parallax.Process
	client *clientv3.Client
	writes *load.Traffic
}

// A fingerprint stands for a record, so that the test does not keep gigabytes of values in memory.
type fingerprint struct {
	valueHash                                   [sha256.Size]byte
	createRevision, modRevision, version, lease int64
}

func fingerprintOf(kv *mvccpb.KeyValue) fingerprint {
	return fingerprint{sha256.Sum256(kv.Value), kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease}
}

// scaleTo converts a value that suits the full size to one for a database of the given size.
func scaleTo[T ~int64](size int64, atFullSize T) T {
	return T(float64(atFullSize) * float64(size) / kubedata.FullSize)
}

func startRehearsal(t *testing.T, size int64) *rehearsal {
	r := &rehearsal{size: size, timeout: 15*time.Minute + scaleTo(size, time.Hour)}
	r.Operator = Start(t, Layout{
		Prefix: kubedata.Prefix + "minions/",
		Options: cluster.Options{
			Size: 1, TLS: true, WaitTimeout: r.timeout,
			// The full size does not fit within etcd's default quota of 2 GiB.
			ExtraFlags: []string{fmt.Sprint("--quota-backend-bytes=", int64(8<<30))},
		},
	})
	if size < kubedata.FullSize {
		r.limitMemory()
	}

	r.loadAndGrow()
	r.startNodes()
	r.startCompactor()

	r.costs = startCostTable(r.Operator, r.nodes)
	r.onCommand = func(c *Command) (onExit func()) {
		// The steps fall back to this flag if snapshots exceed a limit, which would hide the failure.
		if strings.Contains(c.Line, "--read-keys") {
			t.Errorf("the steps gave up on snapshots: %s", c.Line)
		}
		// A status only fetches a finished report, so it is not worth a row.
		if strings.HasPrefix(c.Line, "parallax status") {
			return func() {}
		}
		return r.costs.measureCommand(c)
	}
	return r
}

// limitMemory scales the default of --max-memory with a wrapper script, so that the operator
// still types every command as it was printed.
func (r *rehearsal) limitMemory() {
	// A Secret does not shrink with the database, and its page does not fit within a lower limit.
	const minMemory = 16 << 20
	memory := max(minMemory, scaleTo(r.size, int64(database.DefaultMemoryLimit)))

	const wrapper = `#!/bin/sh
case $1 in check | check-snapshot | repair) set -- "$@" --max-memory=%dKiB ;; esac
PATH='%s':$PATH exec parallax "$@"
`
	dir, path := r.TempDir(), filepath.Join(r.binDir, "parallax")
	require.NoError(r.T, os.Rename(path, filepath.Join(dir, "parallax")))
	require.NoError(r.T, os.WriteFile(path, fmt.Appendf(nil, wrapper, memory>>10, dir), 0o700))
}

// loadAndGrow restores the only member from a generated file, and then adds two members one at a
// time, as kubeadm does. Each receives the data in a raft snapshot.
func (r *rehearsal) loadAndGrow() {
	ctx, data := r.Context(), kubedata.OfSize(r.size)
	r.generated = map[string]fingerprint{}
	for kv := range data.Records() {
		r.generated[string(kv.Key)] = fingerprintOf(kv)
	}

	path := filepath.Join(r.TempDir(), "generated.db")
	require.NoError(r.T, data.WriteSnapshot(ctx, path))
	info, err := os.Stat(path)
	require.NoError(r.T, err)
	require.NoError(r.T, r.RestoreSnapshot(ctx, path))
	require.NoError(r.T, os.Remove(path))
	r.printResult("The database has %d keys in %d MiB.", data.NumKeys(), info.Size()>>20)

	for range 2 {
		m, err := r.Add(ctx, true)
		require.NoError(r.T, err)
		require.NoError(r.T, r.Promote(ctx, m))
		require.NoError(r.T, r.WaitApplied(ctx))
		r.Logf("%s has joined", m.Name)
	}
}

// startNodes starts a proxy on each host, and a client that writes through it until the end.
func (r *rehearsal) startNodes() {
	apiserver := r.CA.Issue("kube-apiserver-etcd-client")

	for _, h := range r.hosts() {
		ip, err := parallax.FreeIP()
		require.NoError(r.T, err)
		proxy := parallax.StartT(r.T, parallax.Options{
			IP: ip, ClientSchemes: []string{"https"}, Endpoints: []string{h.ClientURL},
			Flags: r.kubeadmFlags(h, ip),
		})
		harness.WaitForMembers(r.T, proxy, len(r.Members))

		client, err := cluster.Connect([]string{proxy.ClientURL}, r.CA.ClientTLS(apiserver))
		require.NoError(r.T, err)
		r.Cleanup(func() { _ = client.Close() })

		writes := load.Start(r.Context())
		r.Cleanup(writes.Stop)
		writes.Timeout = harness.RequestTimeout
		writes.Go(200*time.Millisecond, func(ctx context.Context, _ int) error { return r.Update(ctx, client) })
		r.nodes = append(r.nodes, &controlPlaneNode{proxy: proxy, client: client, writes: writes})
	}
}

// kubeadmFlags returns flags that load the file from "parallax config kubeadm". Only the addresses and
// the directories differ, because all three nodes run on one machine.
func (r *rehearsal) kubeadmFlags(h *host, ip string) []string {
	stateDir := h.path("/var/lib/parallax")
	require.NoError(r.T, os.MkdirAll(stateDir, 0o755))

	root := harness.NewKubeadmNode(r.T, r.CA, h.ClientURL, ip)
	return []string{
		"--config=" + harness.WriteKubeadmConfig(r.T, root, stateDir),
		"--listen-metrics-urls=" + loopback.URL("http", ip, loopback.Port(23794)),
	}
}

// startCompactor does what kube-apiserver does: every five minutes, it discards the history that
// is older than that. A small run uses a shorter interval, or it would never see a compaction.
func (r *rehearsal) startCompactor() {
	interval := max(30*time.Second, scaleTo(r.size, 5*time.Minute))
	client := r.nodes[0].client

	r.compactor = load.Start(r.Context())
	r.Cleanup(r.compactor.Stop)
	r.compactor.Timeout = interval + harness.RequestTimeout
	r.compactor.Go(0, func(ctx context.Context, _ int) error {
		resp, err := client.Get(ctx, "compact_rev_key")
		if err != nil {
			return err
		}
		wait.Sleep(ctx, interval)
		_, err = client.Compact(ctx, resp.Header.Revision)
		return err
	})
}

// saveWithEtcdctl takes an ordinary backup, whose cost is the yardstick for the other phases.
// Because that cost is known, it also shows whether the measurements work.
func (r *rehearsal) saveWithEtcdctl() {
	h := r.hosts()[0]
	h.mustRun("exec etcdctl snapshot save backup.db --endpoints=" + h.ClientURL + " " + strings.Join(r.tlsFlags(), " "))

	if got := r.costs.previous; got.downloads != 1 || got.clientBytes < float64(r.size)/2 {
		r.Errorf("the members' metrics show %+v, want one download of about %d bytes", got, r.size)
	}
}

// get repeats a read until it succeeds. A response can exceed 100 MB, so unlike [Operator.Retry],
// it sets no timeout for a single attempt.
func (r *rehearsal) get(client *clientv3.Client, key string, opts ...clientv3.OpOption) (resp *clientv3.GetResponse) {
	ctx, cancel := context.WithTimeout(r.Context(), r.timeout)
	defer cancel()
	require.NoError(r.T, wait.Until(ctx, "a range of keys", func() (err error) {
		if resp, err = client.Get(ctx, key, opts...); err != nil {
			r.Logf("the read from %q failed: %v", key, err)
		}
		return err
	}))
	return resp
}

// list reads all keys, in pages of the size with which kube-apiserver fills its caches.
func (r *rehearsal) list(client *clientv3.Client, opts ...clientv3.OpOption) map[string]fingerprint {
	const pageSize = 10_000
	opts = append(opts, clientv3.WithFromKey(), clientv3.WithLimit(pageSize))

	records := map[string]fingerprint{}
	for from := "\x00"; ; {
		page := r.get(client, from, opts...)
		for _, kv := range page.Kvs {
			records[string(kv.Key)] = fingerprintOf(kv)
		}

		if !page.More {
			return records
		}
		from = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
	}
}

// awaitStatus waits until the status of each proxy has satisfied the condition. That takes many
// minutes at full size, so it logs its progress, and polls too rarely to disturb the measurements.
func (r *rehearsal) awaitStatus(description string, condition func(*report.Report) bool) {
	deadline := time.After(r.timeout)
	poll, progress := time.Tick(500*time.Millisecond), time.Tick(time.Minute)
	for i, n := range r.nodes {
		for status := harness.StatusReport(r.T, n.proxy); !condition(status); {
			select {
			case <-poll:
				status = harness.StatusReport(r.T, n.proxy)
			case <-progress:
				r.Logf("waiting for %s on node %d: %s; scan: %+v",
					description, i+1, status.Summary, status.Monitoring.FullScan)
			case <-deadline:
				r.Fatalf("timed out waiting for %s on node %d:\n%s", description, i+1,
					harness.HTTPGet(r.T, n.proxy.AdminURL+"/v1/status", nil))
			}
		}
	}
}

// awaitWrites fails the test unless every node's client can still write.
func (r *rehearsal) awaitWrites() {
	ctx, cancel := context.WithTimeout(r.Context(), harness.WaitTimeout)
	defer cancel()
	for _, n := range r.nodes {
		require.NoError(r.T, n.writes.WaitForRequests(ctx, 1))
	}
}

func (r *rehearsal) assertHasData(source string, records map[string]fingerprint) {
	for key, want := range r.generated {
		if got := records[key]; got != want {
			r.Fatalf("%s has %+v for %s, want %+v", source, got, key, want)
		}
	}
}

// assertNothingLost stops the clients, and reads every member without Parallax. It is stricter than
// [Operator.AssertHealthy], which accepts a lost write if the repair has listed it.
func (r *rehearsal) assertNothingLost() {
	r.compactor.Stop()
	var numFailed int64
	for _, n := range r.nodes {
		n.writes.Finish()
		numFailed += n.writes.Failed.Load()
	}

	// A write that timed out may still be applied, so read all members at the same revision.
	atEnd := clientv3.WithRev(r.Write("/end", CorrectValue))
	stored := r.list(r.Members[0].Client(), atEnd)
	r.assertHasData(r.Members[0].Name, stored)
	for _, m := range r.Members[1:] {
		if !maps.Equal(r.list(m.Client(), atEnd), stored) {
			r.Fatalf("%s differs from %s", m.Name, r.Members[0].Name)
		}
	}
	members := r.MemberList(r.Members[0])
	if len(members) != len(r.Members) || slices.ContainsFunc(members, (*pb.Member).GetIsLearner) {
		r.Fatalf("the members are %v, want %d voters", members, len(r.Members))
	}

	values := map[string]string{}
	for _, kv := range r.get(r.Members[0].Client(), r.layout.Prefix, clientv3.WithPrefix()).Kvs {
		values[string(kv.Key)] = string(kv.Value)
	}
	numKeys := 0
	for k, v := range r.acknowledged.Range {
		key, _ := k.(string)
		ack, _ := v.(acknowledgment)
		// A greater value is an update that was applied without being acknowledged.
		if values[key] < ack.value {
			r.Fatalf("%s=%s was acknowledged, but the cluster has %q", key, ack.value, values[key])
		}
		numKeys++
	}

	r.printResult("")
	r.printResult("The members are identical, and have every acknowledged write to %d keys. "+
		"Failed writes: %d. Compactions: %d.", numKeys, numFailed, r.compactor.Succeeded.Load())
}
