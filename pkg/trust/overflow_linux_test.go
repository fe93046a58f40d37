package trust_test

import (
	"net"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/pkg/trust"
)

const (
	nobody   = 65534
	stranger = 4321

	// strangerFileEnv names a stranger's file, and is set only in the child process.
	strangerFileEnv = "TRUST_TEST_STRANGER_FILE"
)

// socketOf returns a duplicate of a socket, which from now on belongs to uid.
func socketOf(t *testing.T, socket any, uid int) *os.File {
	file := testutil.Must(socket.(interface{ File() (*os.File, error) }).File())
	t.Cleanup(func() { _ = file.Close() })
	require.NoError(t, file.Chown(uid, uid))
	return file
}

// The test runs itself again as nobody in a user namespace, where a stranger appears as nobody too.
func TestUserNamespace_UnmappedUserIsNotSelf(t *testing.T) {
	if path := os.Getenv(strangerFileEnv); path != "" {
		require.Equal(t, nobody, os.Geteuid())
		server := testutil.Must(net.FileConn(os.NewFile(3, "server")))
		assert.False(t, new(trust.Peers).IsRootOrSelf(server), "the stranger's connection")
		_, err := trust.DialLocal(t.Context(), "tcp", server.LocalAddr().String())
		assert.ErrorIs(t, err, trust.ErrUntrusted, "the stranger's listener")
		assert.ErrorIs(t, trust.CheckPath(path), trust.ErrUntrusted, "the stranger's file")
		return
	}

	testutil.RequireRoot(t)
	testutil.RequireNamespaces(t, "--user")
	l := listen(t, "127.0.0.1:0")
	client, server := connect(t, l)
	socketOf(t, l, stranger)
	socketOf(t, client, stranger)
	path := t.TempDir()
	require.NoError(t, os.Chown(path, stranger, stranger))

	child := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$")
	child.Env = append(os.Environ(), strangerFileEnv+"="+path)
	child.ExtraFiles = []*os.File{socketOf(t, server, 0)}
	child.SysProcAttr = &syscall.SysProcAttr{
		Cloneflags:  syscall.CLONE_NEWUSER,
		UidMappings: []syscall.SysProcIDMap{{ContainerID: nobody, HostID: 0, Size: 1}},
	}
	output, err := child.CombinedOutput()
	assert.NoError(t, err, "%s", output)
}

// Outside a user namespace, nobody is a user like any other, who can run both Parallax and its commands.
func TestHostNamespace_NobodyIsSelf(t *testing.T) {
	testutil.RequireRoot(t)
	if !strings.Contains(string(testutil.Must(os.ReadFile("/proc/self/uid_map"))), "4294967295") {
		testutil.MissingPrerequisite(t, "the test runs in a user namespace")
	}
	require.NoError(t, syscall.Seteuid(nobody))
	defer func() { require.NoError(t, syscall.Seteuid(0)) }()

	l := listen(t, "127.0.0.1:0")
	_, server := connect(t, l)
	assert.True(t, new(trust.Peers).IsRootOrSelf(server))
	conn, err := trust.DialLocal(t.Context(), "tcp", l.Addr().String())
	require.NoError(t, err)
	assert.NoError(t, conn.Close())
}
