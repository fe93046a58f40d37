package etcdtest

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

func TestListen_ReusesAddressWhileProcessesStart(t *testing.T) {
	testutil.KeepStartingProcesses(t)

	listener := Listen(t, "tcp", "127.0.0.2:0")
	for range 500 {
		require.NoError(t, listener.Close())
		listener = Listen(t, "tcp", listener.Addr().String())
	}
	require.NoError(t, listener.Close())
}
