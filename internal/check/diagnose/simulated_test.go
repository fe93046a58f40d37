package diagnose

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/check/bundle"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/internal/testutil/simulation"
)

var (
	numRepairsFlag = flag.Int("repairs", 10, "number of repairs to simulate with the complete diagnose command")
	firstSeedFlag  = flag.Uint64("from", 1, "seed of the first simulated repair")
)

// simulatedSystem returns a System whose connections lead to sim.
func simulatedSystem(sim *simulation.Cluster) etcdclient.System {
	return etcdclient.System{
		DialMember: func(url string, onOpen, onLost func()) cluster.Conn { return sim.Connect(url, onOpen, onLost) },
		Dial: func(_ context.Context, _, address string) (net.Conn, error) {
			for _, m := range sim.Members() {
				if m.URL == "http://"+address && m.IsRunning() {
					clientEnd, serverEnd := net.Pipe()
					return clientEnd, serverEnd.Close()
				}
			}
			return nil, errors.New("no member listens at that address")
		},
	}
}

// diagnoseSimulated runs the command against a simulated cluster. It returns
// the printed plan, or nil if there is none, and all output including the
// error.
func diagnoseSimulated(
	t *testing.T, sim *simulation.Cluster, dir string, args ...string,
) (plan *report.RepairPlan, output string) {
	t.Helper()
	var stdout, stderr strings.Builder
	err := clitest.Execute(t.Context(), Command(simulatedSystem(sim), &stdout, &stderr),
		append(args, "--output=json", "--dir="+dir, "--endpoints="+strings.Join(sim.URLs()[:2], ","))...)
	if stdout.Len() > 0 {
		if d := reporttest.Decode(t, stdout.String()).Diagnosis; d != nil {
			plan = d.Repair
		}
	}
	return plan, fmt.Sprint(stdout.String(), stderr.String(), err)
}

// A simulatedOperator performs the steps that diagnose prints for a simulated
// cluster, while members crash at random.
type simulatedOperator struct {
	*testing.T
	*rand.Rand
	*simulation.Cluster

	// dir is the value of the --dir flag.
	dir string
	// originalMembers maps each peer URL to the first member that had it.
	originalMembers map[string]*simulation.Member
	// movedAside lists the members whose data a stop step has moved aside.
	movedAside []quorum.MemberID
	// nextArgs holds additional flags for the next run of diagnose.
	nextArgs []string
	// trace describes what has happened, for failure messages.
	trace []string
}

// findMember returns the member with the given ID, or nil.
func (o *simulatedOperator) findMember(id string) *simulation.Member {
	for _, m := range o.Members() {
		if m.ID.String() == id {
			return m
		}
	}
	return nil
}

// writeRandomKeys sends n puts and deletes to random members, ignoring errors.
func (o *simulatedOperator) writeRandomKeys(n int) {
	for i := range n {
		ctx, cancel := context.WithTimeout(o.Context(), time.Second)
		url := o.URLs()[o.IntN(len(o.URLs()))]
		key := fmt.Appendf(nil, "/registry/pods/%d", o.IntN(50))
		conn := o.ConnectClient(url)
		if i%10 == 9 {
			_ = conn.Invoke(ctx, pb.KV_DeleteRange_FullMethodName, &pb.DeleteRangeRequest{Key: key},
				&pb.DeleteRangeResponse{})
		} else {
			_ = conn.Invoke(ctx, pb.KV_Put_FullMethodName, &pb.PutRequest{Key: key}, &pb.PutResponse{})
		}
		cancel()
		_ = conn.Close()
	}
}

// remainingProblem returns "" if the cluster has its original size and all
// members are running and consistent. Otherwise, it describes the problem.
func (o *simulatedOperator) remainingProblem() string {
	members := o.Members()
	if len(members) != len(o.originalMembers) {
		return fmt.Sprintf("the cluster has %d members, want %d", len(members), len(o.originalMembers))
	}
	for _, m := range members {
		if divergences := m.Divergences(); !m.IsRunning() || len(divergences) > 0 {
			return fmt.Sprintf("%s is running: %v, divergences: %v", m.Name, m.IsRunning(), divergences)
		}
	}
	return ""
}

