package e2e

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	tracking "github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// The clients in this test send only puts, so every transaction that a member
// counts is from Parallax.
func TestBatch_NeverReachesAffectedVersion(t *testing.T) {
	t.Parallel()
	for name, versions := range map[string][]string{
		binary.Etcd34:  {binary.Etcd34, binary.Etcd34, binary.Etcd34},
		binary.Etcd355: {binary.Etcd355, binary.Etcd355, binary.Etcd355},
		"mixed":        {binary.Etcd34, binary.Etcd355, binary.Etcd35},
		"downgraded":   {binary.Etcd35, binary.Etcd35, binary.Etcd35},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := cluster.StartT(t, cluster.Options{Versions: versions})
			p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Flags: []string{"--scan-interval=0"}})
			harness.WaitForMembers(t, p, len(versions))

			// The writes continue during the downgrade, which may fail some of them.
			client := harness.Connect(t, p.ClientURL)
			traffic := load.Start(t.Context())
			defer traffic.Stop()
			traffic.Go(10*time.Millisecond, func(ctx context.Context, n int) error {
				_, err := client.Put(ctx, numberedKey("/batch/", n), "v")
				return err
			})
			requireBatchesOnlyOnUnaffectedMembers(t, c)

			if last := c.Members[len(c.Members)-1]; name == "downgraded" {
				last.Version = binary.Etcd355
				require.NoError(t, last.Restart(t.Context()))
				requireBatchesOnlyOnUnaffectedMembers(t, c)
			}
			harness.AssertNoDivergence(t, p)
		})
	}
}

// requireBatchesOnlyOnUnaffectedMembers waits until all members have received
// more transactions or, if one of them is affected, more Range requests. It fails
// the test if an affected member has received a transaction since it started.
func requireBatchesOnlyOnUnaffectedMembers(t *testing.T, c *cluster.Cluster) {
	t.Helper()
	for _, m := range c.Members {
		// Wait for enough Range requests to span more than one batch interval.
		method, numMore := "Range", 20.0
		if !slices.ContainsFunc(c.Members, func(m *cluster.Member) bool { return m.Version != binary.Etcd35 }) {
			method, numMore = "Txn", 3
		}
		want := numStartedRPCs(t, c, m, method) + numMore
		harness.Eventually(t, m.Name+" to receive "+method+" requests", func() bool {
			requireNoBatchOnAffectedMember(t, c, m)
			return numStartedRPCs(t, c, m, method) >= want
		})
	}
	for _, m := range c.Members {
		requireNoBatchOnAffectedMember(t, c, m)
	}
}

func requireNoBatchOnAffectedMember(t *testing.T, c *cluster.Cluster, m *cluster.Member) {
	t.Helper()
	if n := numStartedRPCs(t, c, m, "Txn"); n > 0 && m.Version != binary.Etcd35 {
		t.Fatalf("%s runs etcd %s and received %v transactions, want none", m.Name, m.Version, n)
	}
}

// numStartedRPCs returns how many calls of a gRPC method the member's current
// process has received.
func numStartedRPCs(t *testing.T, c *cluster.Cluster, m *cluster.Member, method string) float64 {
	t.Helper()
	return parallax.Sum(harness.MemberMetrics(t, c, m), "grpc_server_started_total", `grpc_method="`+method+`"`)
}

const keysPerBatch = 64

// startBatchReader starts a single member with keysPerBatch keys, and returns
// it together with the connection that Parallax would use for its batches.
func startBatchReader(t *testing.T, version string) (*cluster.Cluster, *tracking.Member) {
	t.Helper()
	// etcd 3.5.5 and 3.5.6 panic while they log a canceled transaction as slow,
	// so make the member regard every request as slow.
	slowFlag := "--warning-apply-duration=1ns"
	if binary.IsBefore(version, "3.6.0") {
		slowFlag = "--experimental-warning-apply-duration=1ns"
	}
	c := cluster.StartT(t, cluster.Options{Version: version, Size: 1, ExtraFlags: []string{slowFlag}})
	populateKeys(t, c, "/batch/", keysPerBatch, 1<<10)
	ep, err := endpoint.Parse(endpoint.Server, c.Members[0].ClientURL)
	require.NoError(t, err)

	tracker := tracking.NewTracker(tracking.Config{Endpoints: []endpoint.Endpoint{ep}})
	var wg sync.WaitGroup
	wg.Go(func() { tracker.Run(t.Context()) })
	t.Cleanup(wg.Wait)
	harness.Eventually(t, "batches to be allowed", func() bool {
		members := tracker.View().Members
		return len(members) == 1 && members[0].CanBatch()
	})
	return c, tracker.View().Members[0]
}

