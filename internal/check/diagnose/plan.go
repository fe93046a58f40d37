package diagnose

import (
	"fmt"

	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/internal/report"
)

// addPlan adds the plan to r, and makes the status reflect the repair. An
// unfinished repair counts as divergent even if the running members agree,
// because a member may still be missing from the cluster.
func addPlan(r *report.Report, plan *savedPlan) {
	r.Diagnosis.Repair = plan.described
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
