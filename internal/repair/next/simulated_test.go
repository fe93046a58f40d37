package next_test

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/simulation"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
)

var (
	numRepairsFlag = flag.Int("repairs", 10, "number of repairs to simulate with the complete command")
	firstSeedFlag  = flag.Uint64("from", 1, "seed of the first simulated repair")
)

// A simulatedOperator runs the command and performs the steps that it prints,
// while members crash at random.
type simulatedOperator struct {
	*fixture
	*rand.Rand

	// numMembers is the original size of the cluster.
	numMembers int
	// trace describes what has happened, for failure messages.
	trace []string
}

// writeRandomKeys sends n puts and deletes to random members, ignoring errors.
func (o *simulatedOperator) writeRandomKeys(n int) {
	for i := range n {
		ctx, cancel := context.WithTimeout(o.t.Context(), time.Second)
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
	if len(members) != o.numMembers {
		return fmt.Sprintf("the cluster has %d members, want %d", len(members), o.numMembers)
	}
	for _, m := range members {
		if divergences := m.Divergences(); !m.IsRunning() || len(divergences) > 0 {
			return fmt.Sprintf("%s is running: %v, divergences: %v", m.Name, m.IsRunning(), divergences)
		}
	}
	return ""
}

// runRepair follows the printed steps, and reports whether the repair finished.
func (o *simulatedOperator) runRepair() bool {
	const maxRuns = 200
	var args []string
	for range maxRuns {
		res := o.next(append(args, "--yes")...)
		args = nil
		step := res.step()
		o.trace = append(o.trace, fmt.Sprintf("%s (%s), error: %v", step.Description, step.ReasonCode, res.err))
		if res.err == nil && step.Action == report.ActionDone {
			return true
		}
		// If no repair has begun, the only divergence may be on a member that is
		// down.
		if res.err != nil && o.savedState() == nil {
			for _, m := range o.Members() {
				m.Start()
			}
		}

		o.writeRandomKeys(o.IntN(20))
		if res.err == nil && o.IntN(4) > 0 {
			args = o.performOnHost(step)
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

// performOnHost applies step to the simulated cluster unless the command has
// performed it, and returns the flags for the next run. If the step requires a
// decision, it keeps the largest set of members that have no injected fault, as
// an operator with perfect knowledge of the data would.
func (f *fixture) performOnHost(step report.RepairStep) (args []string) {
	m := f.Member(step.MemberID)
	switch {
	case m == nil:
	case step.Action == report.ActionStop:
		m.Kill()
	case step.Action == report.ActionStart, step.Action == report.ActionStartLearner:
		m.Start()
		time.Sleep(15 * time.Second) // The command on the host waits for etcd to serve.
	}

	isFaulty := func(id string) bool { return f.Member(id) != nil && f.Member(id).HasInjectedFault() }
	command, numKept := step.FollowUpCommand, 0
	for _, choice := range step.CommandsByOutcome {
		if step.FollowUpCommand == "" && !slices.ContainsFunc(choice.KeepMemberIDs, isFaulty) &&
			len(choice.KeepMemberIDs) > numKept {
			command, numKept = choice.Command, len(choice.KeepMemberIDs)
		}
	}
	args = strings.Fields(strings.TrimPrefix(command, "parallax repair next"))
	return slices.DeleteFunc(args, func(arg string) bool { return strings.HasPrefix(arg, "--endpoints=") })
}

// These repairs run the complete command, so they also test how it determines
// which members are reachable and which have diverged. Package repair tests the
// order of the steps with many more simulated repairs.
func TestNext_SimulatedRepairsFinish(t *testing.T) {
	testkit.SkipIfShort(t)
	t.Parallel()
	for seed := *firstSeedFlag; seed < *firstSeedFlag+uint64(*numRepairsFlag); seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				rng := rand.New(rand.NewPCG(seed, 2))
				n := 3 + 2*rng.IntN(2)
				o := &simulatedOperator{fixture: newFixture(t, simulation.New(seed, n)), Rand: rng, numMembers: n}
				members := o.Members()
				if seed%2 == 0 {
					o.put(kubernetesKey)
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
