package main

import (
	"net"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

// In a unit with Type=notify, serve must notify systemd when it is ready, when
// it reloads, and when it stops.
func TestServe_NotifiesSystemd(t *testing.T) {
	socketPath := filepath.Join(t.TempDir(), "notify")
	notifySocket, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Name: socketPath})
	require.NoError(t, err)
	expectNotification := func(want string) {
		t.Helper()
		message := make([]byte, 100)
		_ = notifySocket.SetReadDeadline(time.Now().Add(testTimeout))
		if n, err := notifySocket.Read(message); err != nil || !strings.HasPrefix(string(message[:n]), want) {
			t.Errorf("notification = %q, %v; want %s", message[:n], err, want)
		}
	}
	// This cleanup is registered first, so it runs after the process has
	// exited.
	t.Cleanup(func() {
		expectNotification("STOPPING=1")
		closeQuietly(notifySocket)
	})

	p := startServeProcessAfter(t, "export NOTIFY_SOCKET="+socketPath, endpointsFlag(etcdtest.Start(t, 1, 10)))
	expectNotification("READY=1")
	require.NoError(t, p.Process.Signal(syscall.SIGHUP))
	expectNotification("RELOADING=1\nMONOTONIC_USEC=")
	expectNotification("READY=1")
}
