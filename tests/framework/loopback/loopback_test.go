package loopback

import (
	"fmt"
	"net"
	"os/exec"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestAddress_IsFreeWhileProcessesStart(t *testing.T) {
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

	port := Port(2580)
	for range 500 {
		ip, err := Address(port)
		require.NoError(t, err)
		listener, err := net.Listen("tcp", fmt.Sprintf("%s:%d", ip, port))
		require.NoError(t, err)
		_ = listener.Close()
	}
}
