package trust_test

import (
	"fmt"
	"net"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/pkg/trust"
)

// connect returns both ends of a new connection to l.
func connect(t testing.TB, l net.Listener) (client, server net.Conn) {
	client, err := net.Dial("tcp", l.Addr().String())
	require.NoError(t, err)
	server, err = l.Accept()
	require.NoError(t, err)
	t.Cleanup(func() { _, _ = client.Close(), server.Close() })
	return client, server
}

func listen(t testing.TB, address string) net.Listener {
	l, err := net.Listen("tcp", address)
	require.NoError(t, err)
	t.Cleanup(func() { _ = l.Close() })
	return l
}

func TestPeers_AcceptsOnlyRootAndSelf(t *testing.T) {
	testutil.RequireRoot(t)
	var peers trust.Peers
	for _, address := range []string{"127.0.0.1:0", "127.0.0.2:0", "[::1]:0"} {
		l := listen(t, address)
		for uid, want := range map[int]bool{0: true, 33: false, 4321: false, 65532: false} {
			client, server := connect(t, l)
			require.NoError(t, testutil.Must(client.(*net.TCPConn).SyscallConn()).Control(func(fd uintptr) {
				require.NoError(t, syscall.Fchown(int(fd), uid, uid))
			}))
			assert.Equal(t, want, peers.IsRootOrSelf(server), "UID %d at %s", uid, address)
		}
	}
}

// Linux can list a closed socket with UID 0, whoever owned it.
func TestPeers_RejectsClosedPeer(t *testing.T) {
	var peers trust.Peers
	client, server := connect(t, listen(t, "127.0.0.1:0"))
	require.True(t, peers.IsRootOrSelf(server))
	require.NoError(t, client.Close())
	assert.False(t, peers.IsRootOrSelf(server))
}

// Java, for example, reaches IPv4 addresses from an IPv6 socket.
func TestPeers_FindsDualStackPeer(t *testing.T) {
	l := listen(t, "127.0.0.1:0")
	fd := testutil.Must(syscall.Socket(syscall.AF_INET6, syscall.SOCK_STREAM, 0))
	defer func() { _ = syscall.Close(fd) }()
	address := l.Addr().(*net.TCPAddr)
	mapped := &syscall.SockaddrInet6{Addr: [16]byte(address.IP.To16()), Port: address.Port}
	require.NoError(t, syscall.Connect(fd, mapped))
	server := testutil.Must(l.Accept())
	defer server.Close()
	assert.True(t, new(trust.Peers).IsRootOrSelf(server))
}

func BenchmarkPeers(b *testing.B) {
	for _, numConns := range []int{1, 5000} {
		b.Run(fmt.Sprint(numConns, " connections"), func(b *testing.B) {
			var peers trust.Peers
			var server net.Conn
			l := listen(b, "127.0.0.1:0")
			for range numConns {
				_, server = connect(b, l)
			}
			for b.Loop() {
				require.True(b, peers.IsRootOrSelf(server))
			}
		})
	}
}
