package loopback

import (
	"fmt"
	"net"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

func TestAddress_IsFreeWhileProcessesStart(t *testing.T) {
	testutil.KeepStartingProcesses(t)

	port := Port(2580)
	for range 500 {
		ip, err := Address(port)
		require.NoError(t, err)
		listener, err := net.Listen("tcp", fmt.Sprintf("%s:%d", ip, port))
		require.NoError(t, err)
		_ = listener.Close()
	}
}
