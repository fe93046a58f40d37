package repair

import (
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/tests/e2e/operator"
)

// TestRepair_DownloadsFewSnapshotsBeforeStop covers a revision gap. [withholdConsent] covers a changed value.
func TestRepair_DownloadsFewSnapshotsBeforeStop(t *testing.T) {
	runCases(t, []testCase{
		{name: "revision gap", run: func(e *environment) {
			e.dropRevisions(e.m3)
			e.expectFewDownloads(e.command("remove", e.m3)).Next().Expect(0, "Repair complete")
		}},
	})
}

// expectFewDownloads runs remove, which must succeed, and returns it. It limits the work that a repair does
// while the divergent member still serves clients. With gigabytes of data, each download can take a minute.
func (e *environment) expectFewDownloads(remove *operator.Command) *operator.Command {
	e.Helper()
	// The repair compares three members, and saves one snapshot.
	const maxBeforeStop = 4

	// If a member were still catching up, the repair could have to repeat a comparison.
	require.NoError(e.T, e.WaitApplied(e.Context()))
	earlier := e.countDownloads()
	var beforeStop int
	remove.Before(operator.ActStop, func() { beforeStop = e.countDownloads() - earlier }).Expect(0)

	e.Logf("snapshot downloads: %d before the stop, %d in remove", beforeStop, e.countDownloads()-earlier)
	if beforeStop == 0 || beforeStop > maxBeforeStop {
		e.Errorf("the members sent %d snapshots before the stop, want 1 to %d", beforeStop, maxBeforeStop)
	}
	return remove
}

// countDownloads returns how many snapshots the members have sent to clients. It reads their
// logs, because a member's metrics are reset when it restarts.
func (e *environment) countDownloads() (n int) {
	for _, m := range e.Members {
		log, err := os.ReadFile(m.LogPath)
		require.NoError(e.T, err)
		n += strings.Count(string(log), `"sending database snapshot to client"`)
	}
	return n
}