// summaryPattern extracts the conclusion from a JSON report, for the trace.
var summaryPattern = regexp.MustCompile(`"summary": .*`)

// runRepair follows the printed plans, and reports whether the repair finished.
func (o *simulatedOperator) runRepair() bool {
	const maxRuns = 200
	for range maxRuns {
		plan, output := diagnoseSimulated(o.T, o.Cluster, o.dir, o.nextArgs...)
		o.nextArgs = nil
		if plan == nil {
			if o.remainingProblem() == "" {
				return true // Clients have overwritten the divergent keys.
			}
			o.trace = append(o.trace, "no plan: "+cmp.Or(summaryPattern.FindString(output), output))
			// If no repair has begun, the only divergence may be on a member
			// that is down.
			if files, _ := filepath.Glob(o.dir + "/repair-*"); files == nil {
				for _, m := range o.Members() {
					m.Start()
				}
			}
			time.Sleep(10 * time.Second)
			continue
		}

		o.trace = append(o.trace, plan.NextStep.Description+": "+plan.NextStep.Reason)
		if plan.NextStep.Action == report.ActionDone {
			return true
		}
		o.writeRandomKeys(o.IntN(20))
		if o.IntN(4) > 0 {
			o.performStep(plan.NextStep)
		}
		if o.IntN(6) == 0 {
			members := o.Members()
			victim := members[o.IntN(len(members))]
			o.trace = append(o.trace, victim.Name+" is killed")
			victim.Kill()
		}
		time.Sleep(time.Duration(o.IntN(60)) * time.Second)
	}
	return false
}

// performStep applies step to the simulated cluster, and picks the flags for
// the next run from the step's choices.
func (o *simulatedOperator) performStep(step report.RepairStep) {
	m := o.findMember(step.MemberID)
	switch step.Action {
	case report.ActionSaveSnapshot:
		o.createEmptySnapshotFiles(bundleDirIn(o.T, o.dir))
	case report.ActionStop:
		if m != nil {
			m.Kill()
			o.movedAside = append(o.movedAside, m.ID)
		}
	case report.ActionStart, report.ActionStartLearner:
		if m != nil && (step.SkipsCorruptionCheck || !slices.Contains(o.movedAside, m.ID)) {
			m.Start()
		}
	case report.ActionRemove:
		if m != nil && o.Remove(m) {
			o.Destroy(m)
		}
	case report.ActionMoveLeader:
		// The simulation cannot transfer leadership. Pausing a random member
		// eventually gets the right one elected.
		if members := o.Members(); len(members) > 1 {
			paused := members[o.IntN(len(members))]
			paused.SetPaused(true)
			time.Sleep(5 * time.Second)
			paused.SetPaused(false)
		}
	case report.ActionAddLearner:
		o.AddLearner(o.originalMembers[step.PeerURL])
	case report.ActionPromoteLearner:
		o.checkAndPromote(m)
	}
	o.pickChoice(step, m)
}

// bundleDirIn returns the snapshot directory of the newest repair in dir.
func bundleDirIn(t *testing.T, dir string) string {
	t.Helper()
	files, _ := filepath.Glob(dir + "/repair-*.json")
	if len(files) == 0 {
		t.Fatalf("no repair file in %s", dir)
	}
	startedAt, err := time.Parse(repairFileNameLayout, filepath.Base(files[len(files)-1]))
	if err != nil {
		t.Fatal(err)
	}
	return filepath.Join(dir, startedAt.Format(bundleDirNameLayout))
}

