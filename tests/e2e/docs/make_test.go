package docs

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

// runAsOnMac runs a shell command in the repository, with a uname that reports macOS, and a go
// command that only prints the platform that it would build for.
func runAsOnMac(t *testing.T, command string) (string, error) {
	t.Helper()
	testutil.RequireProgram(t, "make")
	dir := t.TempDir()
	for name, script := range map[string]string{
		"uname": "echo Darwin",
		"go":    `echo "built for ${GOOS:-darwin}/${GOARCH:-arm64}"`,
	} {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte("#!/bin/sh\n"+script+"\n"), 0o700))
	}

	cmd := exec.CommandContext(t.Context(), "sh", "-c", command)
	cmd.Dir = repoRoot
	cmd.Env = []string{"PATH=" + dir + ":" + os.Getenv("PATH")}
	out, err := cmd.CombinedOutput()
	return string(out), err
}

func TestMake_GuideBuildsForLinuxOnMac(t *testing.T) {
	source, err := os.ReadFile(filepath.Join(repoRoot, "docs/install.md"))
	require.NoError(t, err)

	out, err := runAsOnMac(t, regexp.MustCompile(`make build(\s\w+=\w+)*`).FindString(string(source)))
	require.NoError(t, err, out)
	assert.Contains(t, out, "built for linux/amd64")
}

func TestMake_SuggestsContainerOnMac(t *testing.T) {
	for _, command := range []string{"make demo", "make test"} {
		out, err := runAsOnMac(t, command)
		require.Error(t, err, out)
		assert.Regexp(t, "docker run .* "+command, out)
	}
}
