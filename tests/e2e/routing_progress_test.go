package e2e

// These tests stall the member of a client that asks for the progress of its watches, as kube-apiserver
// does while a request waits for its watch cache.

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/load"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// repeat calls op ten times per second until the test ends or the traffic is finished.
func repeat(t *testing.T, op load.Operation) *load.Traffic {
	traffic := load.Start(t.Context())
	t.Cleanup(traffic.Stop)
	traffic.Timeout = harness.WaitTimeout
	traffic.GoAtRate(10, load.Forever, op)
	return traffic
}

func keepAskingForProgress(t *testing.T, client *clientv3.Client) {
	repeat(t, func(ctx context.Context, _ int) error { return client.RequestProgress(ctx) })
}

// startStallable starts a cluster that [harness.StartBlockedDefrag] can stall, and a proxy that prefers
// the follower m.
func startStallable(t *testing.T) (c *cluster.Cluster, p *parallax.Process, m *cluster.Member) {
	t.Helper()
	c = startPatientCluster(t)
	populateKeys(t, c, "/large/", 32, 64<<10)
	m = pickFollower(t, c)
	p = startVerified(t, []string{m.ClientURL}, failoverFlag)
	return c, p, m
}

// TestProgress_SlowDiskFailsNoWrite delays each fdatasync of the member by 0.5 s, until the watch has moved.
func TestProgress_SlowDiskFailsNoWrite(t *testing.T) {
	t.Parallel()
	testutil.RequireProgram(t, "strace")
	ctx, cancel := context.WithTimeout(t.Context(), 2*harness.WaitTimeout)
	defer cancel()
	_, p, m := startStallable(t)
	client := connectToMember(t, p, m)
	watch := client.Watch(ctx, "/written/", clientv3.WithPrefix())
	keepAskingForProgress(t, client)
	writes := repeat(t, func(ctx context.Context, n int) error {
		_, err := client.Put(ctx, numberedKey("/written/", n), "v")
		return err
	})

	strace := slowSyncCommand(ctx, m, 500*time.Millisecond)
	require.NoError(t, strace.Start())
	t.Cleanup(func() { _ = strace.Wait() })
	var received []string
	receive := func() (memberID uint64) {
		resp, isOpen := <-watch
		require.True(t, isOpen, "the watch has ended, or has waited in vain")
		require.NoError(t, resp.Err())
		for _, event := range resp.Events {
			received = append(received, string(event.Kv.Key))
		}
		return resp.Header.MemberId
	}
	for memberID := m.ID; memberID == m.ID; {
		memberID = receive()
	}

	writes.Finish()
	require.NoError(t, writes.Err(), "%d writes failed", writes.Failed.Load())
	stored, err := client.Get(ctx, "/written/", clientv3.WithPrefix(),
		clientv3.WithSort(clientv3.SortByModRevision, clientv3.SortAscend))
	require.NoError(t, err)
	var want []string
	for _, kv := range stored.Kvs {
		want = append(want, string(kv.Key))
	}
	require.Len(t, want, int(writes.Succeeded.Load()))
	for len(received) < len(want) {
		receive()
	}
	assert.Equal(t, want, received)
}

// TestProgress_MovesCallsWithoutResponse makes calls to which a defragmenting member sends no response
// headers. They must leave the member before the watch of a bystander that does not ask for progress.
func TestProgress_MovesCallsWithoutResponse(t *testing.T) {
	t.Parallel()
	t.Run("new watch", func(t *testing.T) {
		t.Parallel()
		harness.RepeatIfSkipped(t, func(t *testing.T) {
			s := newLongStall(t)
			revision := s.begin(t)
			keepAskingForProgress(t, s.client)
			resp := <-s.client.Watch(s.ctx, "/event", clientv3.WithRev(revision))
			require.Len(t, resp.Events, 1, "error: %v", resp.Err())
			s.requireBystanderIsWaiting(t)
			s.skipUnlessInterrupted(t, "/etcdserverpb.Watch/Watch")
		})
	})
	t.Run("reads", func(t *testing.T) {
		t.Parallel()
		harness.RepeatIfSkipped(t, func(t *testing.T) {
			s := newLongStall(t)
			s.client.Watch(s.ctx, "/quiet")
			keepAskingForProgress(t, s.client)
			gets := repeat(t, func(ctx context.Context, _ int) error {
				_, err := s.client.Get(ctx, "/event")
				return err
			})
			s.begin(t)
			require.NoError(t, gets.WaitForRequests(s.ctx, 10))
			gets.Finish()
			require.NoError(t, gets.Err())
			s.requireBystanderIsWaiting(t)
			s.skipUnlessInterrupted(t, "/etcdserverpb.KV/Range")
		})
	})
}

