package advice

import "github.com/etcd-parallax/parallax/internal/report"

// failedSaveSteps replaces all other steps after "check --save" has failed. A repair or a restore
// would discard data that the operator wanted to keep, and that has no copy yet.
func (a advisor) failedSaveSteps() []report.Step {
	steps := []report.Step{do("The save failed, so do not repair, restore or restart any member yet. Fix the " +
		"reported cause, and repeat this command with a new directory for --save. If the disk is full, make room " +
		"or choose another disk.")}

	// A consistent copy needs a stopped member, and a stop must not cost the cluster its quorum.
	canStopSuspects := a.planReplacement(a.targets()).keepsMajority()
	for _, m := range a.Members {
		switch {
		case !a.isNamedBy(m, report.CodeSaveFailed):
		case isSilent(m):
			steps = append(steps, read("evidence",
				"If %s is stopped, leave it stopped, and copy its data directory instead.", m.DisplayName()))
		case m.NeedsRepair && canStopSuspects:
			steps = append(steps, read("evidence",
				"If %s still cannot be saved, stop it, and copy its data directory instead.", m.DisplayName()))
		}
	}
	return steps
}
