package proxy

import (
	"io"
	"net"
	"runtime"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/proxy/rawconn"
)

// A client that stops reading blocks its member, and vice versa. The proxy
// holds at most one buffer per direction. The test uses unbuffered pipes, so
// the byte counts are exact.
func TestRelay_AppliesBackpressure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client, member := servePipes(t, New(Config{}))

		startWriting := func(dst net.Conn) *atomic.Int64 {
			var sent atomic.Int64
			go func() {
				for {
					n, err := dst.Write(make([]byte, 1000))
					sent.Add(int64(n))
					if err != nil {
						return
					}
				}
			}()
			return &sent
		}
		for name, tc := range map[string]struct {
			sent     *atomic.Int64
			receiver net.Conn
		}{
			"client to member": {startWriting(client), member},
			"member to client": {startWriting(member), client},
		} {
			synctest.Wait() // until every goroutine is blocked
			if got := tc.sent.Load(); got > rawconn.BufferSize {
				t.Errorf("%s: the proxy accepted %d bytes although none were read", name, got)
			}
			const readSize = 10 << 10
			_, err := io.ReadFull(tc.receiver, make([]byte, readSize))
			require.NoError(t, err)
			synctest.Wait()
			if got := tc.sent.Load(); got < readSize || got > readSize+rawconn.BufferSize {
				t.Errorf("%s: the proxy accepted %d bytes after %d were read", name, got, readSize)
			}
		}
		_ = client.Close()
		_ = member.Close()
	})
}

// An idle connection holds no buffer. kube-apiserver may keep about two
// thousand idle connections.
func TestRelay_IdleConnsHoldNoBuffer(t *testing.T) {
	const numConns = 200
	p := New(Config{Endpoints: []endpoint.Endpoint{startMember(t, echo)}})
	address := startProxy(t, p)
	conns := make([]*net.TCPConn, numConns)
	for i := range conns {
		conns[i] = dialTCP(t, address)
		_, _ = conns[i].Write([]byte("x"))
		_, err := io.ReadFull(conns[i], make([]byte, 1))
		require.NoError(t, err)
	}

	// Collect twice, because a sync.Pool keeps its items until the second
	// collection.
	runtime.GC()
	runtime.GC()
	var whileOpen, afterClose runtime.MemStats
	runtime.ReadMemStats(&whileOpen)
	for _, c := range conns {
		_ = c.Close()
	}
	p.Close()
	runtime.GC()
	runtime.GC()
	runtime.ReadMemStats(&afterClose)

	// The measurement includes the test's own clients and member. One buffer per
	// direction would add 128 KiB.
	if perConn := (int64(whileOpen.HeapInuse) - int64(afterClose.HeapInuse)) / numConns; perConn > 24<<10 {
		t.Errorf("an idle connection holds %d bytes of heap", perConn)
	}
}
