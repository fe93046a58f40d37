package e2e

import (
	"bytes"
	"encoding/binary"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/incident"
	etcd "github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestServe_ServesClientsUnderOverload combines 4,000 connections with one
// watch each, 500 MiB responses, more requests than the shadow can compare, a
// continuous scan, repeated runs of "parallax check", and 100 event
// subscribers. Clients must be served, every watch must survive, dropped comparisons
// must be counted, and memory must stay bounded (the fault isolation guarantee
// in docs/design/guarantees.md). Latency is measured separately by tests/cmd/bench,
// which needs an idle machine.
func TestServe_ServesClientsUnderOverload(t *testing.T) {
	harness.SkipUnlessFull(t)
	const (
		numWatches     = 4000
		numSubscribers = 100
		numChecks      = 2

		// Each large response is a transaction that reads all keys, of 1 MiB
		// each, rangesPerTxn times.
		numKeys      = 50
		rangesPerTxn = 10
		numLargeTxns = 2

		// maxRSS is less than the size of one large response.
		maxRSS = 384 << 20
	)
	c := cluster.StartT(t, cluster.Options{Version: etcd.Etcd36})
	populateKeys(t, c, "/large/", numKeys, 1<<20)
	p := parallax.StartT(t, parallax.Options{
		Endpoints: c.Endpoints(), Flags: []string{"--scan-interval=1s"},
	})
	clients := harness.StartCheckingClients(t, p.ClientURL, "/honest", 3)
	var watches []*http2.Framer
	for range numWatches {
		watches = append(watches, openRawWatch(t, p.ClientURL))
	}
	for range numSubscribers {
		stream, err := http.Get(p.AdminURL + "/v1/log?follow=true")
		require.NoError(t, err)
		defer stream.Body.Close()
	}

	var checkWG sync.WaitGroup
	checkWG.Go(func() {
		for range numChecks {
			out, code := harness.RunParallax(t, "check", "--endpoints="+strings.Join(c.Endpoints(), ","))
			if code != 0 {
				t.Errorf("parallax check: exit code %d\n%s", code, out)
			}
		}
	})
	rangeOp := &etcdserverpb.RequestOp{Request: &etcdserverpb.RequestOp_RequestRange{
		RequestRange: &etcdserverpb.RangeRequest{Key: []byte("/large/"), RangeEnd: []byte("/large0"),
			Serializable: true},
	}}
	for range numLargeTxns {
		call := startRawCall(t, p.ClientURL, "KV/Txn", true,
			&etcdserverpb.TxnRequest{Success: slices.Repeat([]*etcdserverpb.RequestOp{rangeOp}, rangesPerTxn)})
		if n, err := readResponseSize(call); err != nil || n < rangesPerTxn*numKeys<<20 {
			t.Errorf("received only %d MiB of a large response: %v", n>>20, err)
		}
	}
	checkWG.Wait()
	clients.WaitForRounds(t, 20)
	clients.Stop(t)

	_, err := c.Put(t.Context(), "/watched", "v")
	require.NoError(t, err)
	for i, w := range watches {
		for gotEvent := false; !gotEvent; {
			f, err := w.ReadFrame()
			require.NoError(t, err, "watch %d of %d", i, numWatches)
			gotEvent = f.Header().Type == http2.FrameData
		}
	}

	m := harness.Metrics(t, p)
	dropped := parallax.Sum(m, "parallax_shadow_samples_dropped_total", `reason="queue_full"`)
	busy := parallax.Sum(m, "parallax_shadow_client_requests_total", `decision="rate_limited"`)
	if dropped+busy == 0 {
		t.Error("the overloaded shadow counted no dropped or rate-limited request")
	}
	peakRSS := harness.MemoryUsage(t, p).Peak
	t.Logf("peak RSS: %d MiB", peakRSS>>20)
	if peakRSS > maxRSS {
		t.Errorf("peak RSS is %d MiB, want at most %d", peakRSS>>20, maxRSS>>20)
	}
	harness.AssertNoDivergence(t, p)
}

// TestScan_BoundsMemoryWithManyDivergentKeys checks that Parallax needs little
// memory to handle many divergent keys, and that the log says that it does not
// name them all (the bounded resources guarantee in docs/design/guarantees.md).
func TestScan_BoundsMemoryWithManyDivergentKeys(t *testing.T) {
	t.Parallel()
	const maxRSS = 150 << 20
	numKeys := testSize(2*incident.MaxKeys, 200_000)
	c := startDivergentCluster(t, numKeys)
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), NoClientListener: true,
		Flags: []string{"--state-dir=" + t.TempDir()}})
	waitForScans(t, p, 1)
	waitForEvent(t, p, func(e parallax.IncidentEvent) bool { return e.Kind == divergence.MoreKeys })
	if keys, n := len(p.DivergentKeys()), numAttributedFindings(p); keys != incident.MaxKeys || n > keys+1 {
		t.Errorf("the log has %d keys in %d findings, want %d keys and more_keys", keys, n, incident.MaxKeys)
	}
	peakRSS := harness.MemoryUsage(t, p).Peak
	t.Logf("peak RSS: %d MiB", peakRSS>>20)
	if peakRSS > maxRSS {
		t.Errorf("want a peak RSS of at most %d MiB", maxRSS>>20)
	}
}

