package harness

import (
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
)

// InOwnNetwork reruns a test in a child process that has its own mounts, and a
// network with only a loopback interface. It returns true in the child. In the parent,
// it reports the child's result and returns false.
func InOwnNetwork(t *testing.T) bool {
	t.Helper()
	const childEnv = "PARALLAXTEST_OWN_NETWORK"
	if os.Getenv(childEnv) == t.Name() {
		out, err := exec.Command("ip", "link", "set", "lo", "up").CombinedOutput()
		require.NoError(t, err, "%s", out)
		return true
	}
	testutil.RequireProgram(t, "ip")
	testutil.RequireNamespaces(t, "--net", "--mount")

	// The child cannot download modules.
	ParallaxPath(t)
	_, err := binary.Etcd(t.Context(), binary.Etcd36)
	require.NoError(t, err)
	_, err = binary.Etcd(t.Context(), binary.KubernetesEtcdVersion())
	require.NoError(t, err)
	_, err = binary.Etcdutl(t.Context())
	require.NoError(t, err)

	out, err := exec.CommandContext(t.Context(), "unshare", "--net", "--mount", "env", childEnv+"="+t.Name(),
		os.Args[0], "-test.run=^"+t.Name()+"$", "-test.v", "-test.timeout=10m").CombinedOutput()
	t.Logf("%s", out)
	require.NoError(t, err)
	if !strings.Contains(string(out), "--- PASS: "+t.Name()+" ") {
		testutil.MissingPrerequisite(t, "the test did not run in its own network")
	}
	return false
}
