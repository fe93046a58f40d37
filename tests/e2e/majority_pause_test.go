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
	const key, corruptValue = "/damaged", "corrupt"
	c := startPatientCluster(t)
	m := pickFollower(t, c)
	_, err := c.Put(t.Context(), key, "correct")
	require.NoError(t, err)
	harness.EditDB(t, c, m, func(db string) error { return fault.ChangeValue(db, key, corruptValue) })

	// The damaged member is the only endpoint, so no failover can hide the value.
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

	t.Run("a corrupt value is still withheld", func(t *testing.T) {
		harness.RepeatIfSkipped(t, func(t *testing.T) {
			stalls := harness.MonitorStalls(t, c.Members...)
			p, breakPauseFile := start(t)
			breakPauseFile()
			require.Zero(t, harness.SumMetric(t, p, "parallax_shadow_paused"), "the error has paused the comparisons")

			// The client retries a withheld read, so stop it once the first response has been withheld.
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			client, result := harness.Connect(t, p.ClientURL), make(chan records, 1)
			go func() {
				got, _ := getRecords(ctx, client, key)
				result <- got
			}()
			harness.Eventually(t, "the read to end or be withheld", func() bool {
				return len(result) > 0 || majorityOf(t, p).Withheld > 0
			})
			cancel()

			if got := <-result; len(got) > 0 {
				harness.SkipIfStallVoidedProtection(t, stalls, p)
				t.Fatalf("the client got %v; %+v", got, majorityOf(t, p))
			}
			require.NotZero(t, majorityOf(t, p).Withheld)
		})
	})

	t.Run("a pause stays in force", func(t *testing.T) {
		p, breakPauseFile := start(t)
		require.NoError(t, p.SetShadowPaused(t.Context(), true))
		breakPauseFile()
		require.NotZero(t, harness.SumMetric(t, p, "parallax_shadow_paused"), "the error has ended the pause")

		ctx, cancel := context.WithTimeout(t.Context(), harness.RequestTimeout)
		defer cancel()
		got, err := getRecords(ctx, harness.Connect(t, p.ClientURL), key)
		require.NoError(t, err)
		require.Len(t, got, 1)
		require.Equal(t, corruptValue, string(got[0].Value))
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