// A longStall is a defragmentation that lasts until the end of the test.
type longStall struct {
	ctx            context.Context
	cluster        *cluster.Cluster
	proxy          *parallax.Process
	member         *cluster.Member
	client         *clientv3.Client
	bystanderWatch clientv3.WatchChan
}

func newLongStall(t *testing.T) *longStall {
	t.Helper()
	s := new(longStall)
	s.cluster, s.proxy, s.member = startStallable(t)
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	t.Cleanup(cancel)
	s.ctx = ctx
	s.client = connectToMember(t, s.proxy, s.member)
	s.bystanderWatch = connectToMember(t, s.proxy, s.member).Watch(ctx, "/event")
	return s
}

// begin stalls the member, writes the key /event through another member, and returns its revision.
func (s *longStall) begin(t *testing.T) (revision int64) {
	t.Helper()
	harness.StartBlockedDefrag(t, s.member)
	harness.WaitForDefragLock(t, s.member)
	resp, err := s.cluster.OtherMembers(s.member)[0].Client().Put(s.ctx, "/event", "v")
	require.NoError(t, err)
	return resp.Header.Revision
}

func (s *longStall) requireBystanderIsWaiting(t *testing.T) {
	t.Helper()
	require.Empty(t, s.bystanderWatch, "the calls moved only when the stall had become long")
}

func (s *longStall) skipUnlessInterrupted(t *testing.T, method string) {
	t.Helper()
	const name = "parallax_proxy_requests_total"
	label := fmt.Sprintf("method=%q", method)
	if harness.SumMetric(t, s.proxy, name, label) == harness.SumMetric(t, s.proxy, name, label, `code="OK"`) {
		t.Skipf("the member was drained before a call of %s had reached it", method)
	}
}

// TestProgress_ResetReachesWatchOnStalledMember has the client of a divergent member resume its watch on
// a member whose defragmentation Parallax has not noticed yet. The client must still list again.
func TestProgress_ResetReachesWatchOnStalledMember(t *testing.T) {
	t.Parallel()
	harness.RepeatIfSkipped(t, testResetReachesWatchOnStalledMember)
}

func testResetReachesWatchOnStalledMember(t *testing.T) {
	c := cluster.StartT(t, cluster.Options{Size: 5, ElectionTimeout: patientElectionTimeout})
	populateKeys(t, c, "/large/", 32, 64<<10)
	stalled := pickFollower(t, c)
	divergent := c.OtherMembers(stalled)[0]
	p := startVerified(t, []string{divergent.ClientURL, stalled.ClientURL}, failoverFlag, resetFlag)
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()

	// The client can reconnect only once the defragmentation has begun.
	var client *clientv3.Client
	mayDial := make(chan struct{}, 1)
	dial := grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
		select {
		case <-mayDial:
		case <-ctx.Done():
		}
		return new(net.Dialer).DialContext(ctx, "tcp", address)
	})
	harness.Eventually(t, "a client to reach "+divergent.Name, func() bool {
		var err error
		mayDial <- struct{}{}
		client, err = clientv3.New(clientv3.Config{
			Endpoints: []string{p.ClientURL}, DialOptions: []grpc.DialOption{dial}, Logger: zap.NewNop(),
		})
		require.NoError(t, err)
		id, err := servingMemberID(ctx, client)
		if err != nil || id != divergent.ID {
			_ = client.Close()
		}
		return id == divergent.ID
	})
	defer func() { _ = client.Close() }()
	watch := client.Watch(ctx, "/quiet")
	keepAskingForProgress(t, client)

	skipWrite(t, divergent)
	waitForNoClients(t, p)
	harness.StartBlockedDefrag(t, stalled)
	harness.WaitForDefragLock(t, stalled)
	close(mayDial)
	harness.Eventually(t, "the client to reconnect", func() bool {
		return harness.SumMetric(t, p, "parallax_proxy_member_connections") > 0
	})
	if numProxiedConns(t, p, stalled) == 0 {
		t.Skip("the stall was noticed before the client had reconnected")
	}

	var err error
	for resp := range watch {
		err = resp.Err()
	}
	require.ErrorIs(t, err, rpctypes.ErrCompacted)
}

