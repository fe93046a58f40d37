package repairtext

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/internal/report"
)

// plannerConstants returns the values of all constants of a type in package
// repair. It reads the source, so that a new constant cannot be overlooked.
func plannerConstants[T ~string](t *testing.T, typeName string) []T {
	t.Helper()
	paths, _ := filepath.Glob("../../repair/*.go")
	var values []T
	for _, path := range paths {
		file, err := parser.ParseFile(token.NewFileSet(), path, nil, 0)
		if err != nil {
			t.Fatal(err)
		}
		for node := range ast.Preorder(file) {
			spec, ok := node.(*ast.ValueSpec)
			if !ok || fmt.Sprint(spec.Type) != typeName || len(spec.Values) != 1 {
				continue
			}
			if literal, ok := spec.Values[0].(*ast.BasicLit); ok {
				value, _ := strconv.Unquote(literal.Value) // The parser has validated it.
				values = append(values, T(value))
			}
		}
	}
	if len(values) == 0 {
		t.Fatalf("package repair has no constants of type %s", typeName)
	}
	slices.Sort(values)
	return values
}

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

func TestDescribe_EveryCodeHasText(t *testing.T) {
	var golden strings.Builder
	record := func(kind, code, text string) {
		if text == "" || strings.Contains(text, code) && strings.Contains(code, "_") || text == code ||
			strings.ContainsAny(text, "{}") {
			t.Errorf("the %s %q has no complete text: %q", kind, code, text)
		}
		fmt.Fprintf(&golden, "%s %s\n  %s\n", kind, code, text)
	}

	for _, reason := range plannerConstants[repair.Reason](t, "Reason") {
		record("reason", string(reason), describeAsNextStep(t, repair.Step{Reason: reason}).NextStep.Reason)
	}
	for _, action := range plannerConstants[repair.Action](t, "Action") {
		record("action", string(action), describeAsNextStep(t, repair.Step{Action: action}).NextStep.Description)
	}
	for _, w := range plannerConstants[repair.Warning](t, "Warning") {
		step := repair.Step{Warnings: []repair.Warning{w}}
		if w == repair.WarningMajorityUnverified {
			step.Action = repair.ActionSaveSnapshot
		}
		out := describeAsNextStep(t, step).NextStep
		texts := out.Warnings
		if len(texts) == 0 {
			texts = []string{out.RiskDescription + out.DataLossDescription}
		}
		record("warning", string(w), texts[0])
	}
	for _, outcome := range plannerConstants[repair.Outcome](t, "Outcome") {
		step := repair.Step{CLIFlagsByOutcome: []repair.StepOutcomeCLIFlags{
			{Outcome: outcome, AgreeingMembers: memberIDs(2), StoppedFlagMember: 1},
		}}
		record("outcome", string(outcome), describeAsNextStep(t, step).NextStep.CommandsByOutcome[0].OutcomeDescription)
	}
	for _, problem := range plannerConstants[repair.KeepProblem](t, "KeepProblem") {
		err := &repair.InvalidKeepFlagError{Problem: problem, RejectedMember: memberID(1),
			DivergenceSubject: testKeys[0]}
		record("error", string(problem), DescribeError(err, oneOfThree(PlatformKubeadm).ClusterState))
	}
	record("error", "not_pending", DescribeError(&repair.InvalidDoneFlagError{StepNumber: 3}, repair.ClusterState{}))
	checkGolden(t, "codes", golden.String())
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

func TestDescribe_EveryNumberedStepStatesItsConsequences(t *testing.T) {
	for _, action := range plannerConstants[repair.Action](t, "Action") {
		if action == repair.ActionFullScan || action == repair.ActionWaitForSync || action == repair.ActionDone {
			continue
		}
		step := describeAsNextStep(t, repair.Step{Action: action}).NextStep
		if step.RiskDescription == "" || step.DataLossDescription == "" || step.UndoInstructions == "" {
			t.Errorf("%s lacks a risk, data loss or rollback: %+v", action, step)
		}
		if step.PerformedByParallax && step.Instruction != "" {
			t.Errorf("%s is performed by Parallax, but has the instruction %q", action, step.Instruction)
		}
	}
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
