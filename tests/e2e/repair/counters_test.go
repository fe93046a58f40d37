package repair

import (
	"testing"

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
				if got := e.readAll(e.m3)[e.key(3)]; got != correctValue {
					e.Fatalf("m3 has %q, want %q", got, correctValue)
				}
				e.must(e.RestoreSnapshot(e.Context(), e.snapshot(e.m3)))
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
		e.makeLeader(e.m1)
		e.stopAndWrite(e.m2, 300)
		e.must(e.m2.Start(e.Context()))
		if e.readAll(e.m2)[e.key(3)] == wrongValue {
			return
		}
	}
	e.Fatal("m2 has not copied the wrong value")
}

// expectUnknownTransfer expects a warning from check, and that m3 is not removed without --keep.
func (e *environment) expectUnknownTransfer() {
	e.Helper()
	e.must(e.WaitApplied(e.Context()))
	harness.ExpectReport(e.T, append([]string{"check"}, e.connectionFlags()...), 1,
		"m3 divergent", "snapshot_transfer_unknown")
	e.command("remove", e.m3).expectRefusal("sides")
	e.command("remove", e.m3, "--yes", "--read-keys").expectRefusal("sides")
	e.assertMembers(3, 0)
}
