package etcdtest

import (
	"os/exec"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestListen_ReusesAddressWhileProcessesStart(t *testing.T) {
	var wg sync.WaitGroup
	t.Cleanup(wg.Wait)
	wg.Go(func() {
		for t.Context().Err() == nil {
			if err := exec.Command("true").Run(); err != nil {
				t.Error(err)
				return
			}
		}
	})

	listener := Listen(t, "tcp", "127.0.0.2:0")
	for range 500 {
		require.NoError(t, listener.Close())
		listener = Listen(t, "tcp", listener.Addr().String())
	}
	require.NoError(t, listener.Close())
}
