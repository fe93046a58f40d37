package diagnose

import (
	"fmt"

	"github.com/etcd-parallax/parallax/internal/check/diagnosis"
	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/internal/report"
)

// publishedActions maps the planner's actions to their names in a report.
var publishedActions = map[repair.Action]report.RepairAction{
	repair.ActionFullScan:        report.ActionFullScan,
	repair.ActionInspectDataDir:  report.ActionInspectDataDir,
	repair.ActionChooseSurvivors: report.ActionChooseSurvivors,
	repair.ActionSaveSnapshot:    report.ActionSaveSnapshot,
	repair.ActionBackUpDataDir:   report.ActionBackUpDataDir,
	repair.ActionWaitForSync:     report.ActionWaitForSync,
	repair.ActionMoveLeader:      report.ActionMoveLeader,
	repair.ActionStop:            report.ActionStop,
	repair.ActionStart:           report.ActionStart,
	repair.ActionDisarmAlarm:     report.ActionDisarmAlarm,
	repair.ActionRemove:          report.ActionRemove,
	repair.ActionAddLearner:      report.ActionAddLearner,
	repair.ActionStartLearner:    report.ActionStartLearner,
	repair.ActionPromoteLearner:  report.ActionPromoteLearner,
	repair.ActionRestore:         report.ActionRestore,
	repair.ActionDone:            report.ActionDone,
}

// addPlan adds the plan to r, and makes the status reflect the repair. An
// unfinished repair counts as divergent even if the running members agree,
// because a member may still be missing from the cluster.
func addPlan(r *report.Report, plan *savedPlan) {
	r.Diagnosis.Repair = &report.RepairPlan{
		StateFile:        plan.file.path,
		KeepMemberIDs:    diagnosis.FormatIDs(plan.Keep),
		ReplaceMemberIDs: diagnosis.FormatIDs(plan.Replace),
		KeysAtRisk:       plan.LostKeys,
		CompletedSteps:   publishSteps(plan.CompletedSteps...),
		NextStep:         publishSteps(plan.NextStep)[0],
		LaterSteps:       publishSteps(plan.LaterSteps...),
	}
	r.Diagnosis.NextSteps = nil

	switch {
	case r.Status == report.StatusDivergent:
	case plan.NextStep.Action == repair.ActionDone:
		// The planner has verified the cluster over several runs, so the gaps
		// in this run do not affect the status.
		r.Status = report.StatusConsistent
		r.Summary = "the repair is complete"
		r.Warnings = append(r.Warnings, r.InconclusiveReasons...)
		r.InconclusiveReasons = nil
	default:
		next := len(plan.CompletedSteps) + 1
		r.Status = report.StatusDivergent
		r.Summary = fmt.Sprintf("the repair is not finished yet; continue with step %d of %d",
			next, next+len(plan.LaterSteps))
	}
}

func publishSteps(steps ...repair.Step) []report.RepairStep {
	var published []report.RepairStep
	for _, s := range steps {
		step := report.RepairStep{
			Action:               publishedActions[s.Action],
			Description:          s.Text(),
			PeerURL:              s.PeerURL,
			Reason:               s.Reason,
			Warning:              s.Warning,
			Note:                 s.Note,
			Rollback:             s.Rollback,
			PausesWrites:         s.PausesWrites,
			SkipsCorruptionCheck: s.SkipCorruptCheck,
			Host:                 s.Host(),
			Command:              s.Command,
		}
		if s.Member != 0 {
			step.MemberID = s.Member.String()
		}
		for _, c := range s.Choices {
			step.Choices = append(step.Choices,
				report.RepairChoice{Condition: c.Condition, Keep: c.Keep, Stopped: c.Stopped})
		}
		published = append(published, step)
	}
	return published
}
