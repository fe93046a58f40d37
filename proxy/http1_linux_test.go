package proxy

import (
	"io"
	"net"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/shadow/reset"
)

// A client that got the end of a reset watch before the FIN would send its next request on the same connection.
func TestAbort_EndsHTTP1WatchAndConnectionInOneSegment(t *testing.T) {
	detector := newDetector(false)
	request, created := gatewayRequest("watch", resumedWatchBody), streamHeader+bodyChunk(watchCreated)
	p := New(Config{Inspect: decodeWith(detector), lingerTimeout: testTimeout,
		Endpoints: []endpoint.Endpoint{startMember(t, func(c net.Conn) {
			_, _ = io.CopyN(io.Discard, c, int64(len(request)))
			_, _ = io.WriteString(c, created)
			discardAll(c)
		})}})
	c := dialTCP(t, startProxy(t, p))
	_, err := io.WriteString(c, request)
	require.NoError(t, err)
	_, err = io.CopyN(io.Discard, c, int64(len(created)))
	require.NoError(t, err)

	detector.Resetter().Begin(reset.All)
	rest, err := io.ReadAll(c)
	require.NoError(t, err)
	require.Equal(t, compactedAt("9"), string(rest))

	socket, err := p.openConns()[0].accepted.(*net.TCPConn).SyscallConn()
	require.NoError(t, err)
	require.NoError(t, socket.Control(func(fd uintptr) {
		isCorked, err := unix.GetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_CORK)
		require.NoError(t, err)
		assert.Equal(t, 1, isCorked, "TCP_CORK")
	}))
}
