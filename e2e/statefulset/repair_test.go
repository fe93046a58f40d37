package statefulset

import (
	"context"
	"errors"
	"net/http"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/e2e/harness"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
)

func TestRepair_StatefulSet(t *testing.T) {
	if !*runAll {
		t.Skip("run with make repair-statefulset")
	}
	programs, err := buildPrograms(t.Context())
	must(t, err)
	api := startControlPlane(t, programs)
	for _, s := range scenarios {
		t.Run(s.name, func(t *testing.T) {
			f := newFixture(t, s, api, programs)
			f.repair()
			f.assertRepaired()
		})
	}
}

// repair runs the commands that Parallax prints until the repair is complete.
func (f *fixture) repair() {
	const maxRuns = 40
	var actions []report.RepairAction
	var performed []string
	command := "parallax repair next --endpoints=" + f.endpoints
	for range maxRuns {
		stdout, stderr, err := f.run(command + " --yes -o json")
		if err != nil {
			f.Fatalf("%s: %v\n%s%s", command, err, stdout, stderr)
		}
		plan := reporttest.Decode(f.T, []byte(stdout)).Diagnosis.Repair
		step := plan.NextStep
		if step.PerformedByParallax && strings.Contains(command, " --done") {
			command = plan.ContinueCommand // this run only recorded the previous step
			continue
		}
		f.Logf("Step %d: %s", step.Number, step.Description)
		if step.Action == report.ActionDone {
			f.checkActions(actions)
			f.pasteAgain(performed)
			return
		}
		if !step.PerformedByParallax {
			f.perform(step)
			performed = append(performed, step.Command)
		}
		actions = append(actions, step.Action)
		command = step.FollowUpCommand
	}
	f.Fatalf("the repair is not complete after %d runs", maxRuns)
}

// pasteAgain checks that the commands of earlier steps fail after the repair.
// assertRepaired then shows that they have done no harm.
func (f *fixture) pasteAgain(commands []string) {
	for _, command := range commands {
		stdout, stderr, err := f.run(command)
		if err == nil || !strings.Contains(stderr, "(already-") && !strings.Contains(command, "delete pvc") {
			f.Errorf("%s\nwas not refused: %v\n%s%s", command, err, stdout, stderr)
		}
		if strings.Contains(command, "lost-keys") && !strings.Contains(stdout, phantomKey) {
			f.Errorf("the copy of the old database was overwritten:\n%s%s", stdout, stderr)
		}
	}
}

// perform runs the commands of step, in most cases twice, to show that they can
// be repeated.
func (f *fixture) perform(step report.RepairStep) {
	if !strings.Contains(step.Command, "kubectl") {
		f.Fatalf("the step has no kubectl command: %+v", step)
	}
	f.Log(step.Command)
	switch step.Action {
	case report.ActionCopyDatabase:
		// The last command is lost-keys, which exits with 1 if it lists keys.
		for range 2 {
			stdout, stderr, err := f.run(step.Command)
			if exit, ok := errors.AsType[*exec.ExitError](err); !ok || exit.ExitCode() != 1 ||
				!strings.Contains(stdout, phantomKey) || !strings.Contains(stdout, changedKey) ||
				!strings.Contains(stdout, "This result is final") {
				f.Fatalf("the lost keys were not listed: %v\n%s%s", err, stdout, stderr)
			}
		}
	case report.ActionStartLearner:
		f.mustRun(step.Command)
		learner := harness.Connect(f.T, "http://"+f.node.podIPs[step.MemberName]+":2379")
		f.retry("the learner", func(ctx context.Context) error {
			_, err := learner.Status(ctx, learner.Endpoints()[0])
			return err
		})
		uid := f.podUID(step.MemberName)
		if _, _, err := f.run(step.Command); err == nil || f.podUID(step.MemberName) != uid {
			f.Fatal("repeating the commands has replaced the learner's Pod")
		}
	case report.ActionRestoreConfig:
		f.mustRun(step.Command)
		// Without a readiness probe, the rollout ends before etcd serves.
		f.putOnAllMembers("/restored")
	default:
		f.mustRun(step.Command)
		f.mustRun(step.Command)
	}
}

func (f *fixture) podUID(name string) string {
	var p pod
	must(f.T, f.node.api.send(f.Context(), http.MethodGet, f.node.path("pods/"+name), nil, &p))
	return p.Metadata.UID
}

// checkActions checks that a divergent member was stopped as early as
// possible, and that every replacement joined as a learner.
func (f *fixture) checkActions(actions []report.RepairAction) {
	i := slices.IndexFunc(actions, func(a report.RepairAction) bool {
		return a != report.ActionSaveSnapshot && a != report.ActionMoveLeader
	})
	if i < 0 || actions[i] != report.ActionStop {
		f.Errorf("more than a snapshot and a leadership transfer preceded the stop: %v", actions)
	}
	promotions := slices.DeleteFunc(actions, func(a report.RepairAction) bool {
		return a != report.ActionPromoteLearner
	})
	if len(promotions) != len(f.divergent) {
		f.Errorf("%d learners were promoted, want %d", len(promotions), len(f.divergent))
	}
}
