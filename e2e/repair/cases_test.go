package repair

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/etcd-parallax/parallax/e2e/binary"
	"github.com/etcd-parallax/parallax/e2e/cluster"
	"github.com/etcd-parallax/parallax/e2e/harness"
	"github.com/etcd-parallax/parallax/internal/report"
)

var runAllCases = flag.Bool("all", false, "run all cases on all etcd versions (half an hour on two cores)")

// terminalMessage is a message with which "parallax diagnose" ends a repair
// that it cannot complete. The constants list all of them.
type terminalMessage string

const (
	msgDifferentSnapshots terminalMessage = "restored from different snapshots"
	msgNoQuorum           terminalMessage = "no quorum comes back: parallax runbook restore"
	msgTwoClusters        terminalMessage = "decide which of the two clusters to keep"
)

// repairCases lists the failures that TestRepair recovers from.
var repairCases = []struct {
	name string
	size int // number of members
	// setup puts the cluster into the state in which the operator finds it.
	setup func(*operator)
	// wantMessage is the expected terminal message, or empty if the repair must
	// succeed.
	wantMessage terminalMessage
	// runByDefault selects the case even without the -all flag.
	runByDefault bool
}{
	{name: "one member diverged", size: 3, setup: func(op *operator) {
		op.corruptMember(op.Members[2], 3)
	}},
	{name: "leader diverged, follower down and 16,000 writes behind", size: 3, setup: func(op *operator) {
		op.corruptMember(op.Members[2], 3)
		op.must(op.MoveLeader(op.Context(), op.Members[2]))
		op.stopMemberAndWrite(op.Members[1], 16_000)
	}},
	{name: "leader diverged, alarm blames healthy members", size: 3, runByDefault: true, setup: func(op *operator) {
		divergent := op.Members[2]
		divergent.Flags = append(divergent.Flags, cluster.CorruptCheckFlag(divergent.Version, time.Second))
		op.corruptMember(divergent, 3)
		op.must(op.MoveLeader(op.Context(), divergent))
		harness.Eventually(op.T, "the alarm", func() bool {
			_, err := op.Members[0].Client().Put(op.Context(), "/while", "v")
			return errors.Is(err, rpctypes.ErrCorrupt)
		})
	}},
	{name: "two of five diverged, leader changes on join", size: 5, runByDefault: true, setup: func(op *operator) {
		op.corruptMember(op.Members[3], 3)
		op.corruptMember(op.Members[4], 4)
		op.afterStep[report.ActionAddLearner] = op.transferLeadership
		op.afterStep[report.ActionStartLearner] = op.transferLeadership
	}},
	{name: "one of three diverged, the other two crash", size: 3, setup: func(op *operator) {
		op.corruptMember(op.Members[2], 3)
		op.afterStep[report.ActionSaveSnapshot] = func() {
			op.must(errors.Join(op.Members[0].Kill(), op.Members[1].Kill()))
		}
	}},
	{name: "one of five diverged, three others crash", size: 5, setup: func(op *operator) {
		op.corruptMember(op.Members[4], 3)
		op.afterStep[report.ActionSaveSnapshot] = func() {
			op.must(errors.Join(op.Members[1].Kill(), op.Members[2].Kill(), op.Members[3].Kill()))
		}
	}},
	{name: "one of two diverged", size: 2, setup: func(op *operator) {
		op.corruptMember(op.Members[1], 3)
	}},
	{name: "wiped member accepts writes", size: 3, setup: func(op *operator) {
		op.wipeAndBootstrap(op.Members[2], "anew")
	}},
	{name: "wiped first member accepts writes under its old ID", size: 3, setup: func(op *operator) {
		op.wipeAndBootstrap(op.Members[0], "")
	}},
	{name: "one diverged, operator makes mistakes", size: 3, setup: func(op *operator) {
		op.corruptMember(op.Members[2], 3)
		op.afterStep[report.ActionStop] = op.makeMistakes
		op.afterStep[report.ActionAddLearner] = op.makeMistakes
		op.afterStep[report.ActionRemove] = func() { // restart the leader
			if leader, err := op.Leader(op.Context()); err == nil {
				op.must(errors.Join(leader.Stop(), leader.Launch(op.Context())))
			}
		}
	}},
	{name: "learner crashes before promotion", size: 3, setup: func(op *operator) {
		op.corruptMember(op.Members[2], 3)
		op.afterStep[report.ActionStartLearner] = func() { op.must(op.Members[2].Kill()) }
	}},
	{name: "learner crashes before promotion and fails to restart", size: 3, setup: func(op *operator) {
		op.corruptMember(op.Members[2], 3)
		op.afterStep[report.ActionStartLearner] = func() {
			op.must(op.Members[2].Kill())
			op.hosts[2].failsToStart = true

			// The host is fixed once the learner has been removed.
			op.afterStep[report.ActionRemove] = func() { op.hosts[2].failsToStart = false }
		}
	}},
	{name: "one diverged, snap directory moved as etcd.io advises", size: 3, setup: func(op *operator) {
		divergent := op.Members[2]
		op.corruptMember(divergent, 3)
		op.afterStep[report.ActionSaveSnapshot] = func() {
			// The member either exits, or replays its log if the log is still
			// complete.
			op.must(errors.Join(divergent.Stop(),
				os.Rename(filepath.Dir(divergent.DBPath()), divergent.DataDir+"/snap.old"),
				divergent.Launch(op.Context())))
		}
	}},
	{name: "one diverged and removed manually", size: 3, setup: func(op *operator) {
		op.corruptMember(op.Members[2], 3)
		op.afterStep[report.ActionSaveSnapshot] = func() {
			_, err := op.Client().MemberRemove(op.Context(), op.Members[2].ID)
			op.must(err)
		}
	}},
	{name: "kubeadm, leader diverged, follower down", size: 3, runByDefault: true, setup: func(op *operator) {
		corruptCheckFlag := "--feature-gates=InitialCorruptCheck=true"
		if op.Members[0].Version < binary.Etcd36 {
			corruptCheckFlag = "--experimental-initial-corrupt-check=true"
		}
		for _, host := range op.hosts {
			op.must(host.writeKubeadmManifest(corruptCheckFlag))
		}
		op.corruptMember(op.Members[0], 3)
		op.must(op.MoveLeader(op.Context(), op.Members[0]))
		op.diagnoseHost = op.hosts[0]
		op.stopMemberAndWrite(op.Members[1], 200)
	}},
	{name: "separate WAL directory, leader diverged, follower down", size: 3, setup: func(op *operator) {
		for _, host := range op.hosts {
			const wal = "-wal"
			op.must(errors.Join(host.Stop(), os.Rename(host.DataDir+"/member/wal", host.DataDir+wal)))
			host.Flags = append(host.Flags, "--wal-dir="+host.DataDir+wal)
			op.must(errors.Join(host.Start(op.Context()), host.writeKubeadmManifest("--wal-dir=/var/lib/etcd"+wal)))
		}
		op.corruptMember(op.Members[0], 3)
		op.must(op.MoveLeader(op.Context(), op.Members[0]))
		op.diagnoseHost = op.hosts[0]
		op.stopMemberAndWrite(op.Members[1], 200)
	}},
	{name: "disk lost, no divergence", size: 3, setup: func(op *operator) {
		op.stopMemberAndWrite(op.Members[2], 200)
		op.must(os.RemoveAll(op.Members[2].DataDir))
		op.downPermanently = true
	}},
	{name: "failing disk, member stopped permanently", size: 3, runByDefault: true, setup: func(op *operator) {
		op.stopMemberAndWrite(op.Members[2], 200) // as "parallax runbook replace" advises
		op.downPermanently = true
	}},
	{name: "one diverged, one down, both lose their disks", size: 3, wantMessage: msgNoQuorum,
		setup: func(op *operator) {
			op.corruptMember(op.Members[2], 3)
			op.stopMemberAndWrite(op.Members[1], 200)
			op.must(os.RemoveAll(op.Members[1].DataDir))
			op.afterStep[report.ActionInspectDataDir] = func() {
				op.must(errors.Join(op.Members[2].Kill(), os.RemoveAll(op.Members[2].DataDir)))
				op.hosts[1].failsToStart = true
				op.hosts[2].failsToStart = true
			}
		}},
	{name: "one restored alone while the others run", size: 3, wantMessage: msgTwoClusters,
		setup: func(op *operator) {
			m := op.Members[0]
			file := filepath.Join(op.dir, "backup.db")
			op.must(errors.Join(saveSnapshot(op, m.Client(), file), m.Stop(), op.WaitReady(op.Context())))
			op.restoreMember(m, file, m.Name+"="+m.PeerURL)
			op.must(m.Launch(op.Context()))
		}},
	{name: "members restored from different snapshots", size: 3, wantMessage: msgDifferentSnapshots,
		setup: func(op *operator) { op.restoreFromDifferentSnapshots() }},
}

