package operator

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

func TestOperator_RepairsGrownClusterWithoutOutage(t *testing.T) {
	t.Parallel()
	for branch, version := range map[string]string{"3.5": binary.Etcd35, "3.6": binary.Etcd36} {
		for i := range 3 {
			name := fmt.Sprintf("%s,m%d", branch, i+1)
			t.Run(name, func(t *testing.T) {
				if name != "3.5,m2" && name != "3.6,m3" {
					harness.SkipUnlessFull(t)
				}
				t.Parallel()
				testGrownCluster(t, version, i)
			})
		}
	}
}

func testGrownCluster(t *testing.T, version string, divergent int) {
	var l Layout
	l.Size, l.Version, l.ExtraFlags = 1, version, []string{frequentSnapshots}
	s := &situation{Operator: Start(t, l)}
	s.knowsNoFault = true
	startedAt := time.Now()
	s.grow()

	sender, target := s.hosts()[0], s.hosts()[divergent]
	s.StartClients(busy)
	s.skipWrites(target)
	s.updateThroughEach()
	for _, m := range s.Members {
		require.NoError(s.T, os.Truncate(m.LogPath, 0))
	}
	pids := s.PIDs()

	r, _ := s.Report(sender.Member, s.typed("check"))
	switch {
	case !harness.IsUndisturbedSender(t, sender.Member):
		t.Log("The warning depends on when the machine stalled, but the steps have to work either way.")
	case target == sender:
		if r.IsMajorityInDoubt() {
			t.Errorf("got the warnings %v, although no snapshot can explain the difference", r.Warnings)
		}
	case version == binary.Etcd36:
		s.expectSnapshotDate(r, startedAt)
	default:
		s.Find(fmt.Sprint(r.Warnings), "from m1 in a raft snapshot at an unknown time")
	}

	assert.LessOrEqual(t, len(r.NextSteps), 4, "the number of steps")
	s.followWhileClientsWrite(sender, r)
	s.Follow(sender.Member, s.typed("check"))
	losers := s.AssertHealthy()
	for i, m := range s.Members {
		if m != target.Member && m.PID() != pids[i] {
			t.Errorf("%s was restarted", m.Name)
		}
		if m != target.Member && slices.Contains(losers, m) {
			t.Errorf("the clients of %s have lost writes", m.Name)
		}
	}
}

// expectSnapshotDate expects a warning about a snapshot that m1 has sent since the given time.
func (o *Operator) expectSnapshotDate(r *report.Report, since time.Time) {
	printed := o.Find(fmt.Sprint(r.Warnings), `from m1 in a raft snapshot at ([\d :-]+) UTC`)
	date, err := time.Parse("2006-01-02 15:04", printed)
	require.NoError(o.T, err)
	if date.Before(since.Truncate(time.Minute)) || date.After(time.Now()) {
		o.Errorf("the snapshot is dated %v, want a time since %v", date, since)
	}
}

// followWhileClientsWrite takes the steps of r. The clients must make progress after each step, and
// between the two halves of the repair.
func (o *Operator) followWhileClientsWrite(here *host, r *report.Report) {
	v := &visit{Operator: o, here: here, report: r}
	for _, step := range r.NextSteps {
		switch {
		case !v.holds(step):
			continue
		case step.Action == report.ActionStopClients || step.Action == report.ActionDecide:
			o.Fatalf("a routine repair has the step %+v", step)
		case step.Action == report.ActionRepair:
			o.remove(v.target(step), step.Command)
			o.awaitWrites()
			o.rejoinAll()
		default:
			v.take(step)
		}
		o.awaitWrites()
	}
}

func (o *Operator) awaitWrites() {
	ctx, cancel := context.WithTimeout(o.Context(), harness.WaitTimeout)
	defer cancel()
	require.NoError(o.T, o.clients.WaitForRequests(ctx, 5))
}

// checkWrongMajority creates a cluster in which m2 has copied the damage of m1, so that only m3 is
// right. It checks the cluster on the host of m3, as an operator who knows nothing of that.
func checkWrongMajority(t *testing.T) *visit {
	startedAt := time.Now()
	s := createSituation(t, "3.6 [ok* ok divergent] copied-majority")
	s.knowsNoFault = true

	right := s.hosts()[2]
	r, _ := s.Report(right.Member, s.typed("check"))
	if !r.HasNotice(report.CodeRaftSnapshotTransfer) {
		t.Fatalf("got the warnings %v, want one about the snapshot", r.Warnings)
	}
	// A stall can make m1 send a second snapshot, after which neither has a date.
	log, err := os.ReadFile(s.Members[1].LogPath)
	require.NoError(s.T, err)
	if n := strings.Count(string(log), "received and saved database snapshot"); n == 1 {
		s.expectSnapshotDate(r, startedAt)
	} else {
		t.Logf("m2 has received %d snapshots, so no date is expected.", n)
	}
	return &visit{Operator: s.Operator, here: right, report: r}
}

// removeOnFullDisk runs a removal whose directory is on a disk without room for the snapshots, and
// expects that the target is left alone.
func (v *visit) removeOnFullDisk(line string) {
	const mountFullDisk = "mkdir full && mount -n -t tmpfs -o size=16k,mode=700 tmpfs full && "
	c := v.Command(v.here.Member, mountFullDisk+line+" --repair-dir=full")
	c.Expect(ExitRefused, "the snapshot of m3", "Free another")
	require.True(v.T, v.here.Running(), "whether the target still runs")
}

// expectRestorable expects that the repair has discarded and listed the right data, and that a
// restore of the file brings that data back.
func (v *visit) expectRestorable(file string) {
	if _, isStored := v.ReadAll(v.here.Member)[damagedKey]; isStored {
		v.Fatal("the operator has not kept the wrong majority")
	}
	if v.LostWrites()[damagedKey] != CorrectValue {
		v.Error("the write that only m3 had was not listed")
	}

	v.Follow(v.here.Member, v.typed("check-snapshot --restore-commands "+file))
	v.AssertHealthy()
}

// The operator runs the removal as it is printed, with --manual and without --data-dir, and then
// erases the target's data, as Talos does. Only the repair's snapshot has the right data then.
func TestOperator_RestoresRightDataAfterKeepingWrongMajority(t *testing.T) {
	t.Parallel()
	v := checkWrongMajority(t)
	v.take(v.StepWith(v.report, report.ActionMoveClients))
	line := v.StepWith(v.report, report.ActionRepair).Command
	v.removeOnFullDisk(line)

	remove := v.Command(v.here.Member, line).Expect(0)
	require.NoError(t, os.RemoveAll(v.here.DataDir))
	remove.Next().Expect(0, "Repair complete")

	v.expectRestorable(v.Find(remove.Output, `restore the cluster from the snapshot of m3 in\s+(\S+)\.\s`))
}

func TestOperator_ContinuesAfterCopyingDataDirectory(t *testing.T) {
	harness.SkipUnlessFull(t)
	t.Parallel()
	v := checkWrongMajority(t)
	v.take(v.StepWith(v.report, report.ActionMoveClients))
	v.removeOnFullDisk(v.StepWith(v.report, report.ActionRepair).Command)

	require.NoError(v.T, v.here.Stop())
	v.here.mustRun("cp -a /var/lib/etcd copy")
	v.take(v.StepWith(v.report, report.ActionRepair))

	v.here.mustRun("cp copy/member/snap/db right.db")
	v.expectRestorable("right.db")
}
