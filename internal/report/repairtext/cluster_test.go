package repairtext

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/internal/report"
)

var update = flag.Bool("update", false, "rewrite the golden files in testdata")

func checkGolden(t *testing.T, name, got string) {
	t.Helper()
	path := filepath.Join("testdata", name+".golden")
	if *update {
		if err := os.WriteFile(path, []byte(got), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if got != string(want) {
		t.Errorf("the output differs from %s; run the test with -update and review the change. Got:\n%s", path, got)
	}
}

func testEnvironment(platform Platform) Environment {
	return Environment{
		Platform: platform,
		PortableCommand: func(urls []string, args string) string {
			return "parallax " + args + " --cacert=/etc/ca.crt --endpoints=" + strings.Join(urls, ",")
		},
		RepairNextCommand: "parallax repair next",
		LostKeysCommand:   "parallax repair lost-keys",
		CredentialFiles:   []string{"/etc/ca.crt"},
		StateDir:          "/var/lib/parallax-repair/2f46213614ac8fc6",
	}
}

// memberID returns the ID of the member cpN.
func memberID(n int) repair.ID { return repair.ID(0x67668cef63a7a650 + n) }

func memberIDs(numbers ...int) []repair.ID {
	var ids []repair.ID
	for _, n := range numbers {
		ids = append(ids, memberID(n))
	}
	return ids
}

// A testCluster runs the real planner, and performs its steps in memory.
type testCluster struct {
	repair.ClusterState
	env Environment
	// printsStepsTwice makes repair return each learner step a second time, as it
	// is printed while the learner has not come up.
	printsStepsTwice bool
}

// newTestCluster returns a cluster of the members cp1 to cpN, which cp2 leads.
func newTestCluster(numMembers int, platform Platform) *testCluster {
	c := &testCluster{env: testEnvironment(platform)}
	c.ScanComplete = true
	c.MonitorComplete = true
	for n := 1; n <= numMembers; n++ {
		c.Members = append(c.Members, repair.Member{
			ID: memberID(n), Name: fmt.Sprint("cp", n), Reachable: true, IsLeader: n == 2, DBSize: 40 << 20,
			PeerURL:   fmt.Sprintf("https://10.0.0.%d:2380", n),
			ClientURL: fmt.Sprintf("https://10.0.0.%d:2379", n),
		})
	}
	return c
}

// diverge gives each group of members its own value for each key.
func (c *testCluster) diverge(keys []string, groups ...[]repair.ID) {
	for _, key := range keys {
		d := repair.Divergence{Subject: key, AgreeingGroups: groups, ValueHashes: map[repair.ID]string{}}
		for i, group := range groups {
			for _, id := range group {
				d.ValueHashes[id] = fmt.Sprint(i)
			}
		}
		c.Divergences = append(c.Divergences, d)
	}
}

// plan runs the planner, and clears the flags that apply to a single run.
func (c *testCluster) plan(t *testing.T) (repair.Plan, *report.RepairPlan) {
	t.Helper()
	plan, progress, err := repair.NewPlan(c.ClusterState)
	if err != nil {
		t.Fatal(err)
	}
	c.Progress = progress
	described := Describe(plan, c.ClusterState, c.env)
	c.Keep, c.StoppedMembers, c.StepNumberMarkedDone = nil, nil, 0
	return plan, described
}

// repair performs all steps, and returns the plan that preceded each of them and
// the final one. It makes the last choice that keeps an inspected member, or else
// the last choice.
func (c *testCluster) repair(t *testing.T) []*report.RepairPlan {
	t.Helper()
	var plans []*report.RepairPlan
	for range 40 {
		plan, described := c.plan(t)
		plans = append(plans, described)
		if plan.NextStep.Action == repair.ActionDone {
			return plans
		}
		if c.printsStepsTwice && plan.NextStep.Action == repair.ActionStartLearner {
			plan.NextStep.Warnings = []repair.Warning{repair.WarningAlreadyRequested}
			plans = append(plans, Describe(plan, c.ClusterState, c.env))
		}
		c.perform(plan.NextStep)
		if start := plan.QuorumRestoringStep(); start != nil {
			c.perform(*start)
		}
	}
	t.Fatal("the repair does not finish")
	return nil
}

func (c *testCluster) perform(step repair.Step) {
	i := slices.IndexFunc(c.Members, func(m repair.Member) bool { return m.ID == step.Member })
	if step.MustBeMarkedDone {
		c.StepNumberMarkedDone = step.Number
	}
	switch step.Action {
	case repair.ActionInspectDataDir, repair.ActionChooseSurvivors:
		for _, choice := range step.CLIFlagsByOutcome {
			if len(choice.MembersToKeep) >= len(c.Keep) {
				c.Keep = choice.MembersToKeep
			}
		}
	case repair.ActionSaveSnapshot:
		c.Progress.SnapshotDir = c.env.StateDir + "/snapshot.db"
	case repair.ActionMoveLeader:
		for j := range c.Members {
			c.Members[j].IsLeader = j == i
		}
	case repair.ActionStop:
		c.Rebootstrapped = nil
		if i >= 0 {
			c.Members[i].Reachable, c.Members[i].IsLeader = false, false
			c.StoppedMembers = []repair.ID{step.Member}
		}
		c.forgetDivergencesOf(step.Member)
	case repair.ActionStart, repair.ActionStartLearner:
		c.Members[i].Reachable, c.Members[i].Name = true, step.Name
		c.Members[i].ClientURL = strings.Replace(step.PeerURL, ":2380", ":2379", 1)
	case repair.ActionDisarmAlarm:
		c.CorruptAlarm = false
	case repair.ActionRemove:
		c.Members = slices.Delete(c.Members, i, i+1)
		c.forgetDivergencesOf(step.Member)
	case repair.ActionAddLearner:
		id := 0xa1b2c3d4e5f60700 + repair.ID(len(c.Progress.KnownMembers))
		c.Members = append(c.Members, repair.Member{ID: id, PeerURL: step.PeerURL, IsLearner: true})
	case repair.ActionPromoteLearner:
		c.Members[i].IsLearner = false
	}
	c.electLeader()
}

// electLeader makes the first running voter the leader, unless there is a leader
// or no quorum.
func (c *testCluster) electLeader() {
	var running []int
	numVoters := 0
	for i, m := range c.Members {
		if m.IsLeader {
			return
		}
		if m.IsLearner {
			continue
		}
		numVoters++
		if m.Reachable {
			running = append(running, i)
		}
	}
	if 2*len(running) > numVoters {
		c.Members[running[0]].IsLeader = true
	}
}

// forgetDivergencesOf removes a member that no longer responds from the
// divergences.
func (c *testCluster) forgetDivergencesOf(id repair.ID) {
	var remaining []repair.Divergence
	for _, d := range c.Divergences {
		var groups [][]repair.ID
		for _, group := range d.AgreeingGroups {
			group = slices.DeleteFunc(slices.Clone(group), func(other repair.ID) bool { return other == id })
			if len(group) > 0 {
				groups = append(groups, group)
			}
		}
		if d.AgreeingGroups = groups; len(groups) > 1 {
			remaining = append(remaining, d)
		}
	}
	c.Divergences = remaining
}
