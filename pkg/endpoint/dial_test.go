package endpoint

import (
	"context"
	"net"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestDial_PrefersIPv4ForPlaintextLocalhost(t *testing.T) {
	for name, tt := range map[string]struct {
		url, refusing, want string
	}{
		"etcd listens on IPv4": {url: "http://localhost:2379", want: "127.0.0.1:2379"},
		"etcd listens on IPv6": {url: "http://localhost:2379", refusing: "127.0.0.1:2379", want: "localhost:2379"},
		"TLS":                  {url: "https://localhost:2379", want: "localhost:2379"},
		"another name":         {url: "http://etcd:2379", want: "etcd:2379"},
	} {
		e, err := Parse(Server, tt.url)
		require.NoError(t, err)

		var reached string
		_, err = e.Dial(t.Context(), func(_ context.Context, _, address string) (net.Conn, error) {
			if address == tt.refusing {
				return nil, syscall.ECONNREFUSED
			}
			reached = address
			return &net.TCPConn{}, nil
		}, e.Address)
		require.NoError(t, err, name)
		assert.Equal(t, tt.want, reached, name)
	}
}
