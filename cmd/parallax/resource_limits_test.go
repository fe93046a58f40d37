package main

import (
	"context"
	"net"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"

	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
)

// A flood of idle connections exceeds the limit on open files. Existing and new
// clients must still be served, the process must not spin, and the condition
// must be logged only once.
func TestServe_SurvivesIdleConnectionFlood(t *testing.T) {
	const (
		numIdleConns = 150
		measureFor   = 3 * time.Second
		maxCPUTime   = time.Second
		limitMessage = "client connection limit reached"
	)
	p := startServeProcessAfter(t, "ulimit -n 100", endpointsFlag(startConsistentCluster(t)))
	mustReadKeys := func(kv pb.KVClient) {
		t.Helper()
		for range 20 {
			mustReadKey(t, kv, grpc.WaitForReady(true))
		}
	}
	existingClient := servetest.NewKVClient(t, p.clientAddr)
	mustReadKeys(existingClient)

	var idleConns []net.Conn
	closeIdleConns := func() {
		for _, conn := range idleConns {
			_ = conn.Close()
		}
	}
	defer closeIdleConns()
	for range numIdleConns {
		// The kernel completes the handshake even if Parallax does not accept.
		conn, err := net.Dial("tcp", p.clientAddr)
		require.NoError(t, err)
		idleConns = append(idleConns, conn)
	}
	p.waitForLog(t, limitMessage)

	cpuTimeBefore := p.cpuTime(t)
	mustReadKeys(existingClient)
	mustReadKeys(servetest.NewKVClient(t, p.clientAddr))
	time.Sleep(measureFor) // measure the CPU use of the idle process
	if used := p.cpuTime(t) - cpuTimeBefore; used > maxCPUTime {
		t.Errorf("used %v of CPU time while idle for %v, want at most %v", used, measureFor, maxCPUTime)
	}
	log := p.stderr.String()
	if n := strings.Count(log, limitMessage); n != 1 || strings.Contains(log, "too many open files") {
		t.Errorf("the limit was logged %d times, want once and no EMFILE error: %.10000s", n, log)
	}

	closeIdleConns()
	mustReadKeys(servetest.NewKVClient(t, p.clientAddr))
	p.waitForMembersUp(t, 3)
}

// A limit of 1,000 open files leaves room for 419 clients.
func TestServe_MentionsOpenFileLimitOnlyIfLow(t *testing.T) {
	t.Parallel()
	endpoints := endpointsFlag(startConsistentCluster(t))

	ample := startServeProcessAfter(t, "ulimit -n 1000", endpoints, "--max-connections=500")
	require.NotContains(t, ample.stderr.String(), "open file limit")

	low := startServeProcessAfter(t, "ulimit -n 1000", endpoints)
	require.Contains(t, low.stderr.String(), "open_file_limit=1000 max_connections=419")
}

// With GOMEMLIMIT=64MiB, four clients each read 40 values of 1 MiB, which is
// more than the shadow can compare. The clients must be served, memory must stay
// bounded, and the comparisons that were not completed must be counted.
func TestServe_BoundsMemoryForLargeResponses(t *testing.T) {
	const (
		numValues  = 40
		numClients = 4

		// GOMEMLIMIT is a soft limit, so allow more than that, but less than
		// the total size of the responses.
		maxMemoryMiB = 128
	)
	var kvs []*mvccpb.KeyValue
	for i := range numValues {
		kvs = append(kvs, &mvccpb.KeyValue{
			Key: []byte{'/', byte('A' + i)}, Value: make([]byte, 1<<20), CreateRevision: 3, ModRevision: 3, Version: 1,
		})
	}
	c := etcdtest.Start(t, 3, 10)
	for _, m := range c.Members {
		m.Update(func(m *etcdtest.Member) {
			m.RangeFunc = func(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
				return &pb.RangeResponse{Kvs: kvs}, nil
			}
		})
	}
	p := startServeProcessAfter(t, "export GOMEMLIMIT=64MiB", endpointsFlag(c))
	p.waitForMembersUp(t, 3)

	results := make(chan error)
	for range numClients {
		kv := servetest.NewKVClient(t, p.clientAddr)
		go func() {
			// On a slow machine, the proxy may close a new connection whose member awaits its first
			// restart check. Like etcd's client, dial again in that case.
			_, err := kv.Range(t.Context(),
				&pb.RangeRequest{Key: []byte("/"), RangeEnd: []byte("0"), Revision: 10, Serializable: true},
				grpc.WaitForReady(true))
			results <- err
		}()
	}
	for range numClients {
		if err := <-results; err != nil {
			t.Errorf("reading a range of %d MiB: %v", numValues, err)
		}
	}

	if used := p.memoryMiB(t); used > maxMemoryMiB {
		t.Errorf("memory use = %.0f MiB, want at most %d", used, maxMemoryMiB)
	}
	inconclusive := regexp.MustCompile(`\nparallax_shadow_comparisons_total\{.*verdict="inconclusive".*\} [1-9]`)
	waitFor(t, "an inconclusive check to be counted", func() bool {
		return inconclusive.MatchString(p.scrapeMetrics(t))
	})
}
