package rawconn

import (
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// maxBusyDuration limits how long runBusyRelay keeps copying.
const maxBusyDuration = 5 * time.Second

// busyRelayEnv is the environment variable that makes the test binary call
// runBusyRelay. Its value is the address to connect to.
const busyRelayEnv = "RAWCONN_BUSY_RELAY"

// A goroutine that can always read and write without blocking must not starve
// other connections, even on a single processor. That depends on the runtime's
// monitor thread, which may be asleep when the traffic starts. The test uses a
// child process, in which nothing else wakes that thread.
func TestConn_BusyConnectionDoesNotStarveOthers(t *testing.T) {
	l, err := net.Listen("unix", filepath.Join(t.TempDir(), "s"))
	require.NoError(t, err)
	defer l.Close()

	child := exec.CommandContext(t.Context(), os.Args[0])
	child.Env = append(os.Environ(), busyRelayEnv+"="+l.Addr().String(), "GOMAXPROCS=1", "GODEBUG=")
	child.Stderr = os.Stderr
	require.NoError(t, child.Start())
	exited := make(chan struct{})
	go func() {
		defer close(exited)
		_ = child.Wait()
		_ = l.Close() // ends Accept if the child has failed to connect
	}()
	t.Cleanup(func() { <-exited })

	var conns [2]net.Conn
	for i := range conns {
		conns[i], err = l.Accept()
		require.NoError(t, err)
		defer conns[i].Close()
		_ = conns[i].SetDeadline(time.Now().Add(testTimeout))
	}

	for _, c := range conns {
		// The first sleep lets the child's monitor thread fall asleep, and the
		// second lets its copy loop become busy. Neither can be observed from here.
		time.Sleep(300 * time.Millisecond)
		_, err := c.Write([]byte("x"))
		require.NoError(t, err)
	}

	output, err := io.ReadAll(conns[0])
	require.NoError(t, err)
	delay, err := time.ParseDuration(string(output))
	require.NoError(t, err)
	t.Log("the second connection was served after", delay)
	if delay > maxBusyDuration/2 {
		t.Errorf("the second connection was starved for %v", delay)
	}
}

// runBusyRelay is the main function of the child process. It opens two control
// connections to address. When data arrives on the first, it copies data in a
// tight loop until another goroutine has read from the second, and then reports
// the elapsed time on the first.
func runBusyRelay(address string) error {
	var pool BufferPool
	var control [2]*Conn
	for i := range control {
		c, err := net.Dial("unix", address)
		if err != nil {
			return err
		}
		control[i] = NewPlaintext(&pool, c)
	}

	l, err := net.Listen("unix", address+"2")
	if err != nil {
		return err
	}
	dialed, err := net.Dial("unix", address+"2")
	if err != nil {
		return err
	}
	accepted, err := l.Accept()
	if err != nil {
		return err
	}
	sender, receiver := NewPlaintext(&pool, dialed), NewPlaintext(&pool, accepted)

	var received atomic.Bool
	go func() {
		_, _ = control[1].ReadChunk()
		received.Store(true)
	}()
	if _, err := control[0].ReadChunk(); err != nil {
		return err
	}

	payload := make([]byte, 32<<10)
	start := time.Now()
	for !received.Load() && time.Since(start) < maxBusyDuration {
		if _, err := sender.Write(payload); err != nil {
			return err
		}
		for n := 0; n < len(payload); {
			chunk, err := receiver.ReadChunk()
			if err != nil {
				return err
			}
			n += len(chunk)
			receiver.ReleaseBuffer()
		}
	}
	if _, err := fmt.Fprint(control[0].conn, time.Since(start)); err != nil {
		return err
	}
	return control[0].Close()
}