// createEmptySnapshotFiles creates a placeholder for the snapshot file of each
// member in bundleDir.
func (o *simulatedOperator) createEmptySnapshotFiles(bundleDir string) {
	for _, m := range o.Members() {
		dir := filepath.Join(bundleDir, bundle.MemberDir(&pb.Member{ID: uint64(m.ID), Name: m.Name}))
		if err := os.MkdirAll(dir, 0o700); err != nil {
			o.Fatal(err)
		}
		if err := os.WriteFile(filepath.Join(dir, bundle.SnapshotFileName), nil, 0o600); err != nil {
			o.Fatal(err)
		}
	}
}

// checkAndPromote runs "parallax check", and promotes learner if the cluster is
// consistent or removes it if the cluster is divergent.
func (o *simulatedOperator) checkAndPromote(learner *simulation.Member) {
	cmd := CheckCommand(simulatedSystem(o.Cluster), io.Discard, io.Discard)
	switch clitest.ExitCode(clitest.Execute(o.Context(), cmd, "--wait=10m", "--endpoints="+o.URLs()[0])) {
	case 0:
		o.Promote(learner)
	case 1:
		o.Remove(learner)
		o.Destroy(learner)
	}
}

// pickChoice sets nextArgs from the choices of step, which applies to m. If the
// step requires a decision, it keeps the largest set of members that have no
// injected fault, as an operator with perfect knowledge of the data would.
func (o *simulatedOperator) pickChoice(step report.RepairStep, m *simulation.Member) {
	isFaulty := func(nameOrID string) bool {
		return slices.ContainsFunc(o.Members(), func(m *simulation.Member) bool {
			return (m.Name == nameOrID || m.ID.String() == nameOrID) && m.HasInjectedFault()
		})
	}
	numKept := 0
	for _, choice := range step.Choices {
		keepArgs := []string{"--keep=" + strings.Join(choice.Keep, ",")}
		switch {
		case choice.Stopped != "":
			o.nextArgs = []string{"--stopped=" + choice.Stopped}
		case step.Action == report.ActionStart:
			if m == nil || !m.IsRunning() {
				o.nextArgs = keepArgs
			}
		case step.Action == report.ActionInspectDataDir || step.Action == report.ActionChooseSurvivors:
			if !slices.ContainsFunc(choice.Keep, isFaulty) && len(choice.Keep) > numKept {
				o.nextArgs = keepArgs
				numKept = len(choice.Keep)
			}
		}
	}
}

// These repairs run the complete command, so they also test how it determines
// which members are reachable and which have diverged. Package repair tests the
// order of the steps with many more simulated repairs.
func TestDiagnose_SimulatedRepairsFinish(t *testing.T) {
	t.Parallel()
	for seed := *firstSeedFlag; seed < *firstSeedFlag+uint64(*numRepairsFlag); seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			dir := t.TempDir()
			synctest.Test(t, func(t *testing.T) {
				rng := rand.New(rand.NewPCG(seed, 2))
				n := 3 + 2*rng.IntN(2)
				o := &simulatedOperator{
					T: t, Rand: rng, Cluster: simulation.New(seed, n), dir: dir,
					originalMembers: map[string]*simulation.Member{},
				}
				members := o.Members()
				for _, m := range members {
					o.originalMembers[strings.Replace(m.URL, "2379", "2380", 1)] = m
				}
				o.writeRandomKeys(100)
				time.Sleep(time.Second)

				keyFaults := simulation.Faults()[:7]
				fault := keyFaults[rng.IntN(len(keyFaults))]
				o.trace = append(o.trace, fault.Name)
				for _, i := range rng.Perm(n)[:1+rng.IntN(n/2)] {
					o.InjectFault(fault, members[i])
				}
				o.writeRandomKeys(50)
				if rng.IntN(3) == 0 {
					members[rng.IntN(n)].Kill()
				}

				finished := o.runRepair()
				if problem := o.remainingProblem(); !finished || problem != "" {
					t.Errorf("repair finished: %v; %s\n  %s", finished, problem, strings.Join(o.trace, "\n  "))
				}
			})
		})
	}
}