// stopMemberAndWrite stops m and then performs the given number of writes on
// the remaining members.
func (op *operator) stopMemberAndWrite(m *cluster.Member, numWrites int) {
	op.Helper()

	// Stop only the process, and leave any kubeadm manifest in place.
	op.must(errors.Join(m.Stop(), op.WaitReady(op.Context())))
	op.writeConcurrently(numWrites)
}

// writeConcurrently performs the given number of writes, up to 100 at a time.
func (op *operator) writeConcurrently(numWrites int) {
	op.Helper()
	g, ctx := errgroup.WithContext(op.Context())
	g.SetLimit(100)
	for i := range numWrites {
		g.Go(func() error {
			_, err := op.Put(ctx, configMapKey(100+i%100), "later")
			return err
		})
	}
	op.must(g.Wait())
}

// wipeAndBootstrap deletes the data of m and restarts it as a new single-member
// cluster, as the first node of a kubeadm cluster does with its original
// manifest. If token is empty, the cluster token is unchanged.
func (op *operator) wipeAndBootstrap(m *cluster.Member, token string) {
	op.Helper()
	op.must(errors.Join(m.Kill(), os.RemoveAll(m.DataDir)))
	m.Flags = []string{"--initial-cluster=" + m.Name + "=" + m.PeerURL, "--initial-cluster-state=new"}
	if token != "" {
		m.Flags = append(m.Flags, "--initial-cluster-token="+token)
	}
	op.must(m.Launch(op.Context()))
	op.hadSplitBrain = true
}

