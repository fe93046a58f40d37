package testutil

import (
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestImport_IsolatesProcessFromHostSettings(t *testing.T) {
	const childEnv = "PARALLAXTEST_CHILD"
	settings := []string{"ETCD_NAME=a", "ETCDCTL_CACERT=/missing", "PARALLAX_SHADOW=false", "NOTIFY_SOCKET=/missing"}
	if os.Getenv(childEnv) == "" {
		longDir := filepath.Join(t.TempDir(), strings.Repeat("d", 72))
		require.NoError(t, os.Mkdir(longDir, 0o700))
		child := exec.CommandContext(t.Context(), "sh", "-c", `umask 0; exec "$@"`, "sh",
			os.Args[0], "-test.run=^"+t.Name()+"$")
		child.Env = append([]string{childEnv + "=1", "TMPDIR=" + longDir}, settings...)
		output, err := child.CombinedOutput()
		require.NoError(t, err, "%s", output)
		return
	}

	for _, setting := range settings {
		assert.NotContains(t, os.Environ(), setting)
	}
	assert.Equal(t, 0o022, syscall.Umask(0o022))
	listener, err := net.Listen("unix", filepath.Join(t.TempDir(), "admin.sock"))
	require.NoError(t, err)
	require.NoError(t, listener.Close())
}
