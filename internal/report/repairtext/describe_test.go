package repairtext

import (
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/internal/report"
)

// describeAsNextStep describes step, applied to cp3, in a repair of cp1.
func describeAsNextStep(t *testing.T, step repair.Step) *report.RepairPlan {
	t.Helper()
	c := oneOfThree(PlatformKubeadm)
	plan, _ := c.plan(t)
	m := c.Members[2]
	step.Member, step.Name, step.PeerURL = m.ID, m.Name, m.PeerURL
	plan.NextStep, plan.LaterSteps = step, nil
	return Describe(plan, c.ClusterState, c.env)
}

// These steps do not occur in the repairs of TestFormat_RepairsMatchGoldenFiles.
func TestDescribe_RareStepsMatchGoldenFile(t *testing.T) {
	overwritten := []repair.Warning{repair.WarningMayBeOverwritten}
	var golden string
	for _, step := range []repair.Step{
		{Action: repair.ActionFullScan, Reason: repair.ReasonNotFullyScanned},
		{Action: repair.ActionFullScan, Reason: repair.ReasonElectionPending},
		{Action: repair.ActionWaitForSync, Reason: repair.ReasonOutOfSync},
		{Number: 1, Action: repair.ActionSaveSnapshot, Reason: repair.ReasonNoSnapshot, Warnings: overwritten},
		{Number: 1, Action: repair.ActionRestore, Reason: repair.ReasonQuorumUnrecoverable},
		{
			Number: 1, Action: repair.ActionStop, Reason: repair.ReasonReplacedMayRestart,
			AllowsQuorumLoss: true, IsReversible: true,
			CLIFlagsByOutcome: []repair.StepOutcomeCLIFlags{
				{Outcome: repair.OutcomeMemberStopped, StoppedFlagMember: memberID(3)},
			},
		},
		{
			Number: 1, Action: repair.ActionStart, Reason: repair.ReasonVoteNeeded,
			SkipCorruptCheck: true, Warnings: overwritten,
			CLIFlagsByOutcome: []repair.StepOutcomeCLIFlags{
				{Outcome: repair.OutcomeStartFailed, MembersToKeep: memberIDs(2)},
			},
		},
	} {
		golden += FormatNextStep(describeAsNextStep(t, step)) + "\n"
	}
	checkGolden(t, "rare-steps", golden)
}

func TestDescribe_VendorPlatformsGetNoCommands(t *testing.T) {
	for platform := range vendors {
		for _, c := range []*testCluster{oneOfThree(platform), oneDivergentOneDown(platform)} {
			for _, p := range c.repair(t) {
				for _, step := range append(p.LaterSteps, p.NextStep) {
					if step.Command != "" || step.LostKeysCommand != "" {
						t.Errorf("%s: step %s has a command: %+v", platform, step.Action, step)
					}
				}
			}
		}
	}
}

// The Talos procedure for replacing a member erases the node.
func TestDescribe_TalosNeverLinksKeptMemberToNodeRemoval(t *testing.T) {
	for _, p := range oneDivergentOneDown(PlatformTalos).repair(t) {
		for _, step := range append(p.LaterSteps, p.NextStep) {
			if step.MemberName != "cp1" && step.VendorDocsURL == vendors[PlatformTalos].replaceMemberDocURL {
				t.Errorf("step %s of the kept member %s links to node removal", step.Action, step.MemberName)
			}
		}
	}
}

// On a control plane node, Parallax reaches the local member on the loopback
// address, which on the target's host would lead to the target.
func TestDescribe_HostCommandOmitsLoopbackEndpoints(t *testing.T) {
	c := oneOfThree(PlatformKubeadm)
	c.Members[1].ClientURL = "https://127.0.0.1:2379"
	c.Progress.SnapshotDir = "saved"
	_, p := c.plan(t)
	if want := " --endpoints=https://10.0.0.3:2379"; !strings.HasSuffix(p.NextStep.Command, want) {
		t.Errorf("the command %q does not end with %q", p.NextStep.Command, want)
	}
}

func TestDescribe_ChoicesUseIDsForAmbiguousNames(t *testing.T) {
	c := newTestCluster(2, PlatformSystemd)
	c.Members[1].Name = c.Members[0].Name
	c.diverge(testKeys, memberIDs(1), memberIDs(2))
	_, p := c.plan(t)
	if len(p.NextStep.CommandsByOutcome) != 2 || p.NextStep.FollowUpCommand != "" {
		t.Fatalf("want two choices and no default command, got %+v", p.NextStep)
	}
	for i, choice := range p.NextStep.CommandsByOutcome {
		if want := "parallax repair next --keep " + memberID(i+1).String(); choice.Command != want {
			t.Errorf("choice %d has the command %q, want %q", i, choice.Command, want)
		}
	}
}