// TestProgress_OtherClientSurvivesLateResponse speaks gRPC over net/http instead of grpc-go. No client
// cancels a read that the proxy has ended, so the member answers on a stream that is closed.
func TestProgress_OtherClientSurvivesLateResponse(t *testing.T) {
	t.Parallel()
	harness.RepeatIfSkipped(t, testOtherClientSurvivesLateResponse)
}

func testOtherClientSurvivesLateResponse(t *testing.T) {
	_, p, m := startStallable(t)
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	transport := &http.Transport{Protocols: new(http.Protocols)}
	transport.Protocols.SetUnencryptedHTTP2(true)
	defer transport.CloseIdleConnections()
	call := func(method string, body io.Reader) <-chan string {
		status := make(chan string, 1)
		go func() { status <- callOverHTTP2(ctx, transport, p.ClientURL+"/etcdserverpb."+method, body) }()
		return status
	}
	get := &pb.RangeRequest{Key: []byte("/large/"), RangeEnd: []byte("/large0")}
	require.Equal(t, "0", <-call("KV/Range", bytes.NewReader(grpcMessage(t, get))))
	if numProxiedConns(t, p, m) == 0 {
		t.Skip("the client has reached another member")
	}

	finish := harness.StartBlockedDefrag(t, m)
	harness.WaitForDefragLock(t, m)
	watchRequests, watchWriter := io.Pipe()
	defer func() { _ = watchWriter.Close() }()
	watch := call("Watch/Watch", watchRequests)
	read := call("KV/Range", bytes.NewReader(grpcMessage(t, get)))
	write := call("KV/Put", bytes.NewReader(grpcMessage(t, &pb.PutRequest{Key: []byte("/written")})))
	progress := grpcMessage(t, &pb.WatchRequest{
		RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}},
	})
	repeat(t, func(context.Context, int) error {
		_, err := watchWriter.Write(progress)
		return err
	})

	readStatus := <-read
	if readStatus == "0" {
		t.Skip("the member was drained before the read had reached it")
	}
	assert.Equal(t, "14", readStatus)
	assert.Equal(t, "14", <-watch)
	finish()
	assert.Equal(t, "0", <-write)
	assert.Equal(t, "0", <-call("KV/Range", bytes.NewReader(grpcMessage(t, get))))
}

// grpcMessage returns message with gRPC's prefix.
func grpcMessage(t *testing.T, message proto.Message) []byte {
	t.Helper()
	body, err := proto.Marshal(message)
	require.NoError(t, err)
	return append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(body))), body...)
}

// callOverHTTP2 makes a gRPC call, and returns its numeric status, or the text of the transport's error.
func callOverHTTP2(ctx context.Context, transport *http.Transport, url string, body io.Reader) string {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, url, body)
	if err != nil {
		return err.Error()
	}
	req.Header.Set("Content-Type", "application/grpc")
	resp, err := transport.RoundTrip(req)
	if err != nil {
		return err.Error()
	}
	defer func() { _ = resp.Body.Close() }()
	if _, err := io.Copy(io.Discard, resp.Body); err != nil {
		return err.Error()
	}
	return resp.Header.Get("Grpc-Status") + resp.Trailer.Get("Grpc-Status") // only one of them is set
}
