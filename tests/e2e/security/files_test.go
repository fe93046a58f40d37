package security

import (
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// refusal is the reason for which Parallax distrusts a path.
const refusal = "an ordinary user can modify it"

// exposures lists the ways in which an ordinary user can control a file or directory that
// root has created. Each function exposes path, and returns the name to pass to Parallax.
var exposures = map[string]func(t *testing.T, path string) string{
	"owner": func(t *testing.T, path string) string {
		require.NoError(t, os.Chown(path, userID, userID))
		return path
	},
	"mode": func(t *testing.T, path string) string {
		require.NoError(t, os.Chmod(path, 0o777))
		return path
	},
	"group": func(t *testing.T, path string) string {
		require.NoError(t, os.Chown(path, 0, userID))
		require.NoError(t, os.Chmod(path, 0o770))
		return path
	},
	"parent": func(t *testing.T, path string) string {
		require.NoError(t, os.Chown(filepath.Dir(path), userID, userID))
		return path
	},
	"link in the user's directory": func(t *testing.T, path string) string {
		return symlink(t, path, newDir(t, userID))
	},
	"link through the user's directory": func(t *testing.T, path string) string {
		return symlink(t, symlink(t, path, newDir(t, userID)), newDir(t, 0))
	},
}

func symlink(t *testing.T, target, dir string) string {
	t.Helper()
	link := filepath.Join(dir, "link")
	require.NoError(t, os.Symlink(target, link))
	return link
}

// readTree returns the contents of the files below dir.
func readTree(t *testing.T, dir string) map[string]string {
	t.Helper()
	files := make(map[string]string)
	require.NoError(t, filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil || !d.Type().IsRegular() {
			return err
		}
		content, err := os.ReadFile(path)
		files[path] = string(content)
		return err
	}))
	return files
}

func TestRoot_RefusesPathsOfLocalUser(t *testing.T) {
	requireIsolation(t)
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{})
	endpoints := "--endpoints=" + c.Members[0].ClientURL
	newDirectory := func(path string) error { return os.Mkdir(path, 0o755) }

	for name, tc := range map[string]struct {
		create  func(path string) error
		command string // has a verb for the path
	}{
		"config": {
			func(path string) error {
				return os.WriteFile(path, []byte("endpoints: "+c.Members[0].ClientURL+"\n"), 0o644)
			},
			"check --config=%s",
		},
		"repair-dir": {newDirectory, "repair remove --manual --member=m3 --yes " + endpoints + " --repair-dir=%s"},
	} {
		create := func(t *testing.T) string {
			path := filepath.Join(newDir(t, 0), name)
			require.NoError(t, tc.create(path))
			return path
		}
		runWith := func(t *testing.T, path string) (string, int) {
			return harness.RunParallax(t, strings.Fields(fmt.Sprintf(tc.command, path))...)
		}

		t.Run(name+"/root's own", func(t *testing.T) {
			// A repair goes on to refuse the healthy member.
			out, code := runWith(t, symlink(t, create(t), newDir(t, 0)))
			assert.NotContains(t, out, refusal)
			if name != "repair-dir" {
				assert.Zero(t, code, "want the path to be accepted:\n%s", out)
			}
		})
		for exposure, expose := range exposures {
			t.Run(name+"/"+exposure, func(t *testing.T) {
				path := create(t)
				before := readTree(t, path)
				out, code := runWith(t, expose(t, path))
				if ownershipAdvice.MatchString(out) {
					t.Errorf("the refusal advises changing an owner or a mode:\n%s", out)
				}
				if code == 0 || !strings.Contains(out, refusal) {
					t.Errorf("got exit code %d, want the path to be refused:\n%.300s", code, out)
				}
				if !maps.Equal(before, readTree(t, path)) {
					t.Error("Parallax has written to the path")
				}
			})
		}
	}
}

func TestServe_IgnoresPathsOfLocalUser(t *testing.T) {
	requireIsolation(t)
	t.Parallel()
	serve := func(t *testing.T, c *cluster.Cluster, flag string) {
		t.Helper()
		p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Flags: []string{flag}, SkipReadyWait: true})
		require.NoError(t, p.WaitReady(t.Context()))
		_, err := harness.Connect(t, p.ClientURL).Put(t.Context(), "/key", "value")
		require.NoError(t, err)
		harness.Eventually(t, "the members to be compared", func() bool {
			return harness.StatusReport(t, p).Status == report.StatusConsistent
		})
		require.NoError(t, p.Close())
	}
	c := cluster.StartT(t, cluster.Options{})

	t.Run("state-dir", func(t *testing.T) {
		// If Parallax read the state of another cluster, it would refuse this one.
		dir := newDir(t, 0)
		serve(t, cluster.StartT(t, cluster.Options{Size: 2}), "--state-dir="+dir)
		before := readTree(t, dir)
		if len(before) == 0 {
			t.Fatal("Parallax has not written to root's own directory")
		}
		require.NoError(t, os.Chown(dir, userID, userID))
		serve(t, c, "--state-dir="+dir)
		if !maps.Equal(before, readTree(t, dir)) {
			t.Error("Parallax has written to the user's directory")
		}
	})

	t.Run("reason for refusing state-dir", func(t *testing.T) {
		flags := []string{"--state-dir=" + newDir(t, userID)}
		p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Flags: flags, SkipReadyWait: true})
		require.NoError(t, p.WaitReady(t.Context()))
		harness.Eventually(t, "a warning about the directory", func() bool {
			return harness.StatusReport(t, p).HasNotice(report.CodeFileError)
		})

		r := harness.StatusReport(t, p)
		text := fmt.Sprint(r.Warnings, r.NextSteps)
		if !strings.Contains(text, refusal) || ownershipAdvice.MatchString(text) {
			t.Errorf("want the real reason, and no advice to change an owner or a mode: %s", text)
		}
	})

	t.Run("divergence-log", func(t *testing.T) {
		target := filepath.Join(newDir(t, 0), "nologin")
		serve(t, c, "--divergence-log="+symlink(t, target, newDir(t, userID)))
		if _, err := os.Stat(target); err == nil {
			t.Error("Parallax has followed the user's link, and created a file in root's directory")
		}
		serve(t, c, "--divergence-log="+target)
		if _, err := os.Stat(target); err != nil {
			t.Errorf("Parallax has not created the log in root's own directory: %v", err)
		}
	})
}
