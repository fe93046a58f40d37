package check

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
)

// startClusterWithExtraKeyOnC starts the members A, B and C, of which only C has
// the key /extra.
func startClusterWithExtraKeyOnC(t *testing.T) *etcdtest.Cluster {
	t.Helper()
	c := etcdtest.Start(t, 3, 12)
	c.Members[0].Update(etcdtest.ServeRecords(12, 0, etcdtest.BaseRecords()...))
	c.Members[1].Update(etcdtest.ServeRecords(12, 0, etcdtest.BaseRecords()...))
	c.Members[2].Update(etcdtest.ServeRecords(12, 0, etcdtest.BaseRecords(etcdtest.KeyValueAt("/extra", "v", 12))...))
	return c
}

func TestCheck_SuggestsKeepAfterSnapshotTransferWithinMajority(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		receiver    int
		wantWarning bool
	}{
		"within the majority": {receiver: 1, wantWarning: true},
		"to the minority":     {receiver: 2},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := startClusterWithExtraKeyOnC(t)
				c.Members[tc.receiver].Update(func(m *etcdtest.Member) { m.SnapshotsFrom = []quorum.MemberID{1} })

				var out, stderr strings.Builder
				err := clitest.Execute(t.Context(), Command(testSystem, &out, &stderr),
					"--endpoints", c.URLs()[0], "-ojson")
				got := reporttest.Decode(t, out.String())
				if clitest.ExitCode(err) != 1 || got.Member("3").Status != report.MemberDivergent {
					t.Fatalf("C is not reported as divergent: %v\n%s%s", err, &stderr, &out)
				}
				if got.HasNotice(report.CodeRaftSnapshotTransfer) != tc.wantWarning {
					t.Errorf("warnings = %v, want raft_snapshot_transfer: %v", got.Warnings, tc.wantWarning)
				}
				if hasKeep := reporttest.Commands(got, "--keep=A,B") != nil; hasKeep != tc.wantWarning {
					t.Errorf("steps = %q, want --keep only after the warning", got.NextSteps)
				}
			})
		})
	}
}

func TestCheck_DoubtsMajorityThatMayBeCopies(t *testing.T) {
	t.Parallel()
	for want, change := range map[string]func(*etcdtest.Member){
		"raft_snapshot_transfer_unknown": func(m *etcdtest.Member) {
			m.MetricsResponse = "HTTP/1.1 404 Not Found\r\n\r\n"
		},
		// Member 9 has been removed.
		"raft_snapshot_transfer": func(m *etcdtest.Member) { m.SnapshotsFrom = []quorum.MemberID{9} },
	} {
		synctest.Test(t, func(t *testing.T) {
			c := startClusterWithExtraKeyOnC(t)
			c.Members[0].Update(change)
			c.Members[1].Update(change)
			runCheck(t, "--endpoints", c.URLs()[0], "-ojson").expectFacts(t, 1, "C divergent", want)
		})
	}
}

func TestVerbose_SaysHowFarBackSnapshotCountersReach(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startClusterWithExtraKeyOnC(t)
		for i, m := range c.Members {
			m.Update(func(m *etcdtest.Member) {
				m.MetricsResponse = fmt.Sprintf("HTTP/1.1 200 OK\r\n\r\netcd_server_id{server_id=%q} 1\n"+
					"# TYPE process_start_time_seconds gauge\nprocess_start_time_seconds %d\n", m.ID, 1_700_000_000+i)
			})
		}

		const want = "A and B have been running since at least 2023-11-14T22:13:21Z" // when B started
		endpoints := "--endpoints=" + c.URLs()[0]
		if _, out := runCommand(t, Command, endpoints); strings.Contains(out, want) {
			t.Errorf("check mentions the counters without --verbose:\n%s", out)
		}
		if _, out := runCommand(t, Command, endpoints, "--verbose"); !strings.Contains(out, want) {
			t.Errorf("the output of check does not contain %q:\n%s", want, out)
		}
	})
}

func TestDoubtMajority_GivesLatestDateInOneSentence(t *testing.T) {
	t.Parallel()
	type dates = map[quorum.SnapshotTransfer]time.Time
	at := func(hour int) time.Time { return time.Date(2026, time.March, 4, hour, 30, 0, 0, time.UTC) }
	to := func(id quorum.MemberID) quorum.SnapshotTransfer { return quorum.SnapshotTransfer{From: 1, To: id} }
	view := &cluster.View{}
	view.MemberIDs = []quorum.MemberID{1, 2, 3, 4, 5}

	// Member 1 has sent its data to all the others, and to the divergent member 5 last.
	for want, known := range map[string]dates{
		"at an unknown time":                 {to(2): at(7), to(4): at(9), to(5): at(10)},
		"at 2026-03-04 09:30 UTC or earlier": {to(2): at(7), to(3): at(9), to(4): at(8), to(5): at(10)},
	} {
		transfers := []quorum.SnapshotTransfer{to(2), to(3), to(4), to(5)}
		history := cluster.TransferHistory{Transfers: transfers, Dates: known}
		doubt, _ := DoubtMajority(view, history, []quorum.MemberID{1, 2, 3, 4})
		assert.Contains(t, doubt.Message, want)
		assert.NotContains(t, doubt.Message, ". ", "the warning has several sentences")
		assert.EqualValues(t, []string{"1"}, doubt.MemberIDs)
	}
}

func TestCheck_SaveLeadsToRepairAlthoughAnotherMemberIsDown(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 5, 12)
		for _, m := range c.Members {
			m.SetKeys("right", "/key")
		}
		c.Members[1].Update(func(m *etcdtest.Member) { m.SnapshotsFrom = []quorum.MemberID{1} })
		c.Members[3].SetKeys("wrong", "/key")
		c.Members[4].Stop()

		runCheck(t, "--endpoints", c.URLs()[0], "--save", t.TempDir()+"/evidence").
			expect(t, 4, "Continue although E could not be saved", "--member=D --keep=A,B,C")
	})
}
