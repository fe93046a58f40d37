package e2e

import (
	"bytes"
	"fmt"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// Clients that start something and never finish it neither stop the sampling
// nor exhaust the memory.
func TestServe_WithstandsIdleClients(t *testing.T) {
	c := cluster.StartT(t, cluster.Options{})
	start := func(t *testing.T, flags ...string) *parallax.Process {
		p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Flags: flags})
		harness.WaitForMembers(t, p, 3)
		return p
	}

	t.Run("watch streams", func(t *testing.T) {
		p := start(t)
		client := harness.Connect(t, p.ClientURL)
		create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("/idle")}}
		for range 2000 {
			watch, err := pb.NewWatchClient(client.ActiveConnection()).Watch(t.Context())
			require.NoError(t, err)
			require.NoError(t, watch.Send(&pb.WatchRequest{RequestUnion: create}))
		}
		expectWritesSampled(t, p, client)
	})

	t.Run("announced messages", func(t *testing.T) {
		p := start(t, "--shadow-max-reads-per-second=1000") // samples every call
		for range 74 {
			announceMessages(t, dialAndSend(t, p, http2.ClientPreface))
		}
		expectWritesSampled(t, p, harness.Connect(t, p.ClientURL))
	})

	for _, size := range []int{8000, 64_000} { // within and beyond what Parallax buffers
		for protocol, data := range map[string]string{
			"HTTP1": "GET /version HTTP/1.1\r\nHost: etcd\r\nA: " + strings.Repeat("a", size),
			"HTTP2": unfinishedHeaderBlock(size),
		} {
			t.Run(fmt.Sprintf("%s headers of %d bytes", protocol, size), func(t *testing.T) {
				// At this rate, 4,300 connections use half of the chart's memory limit.
				const maxBytesPerConn = 60 << 10
				conns := testSize(500, 4300)
				p := start(t, "--host-whitelist=etcd") // HTTP/1.1 headers are not buffered otherwise
				before := harness.MemoryUsage(t, p).RSS
				for n := 1; n <= conns; n++ {
					dialAndSend(t, p, data)
					if n%50 != 0 {
						continue
					}
					harness.Eventually(t, "the connections to be relayed or rejected", func() bool {
						m := harness.Metrics(t, p)
						return parallax.Sum(m, "parallax_proxy_member_connections")+
							parallax.Sum(m, "parallax_proxy_connections_rejected_total") >= float64(n)
					})
				}
				peak := harness.MemoryUsage(t, p).Peak
				t.Logf("%d connections raised the RSS from %d to %d MiB", conns, before>>20, peak>>20)
				if limit := conns*maxBytesPerConn + 16<<20; int(peak-before) > limit {
					t.Errorf("want an increase of at most %d MiB", limit>>20)
				}
			})
		}
	}
}

func expectWritesSampled(t *testing.T, p *parallax.Process, client *clientv3.Client) {
	t.Helper()
	harness.Eventually(t, "a write to be verified", func() bool {
		_, err := client.Put(t.Context(), "/written", strings.Repeat("v", 4000))
		return err == nil && harness.SumMetric(t, p, "parallax_shadow_verified_writes_total") > 0
	})
	if n := harness.SumMetric(t, p, "parallax_shadow_samples_dropped_total", `reason="memory"`); n > 0 {
		t.Errorf("%v samples were dropped for lack of memory", n)
	}
}

// dialAndSend returns a client connection that stays open until the test ends.
func dialAndSend(t *testing.T, p *parallax.Process, data string) net.Conn {
	t.Helper()
	conn, err := new(net.Dialer).DialContext(t.Context(), "tcp", strings.TrimPrefix(p.ClientURL, "http://"))
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	_ = conn.SetDeadline(time.Now().Add(harness.WaitTimeout))
	_, _ = io.WriteString(conn, data) // fails if Parallax rejects the client
	return conn
}

// announceMessages sends the first byte of transactions of nearly 1 MiB in all,
// and waits until the member has received them.
func announceMessages(t *testing.T, conn net.Conn) {
	t.Helper()
	block := bytes.NewBuffer(nil)
	for _, field := range [][2]string{
		{":method", "POST"}, {":scheme", "http"}, {":path", pb.KV_Txn_FullMethodName}, {":authority", "etcd"},
		{"content-type", "application/grpc"},
	} {
		_ = hpack.NewEncoder(block).WriteField(hpack.HeaderField{Name: field[0], Value: field[1], Sensitive: true})
	}
	f := http2.NewFramer(conn, conn) // a failed write also makes the read fail
	_ = f.WriteSettings()
	for id, size := uint32(1), 512<<10; size >= 1<<10; id, size = id+2, size/2 {
		_ = f.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: block.Bytes(), EndHeaders: true})
		_ = f.WriteData(id, false, []byte{0, 0, byte(size >> 16), byte(size >> 8), 0, 'x'})
	}
	_ = f.WritePing(false, [8]byte{})
	for {
		frame, err := f.ReadFrame()
		require.NoError(t, err)
		if ping, ok := frame.(*http2.PingFrame); ok && ping.IsAck() {
			return
		}
	}
}

// unfinishedHeaderBlock returns the start of an HTTP/2 connection, which ends
// after size bytes of a header block. size must be a multiple of 8,000.
func unfinishedHeaderBlock(size int) string {
	out := bytes.NewBufferString(http2.ClientPreface)
	f := http2.NewFramer(out, nil)
	_ = f.WriteSettings()
	_ = f.WriteHeaders(http2.HeadersFrameParam{StreamID: 1})
	field := []byte("\x00\x01a\x60" + strings.Repeat("b", 0x60))
	for range size / 8000 {
		_ = f.WriteContinuation(1, false, bytes.Repeat(field, 8000/len(field)))
	}
	return out.String()
}
