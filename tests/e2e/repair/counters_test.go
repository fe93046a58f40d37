package repair

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/tests/e2e/operator"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// TestRepair_NeedsKeepIfCountersAreUnreadable has two clusters that look the same without
// /metrics: m3 differs from the others. In the first, m3 is the only correct member.
func TestRepair_NeedsKeepIfCountersAreUnreadable(t *testing.T) {
	runCases(t, []testCase{
		{name: "majority has copied a wrong value", runsByDefault: true, hasSeparateHTTPPort: true, hasShortLog: true,
			run: func(e *environment) {
				e.corrupt(e.m1)
				e.copyByRaftSnapshot()
				e.expectUnknownTransfer()
				if got := e.ReadAll(e.m3)[e.Key(3)]; got != operator.CorrectValue {
					e.Fatalf("m3 has %q, want %q", got, operator.CorrectValue)
				}
				require.NoError(e.T, e.RestoreSnapshot(e.Context(), e.Snapshot(e.m3)))
			}},
		{name: "majority is right", runsByDefault: true, hasSeparateHTTPPort: true, run: func(e *environment) {
			e.corrupt(e.m3)
			e.expectUnknownTransfer()
			e.replace(e.m3, "--keep=m1,m2")
		}},
	})
}

// copyByRaftSnapshot makes m1 send its wrong value to m2. An election can change the
// sender, so it tries several times.
func (e *environment) copyByRaftSnapshot() {
	const maxAttempts = 3
	for range maxAttempts {
		e.MakeLeader(e.m1)
		e.stopAndWrite(e.m2, 300)
		require.NoError(e.T, e.m2.Start(e.Context()))
		if e.ReadAll(e.m2)[e.Key(3)] == operator.WrongValue {
			return
		}
	}
	e.Fatal("m2 has not copied the wrong value")
}

// expectUnknownTransfer expects a warning from check, and that m3 is not removed without --keep.
func (e *environment) expectUnknownTransfer() {
	e.Helper()
	require.NoError(e.T, e.WaitApplied(e.Context()))
	r, code := harness.RunReport(e.T, append([]string{"check"}, e.connectionFlags()...)...)
	reporttest.ExpectFacts(e.T, r, "m3 divergent", "raft_snapshot_transfer_unknown")
	if code != 1 || r.HasNotice(report.CodeRaftSnapshotTransfer) {
		e.Errorf("exit code = %d, warnings = %v; want 1 and no known snapshot transfer", code, r.Warnings)
	}
	e.command("remove", e.m3).ExpectRefusal("sides")
	e.command("remove", e.m3, "--yes", "--read-keys").ExpectRefusal("sides")
	e.AssertMembers(3, 0)
}
