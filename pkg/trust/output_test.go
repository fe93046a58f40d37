package trust

import (
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

// Each script leaves what another user could swap in right after the directory was created.
func TestOpenPrivateDir_RefusesSwappedDirectory(t *testing.T) {
	testutil.RequireRoot(t)
	for script, wantOK := range map[string]bool{
		"mkdir -m 700 d":                      true,
		"mkdir -m 700 d; chown 4321 d":        false,
		"mkdir -m 755 d":                      false,
		"mkdir -m 700 d; touch d/report.json": false,
		"mkdir -m 700 e; ln -s e d":           false,
		"mkfifo -m 600 d":                     false,
	} {
		t.Chdir(t.TempDir())
		out, err := exec.Command("sh", "-ec", script).CombinedOutput()
		require.NoError(t, err, "%s: %s", script, out)
		root, err := openPrivateDir("d")
		if err == nil {
			_ = root.Close()
		}
		if (err == nil) != wantOK {
			t.Errorf("%s: got error %v, want success: %t", script, err, wantOK)
		}
	}
}
