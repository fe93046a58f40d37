package e2e

import (
	"context"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestMajority_KeepsStateWhilePauseFileFails is not parallel, because responses are unprotected if
// other tests delay the members by a second.
func TestMajority_KeepsStateWhilePauseFileFails(t *testing.T) {
	const key, correctValue, corruptValue = "/damaged", "correct", "corrupt"
	c := startPatientCluster(t)
	m := pickFollower(t, c)
	_, err := c.Put(t.Context(), key, correctValue)
	require.NoError(t, err)
	harness.EditDB(t, c, m, func(db string) error { return fault.ChangeValue(db, key, corruptValue) })

	// The damaged member is the only endpoint, so it serves the client until it is drained.
	start := func(t *testing.T) (p *parallax.Process, breakPauseFile func()) {
		t.Helper()
		dir, breakDir := breakableDir(t)
		p = parallax.StartT(t, parallax.Options{
			Endpoints: []string{m.ClientURL}, Flags: []string{"--scan-interval=0"},
			PauseFile: filepath.Join(dir, "pause"),
		})
		harness.WaitForMembers(t, p, len(c.Members))
		require.NoError(t, p.WaitProtected(t.Context()))
		return p, func() {
			breakDir()
			waitForStatusText(t, p, "cannot tell whether the pause file exists")
			waitForStatus(t, p, string(report.CodeFileError))
		}
	}

	readValue := func(t *testing.T, p *parallax.Process) string {
		t.Helper()
		ctx, cancel := context.WithTimeout(t.Context(), harness.RequestTimeout)
		defer cancel()
		got, err := getRecords(ctx, harness.Connect(t, p.ClientURL), key)
		require.NoError(t, err)
		require.Len(t, got, 1)
		return string(got[0].Value)
	}

	t.Run("a corrupt value is still withheld", func(t *testing.T) {
		harness.RepeatIfSkipped(t, func(t *testing.T) {
			stalls := harness.MonitorStalls(t, c.Members...)
			p, breakPauseFile := start(t)
			breakPauseFile()
			require.Zero(t, harness.SumMetric(t, p, "parallax_shadow_paused"), "the error has paused the comparisons")

			// The client retries the withheld read, and reaches a discovered voter after the drain.
			got := readValue(t, p)
			if got != correctValue {
				harness.SkipIfStallCovered(t, stalls, p, harness.JustNow())
			}
			require.Equal(t, correctValue, got, "%+v", majorityOf(t, p))
			require.NotZero(t, majorityOf(t, p).Withheld)
		})
	})

	t.Run("a pause stays in force", func(t *testing.T) {
		p, breakPauseFile := start(t)
		require.NoError(t, p.SetShadowPaused(t.Context(), true))
		breakPauseFile()
		require.NotZero(t, harness.SumMetric(t, p, "parallax_shadow_paused"), "the error has ended the pause")

		require.Equal(t, corruptValue, readValue(t, p))
	})
}

// breakableDir returns the path of a directory, and a function that puts a regular file in its place,
// so that Stat fails with ENOTDIR for any path below it. The path is a symbolic link, which a rename
// replaces atomically. Otherwise, a poll could see a moment in which the pause file does not exist.
func breakableDir(t *testing.T) (dir string, breakDir func()) {
	t.Helper()
	parent := t.TempDir()
	dir, file := filepath.Join(parent, "dir"), filepath.Join(parent, "file")
	require.NoError(t, os.Symlink(t.TempDir(), dir))
	require.NoError(t, os.WriteFile(file, nil, 0o600))
	return dir, func() { require.NoError(t, os.Rename(file, dir)) }
}