// transferLeadership moves the leadership to any other member that accepts it.
func (op *operator) transferLeadership() {
	leader, err := op.Leader(op.Context())
	if err != nil {
		return // an election is already in progress
	}
	for _, m := range op.OtherMembers(leader) {
		if _, err := leader.Client().MoveLeader(op.Context(), m.ID); err == nil {
			op.Logf("%s is now the leader", m.Name)
			return
		}
	}
}

// makeMistakes reruns an outdated command, and runs the latest command on every
// host that it is not meant for.
func (op *operator) makeMistakes() {
	old := op.printedCommands[len(op.printedCommands)/2]
	last := op.printedCommands[len(op.printedCommands)-1]
	op.runCommand(op.Context(), old, old.peerURL)
	for _, host := range op.hosts {
		if host.PeerURL != last.peerURL {
			op.runCommand(op.Context(), last, host.PeerURL)
		}
	}
}

// restoreFromDifferentSnapshots restores each member from a snapshot of its
// own, with writes between the snapshots.
func (op *operator) restoreFromDifferentSnapshots() {
	op.Helper()
	var initialCluster, files []string
	for i, m := range op.Members {
		initialCluster = append(initialCluster, m.Name+"="+m.PeerURL)
		files = append(files, filepath.Join(op.dir, m.Name+".db"))

		// This exceeds the number of writes that occur before the divergence is
		// diagnosed.
		op.writeConcurrently(20_000)
		op.must(op.WaitApplied(op.Context()))
		op.must(saveSnapshot(op, m.Client(), files[i]))
	}

	op.must(op.StopAll())
	for i, m := range op.Members {
		op.restoreMember(m, files[i], strings.Join(initialCluster, ","))
	}
	op.must(op.StartAll(op.Context()))
}

// restoreMember replaces the data directory of m with a snapshot, using the
// given value of --initial-cluster.
func (op *operator) restoreMember(m *cluster.Member, file, initialCluster string) {
	op.Helper()
	etcdutl, err := binary.Etcdutl(op.Context())
	op.must(errors.Join(err, os.RemoveAll(m.DataDir)))
	out, err := exec.CommandContext(op.Context(), etcdutl, "snapshot", "restore", file,
		"--data-dir="+m.DataDir, "--name="+m.Name,
		"--initial-cluster="+initialCluster, "--initial-advertise-peer-urls="+m.PeerURL).CombinedOutput()
	m.ID = 0
	if err != nil {
		op.Fatalf("%v\n%s", err, out)
	}
}

// saveSnapshot saves a snapshot of the member that client is connected to.
func saveSnapshot(op *operator, client *clientv3.Client, path string) error {
	body, err := client.Snapshot(op.Context())
	if err != nil {
		return err
	}
	defer body.Close()
	file, err := os.Create(path)
	if err != nil {
		return err
	}
	_, err = file.ReadFrom(body)
	return errors.Join(err, file.Close())
}

// TestRepair runs the repair cases and logs a table of the results.
func TestRepair(t *testing.T) {
	// Build Parallax first, so that no running cluster has to wait for the
	// build.
	if _, err := binary.Parallax(t.Context(), false); err != nil {
		t.Fatal(err)
	}

	rows := make(chan string, 100)
	t.Run("cases", func(t *testing.T) {
		numSelected := 0
		for _, c := range repairCases {
			versions := binary.EtcdVersions()
			switch {
			case *runAllCases:
			case c.runByDefault:
				// Give each default case a single version, in rotation.
				versions = versions[numSelected%len(versions):][:1]
				numSelected++
			default:
				continue // only "make repair" runs this case
			}
			for _, version := range versions {
				t.Run(version+"/"+c.name, func(t *testing.T) {
					t.Parallel()
					op := newOperator(t,
						cluster.Options{Version: version, Size: c.size, ElectionTimeout: 2 * time.Second})
					c.setup(op)
					op.startWriter()
					op.repair(c.wantMessage)
					if c.wantMessage == "" {
						op.assertRepaired()
					} else {
						op.writer.stop()
					}
					rows <- fmt.Sprintf("| %s | %s | %s |", version, c.name, op.summaryRow(c.wantMessage))
				})
			}
		}
	})

	close(rows)
	table := []string{"| etcd | what was wrong | etcd's alarm named | steps | minutes | writes that failed | " +
		"acknowledged writes that are nowhere |", "|---|---|---|---|---|---|---|"}
	t.Log("\n" + strings.Join(append(table, slices.Sorted(channelValues(rows))...), "\n"))
}

// channelValues returns an iterator over the values that are received from
// rows.
func channelValues(rows <-chan string) func(func(string) bool) {
	return func(yield func(string) bool) {
		for row := range rows {
			if !yield(row) {
				return
			}
		}
	}
}