// readResponseSize reads a gRPC response up to its trailers and returns the
// total size of its DATA frames.
func readResponseSize(call *http2.Framer) (n int, err error) {
	for {
		f, err := call.ReadFrame()
		if err != nil {
			return n, err
		}
		if f.Header().Type == http2.FrameData {
			n += int(f.Header().Length)
		}
		if f.Header().Type == http2.FrameHeaders && f.Header().Flags.Has(http2.FlagHeadersEndStream) {
			return n, nil
		}
	}
}

// openRawWatch creates a watch using raw HTTP/2 frames, and reads up to the
// response that confirms its creation.
func openRawWatch(t *testing.T, url string) *http2.Framer {
	t.Helper()
	f := startRawCall(t, url, "Watch/Watch", false,
		&etcdserverpb.WatchRequest{RequestUnion: &etcdserverpb.WatchRequest_CreateRequest{
			CreateRequest: &etcdserverpb.WatchCreateRequest{Key: []byte("/watched")},
		}})
	for first := true; ; first = false {
		frame, err := f.ReadFrame()
		require.NoError(t, err)
		switch kind := frame.Header().Type; {
		case first && kind != http2.FrameSettings, kind == http2.FrameGoAway:
			t.Fatalf("unexpected: %v", frame)
		case kind == http2.FrameData:
			return f
		}
	}
}

// startRawCall opens a connection and sends a gRPC request using raw HTTP/2
// frames, with a flow control window of 1 GiB for the response. If endStream is
// true, it half-closes the stream after the request.
func startRawCall(t *testing.T, url, method string, endStream bool, request proto.Message) *http2.Framer {
	t.Helper()
	conn, err := net.Dial("tcp", strings.TrimPrefix(url, "http://"))
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })

	const stream, window = 1, 1 << 30
	var out bytes.Buffer // writes to a buffer cannot fail
	out.WriteString(http2.ClientPreface)
	f := http2.NewFramer(&out, idleTimeoutConn{conn})
	_ = f.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: window})
	_ = f.WriteWindowUpdate(0, window)

	var block bytes.Buffer
	encoder := hpack.NewEncoder(&block)
	for _, field := range [][2]string{
		{":method", "POST"}, {":scheme", "http"}, {":path", "/etcdserverpb." + method}, {":authority", "etcd"},
		{"content-type", "application/grpc"}, {"te", "trailers"},
	} {
		_ = encoder.WriteField(hpack.HeaderField{Name: field[0], Value: field[1]})
	}
	_ = f.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: block.Bytes(), EndHeaders: true})

	message, err := proto.Marshal(request)
	require.NoError(t, err)
	prefix := binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message)))
	_ = f.WriteData(stream, endStream, append(prefix, message...))
	_ = f.WriteSettingsAck()
	_, err = conn.Write(out.Bytes())
	require.NoError(t, err)
	return f
}

// idleTimeoutConn is a connection whose reads fail if no data arrives for 90
// seconds.
type idleTimeoutConn struct{ net.Conn }

func (c idleTimeoutConn) Read(b []byte) (int, error) {
	if err := c.SetReadDeadline(time.Now().Add(90 * time.Second)); err != nil {
		return 0, err
	}
	return c.Conn.Read(b)
}