// batchAt returns reads of the keys that startBatchReader wrote.
func batchAt(revision int64) []tracking.KeyAtRevision {
	reads := make([]tracking.KeyAtRevision, keysPerBatch)
	for i := range reads {
		reads[i] = tracking.KeyAtRevision{Key: []byte(numberedKey("/batch/", i)), Revision: revision}
	}
	return reads
}

// readBatch sends one batch and returns its status code. It fails the test if a
// successful response lacks a key, which Parallax would take for a mismatch.
func readBatch(ctx context.Context, t *testing.T, m *tracking.Member, revision int64) codes.Code {
	t.Helper()
	resp := m.PinnedBatch(ctx, batchAt(revision))
	if resp.Err != nil {
		return status.Code(resp.Err)
	}
	var numKeys int
	for _, op := range resp.Body.GetResponses() {
		numKeys += len(op.GetResponseRange().GetKvs())
	}
	if numKeys != keysPerBatch {
		t.Fatalf("a batch at revision %d returned %d keys, want %d", revision, numKeys, keysPerBatch)
	}
	return codes.OK
}

func TestBatch_AddsNoRaftEntry(t *testing.T) {
	t.Parallel()
	for _, version := range binary.EtcdVersions() {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			_, member := startBatchReader(t, version)
			// A new member proposes a few entries of its own, such as the cluster
			// version, so one series of batches without an entry is enough.
			harness.Eventually(t, "a series of batches to leave the raft index unchanged", func() bool {
				before := member.Status(t.Context())
				revision := before.Body.GetHeader().GetRevision()
				for range 10 {
					if code := readBatch(t.Context(), t, member, revision); code != codes.OK {
						t.Fatalf("a batch failed with code %v", code)
					}
				}
				after := member.Status(t.Context())
				return before.Err == nil && after.Body.GetRaftIndex() == before.Body.GetRaftIndex()
			})
		})
	}
}

// etcd logs an error if a transaction is canceled while it is being executed.
// That is the point at which the affected versions panic, so the test continues
// until the member has reached it.
func TestBatch_MemberSurvivesCancellationAndCompaction(t *testing.T) {
	t.Parallel()
	for _, version := range binary.EtcdVersions() {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			c, member := startBatchReader(t, version)
			etcd := c.Members[0]
			traffic := load.Start(t.Context())
			defer traffic.Stop()
			traffic.Go(2*time.Millisecond, func(ctx context.Context, n int) error {
				resp, err := c.Client().Put(ctx, numberedKey("/batch/", n%keysPerBatch), "v")
				if err == nil {
					_, err = c.Client().Compact(ctx, resp.Header.Revision, clientv3.WithCompactPhysical())
				}
				return err
			})

			outcomes := map[codes.Code]int{}
			harness.Eventually(t, "successful, compacted and interrupted batches", func() bool {
				for range 200 {
					// Cancel after a random multiple of the last round-trip time, so that
					// the test adapts to the speed of the machine.
					start := time.Now()
					revision := member.Status(t.Context()).Body.GetHeader().GetRevision()
					ctx, cancel := context.WithCancel(t.Context())
					timer := time.AfterFunc(rand.N(4*time.Since(start)), cancel)
					outcomes[readBatch(ctx, t, member, max(revision-rand.Int64N(2), 2))]++
					timer.Stop()
					cancel()
				}
				if !etcd.Running() || outcomes[codes.Unavailable] > 0 {
					t.Fatalf("the member exited; outcomes of the batches: %v", outcomes)
				}
				return outcomes[codes.OK] > 0 && outcomes[codes.OutOfRange] > 0 &&
					logContains(t, etcd, "unexpected error during readonly txn")
			})
			if err := member.Status(t.Context()).Err; err != nil {
				t.Errorf("the member does not respond after the batches: %v", err)
			}
			t.Logf("outcomes of the batches: %v", outcomes)
		})
	}
}
