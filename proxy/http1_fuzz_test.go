package proxy

import (
	"bytes"
	"io"
	"net"
	"runtime"
	"strings"
	"testing"
	"time"

	promtest "github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/pkg/inspect"
	"github.com/etcd-parallax/parallax/proxy/tap"
)

func liveHeapBytes() int64 {
	var stats runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}

// The input is a conversation in which the client and the member take turns, separated by "|". In some
// inputs, the last turn is repeated until it has flooded the connection.
func FuzzRelayHTTP1(f *testing.F) {
	const (
		floodBytes = 4 << 20
		// maxHeapGrowth has room for the records of a full pipeline, which are not part of the budget.
		maxHeapGrowth = floodBytes / 2
		// Floods are slow, so only this value of the second argument causes one.
		flood = 255

		ok     = "HTTP/1.1 200 OK\r\n"
		huge   = "Content-Length: 999999999\r\n\r\n"
		header = `{"header":{"cluster_id":"1","member_id":"2","revision":"9"}`
	)
	list, watch := gatewayRequest("kv/range", listBody), gatewayRequest("watch", resumedWatchBody)
	txn := gatewayRequest("kv/txn", `{"success":[{"request_put":{"key":"YQ=="}},{"request_range":{"revision":1}}]}`)
	for i, conversation := range []string{
		list + "|" + streamHeader + bodyChunk(header+`,"kvs":[{"key":"YQ==","mod_revision":"3"}]}`) + "0\r\n\r\n",
		watch + "|" + streamHeader + bodyChunk(watchCreated) +
			bodyChunk(`{"result":`+header+`,"events":[{"kv":{"key":"YQ==","mod_revision":"9"}}]}}`),
		txn + "HEAD /version HTTP/1.1\r\n\r\n|" + ok + "Content-Length: 11\r\n\r\n{\"code\":11}" + ok + huge,
		"POST /v3/kv/put HTTP/1.1\r\nExpect: 100-continue\r\nTransfer-Encoding: chunked\r\n\r\n" +
			"|HTTP/1.1 100 Continue\r\n\r\n|2\r\n{}\r\n0\r\n\r\n|" + ok + "\r\n" + header + "}",
		"GET /v3/watch HTTP/1.1\r\nUpgrade: websocket\r\n\r\n|HTTP/1.1 101 Switching Protocols\r\n\r\n|\x81\x02{}",
	} {
		f.Add(conversation, uint8(i*i*i))
	}
	for _, conversation := range []string{
		"GET / HTTP/1.1\r\n||X: y\r\n",
		"POST /v3/kv/put HTTP/1.1\r\n" + huge + `{"value":"||AAAA`,
		list + "|" + ok + huge + header + `,"kvs":[||{"key":"YQ=="},`,
		txn,
	} {
		f.Add(conversation, uint8(flood))
	}

	// Stalled requests use up the shared budget, which leaves each connection only its small reserve.
	decoder := newDecoder(true)
	var stalled []inspect.Inspector
	for range 8 {
		handler, _ := decoder(inspect.Conn{})
		stalled = append(stalled, handler.StartCall(inspect.Call{Method: pb.KV_Put_FullMethodName}))
		stalled[len(stalled)-1].RequestData(make([]byte, 4<<20), 1<<30, false)
	}
	defer runtime.KeepAlive(stalled)

	f.Fuzz(func(t *testing.T, conversation string, chunkSize uint8) {
		p := New(Config{Inspect: decoder, Metrics: NewMetrics(nil)})
		client, member := servePipes(t, p)
		ends := [2]net.Conn{client, member}
		for _, end := range ends {
			require.NoError(t, end.SetDeadline(time.Now().Add(testTimeout)))
		}
		relay := func(turn int, text string, size int) {
			go func() {
				for rest := text; rest != ""; rest = rest[min(size, len(rest)):] {
					_, _ = io.WriteString(ends[turn%2], rest[:min(size, len(rest))])
				}
			}()
			got := make([]byte, len(text))
			_, err := io.ReadFull(ends[1-turn%2], got)
			require.NoError(t, err)
			require.True(t, bytes.Equal([]byte(text), got), "turn %d arrived as %.200q", turn, got)
		}

		// The first request selects HTTP/1.1.
		turns := strings.Split("GET /health HTTP/1.1\r\n\r\n|HTTP/1.1 204 No Content\r\n\r\n|"+conversation, "|")
		for i, text := range turns {
			relay(i, text, 1+int(chunkSize)+100*max(0, 2-i))
		}

		if last := turns[len(turns)-1]; chunkSize == flood && last != "" {
			before := liveHeapBytes()
			text := strings.Repeat(last, 1+(64<<10)/len(last))
			for sent := 0; sent < floodBytes; sent += len(text) {
				relay(len(turns)-1, text, len(text))
			}
			require.Less(t, liveHeapBytes()-before, int64(maxHeapGrowth))
		}

		// The proxy must not have added anything either.
		relay(0, "end", 3)
		relay(1, "end", 3)
		p.Close()
		require.Zero(t, promtest.ToFloat64(p.cfg.Metrics.tapFailures.WithLabelValues(string(tap.ReasonPanic))))
	})
}
