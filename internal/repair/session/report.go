package session

import (
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/internal/check/diagnosis"
	"github.com/etcd-parallax/parallax/internal/repair"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/repairtext"
)

// perRunFlags lists the flags of diagnose and repair next that apply to only one
// run, and that a printed command therefore does not repeat.
var perRunFlags = []string{"duration", "hash", "output", "verbose", "keep", "stopped", "done", "yes", "dry-run"}

// flagsNotToRepeat returns the names of the flags that must not be copied from
// this run into a printed command other than "repair next": [perRunFlags],
// --platform, and extraFlagNames.
func flagsNotToRepeat(extraFlagNames ...string) (omitFromPrintedCommand []string) {
	return slices.Concat(perRunFlags, []string{"platform"}, extraFlagNames)
}

// repairNextCommand returns the command line that continues the repair.
func (o *Options) repairNextCommand() string {
	command := o.CommandLine("repair next", perRunFlags...)
	if o.Force {
		command += " --force"
	}
	return command
}

// suggestedCommands returns the command lines that a diagnosis without a plan
// may suggest. They repeat the connection flags of this run.
func (o *Options) suggestedCommands() diagnosis.SuggestedCommands {
	return diagnosis.SuggestedCommands{
		Check: o.CommandLine("check", flagsNotToRepeat("state-dir")...),
		CollectBundle: o.CommandLine("collect", flagsNotToRepeat("state-dir", "redact-keys", "show-secret-names")...) +
			" /var/tmp/etcd-incident",
		RunbookVariables: o.RunbookShellSetup,
	}
}

// environment returns what the description of a plan needs to know about this
// host and this command line.
func (s *Session) environment() repairtext.Environment {
	o := s.opts
	env := repairtext.Environment{
		Platform: s.state.hostPlatform(),
		PortableCommand: func(urls []string, subcommand string) string {
			omitted := []string{"state-dir", "wait"}
			// Omit the flags that control how keys are printed, except for lost-keys,
			// which is the only one of these commands that prints keys.
			if !strings.HasPrefix(subcommand, "repair lost-keys") {
				omitted = append(omitted, "redact-keys", "show-secret-names")
			}
			return o.PortableCommandLine(urls, subcommand,
				flagsNotToRepeat(omitted...)...)
		},
		RepairNextCommand: o.repairNextCommand(),
		LostKeysCommand:   o.CommandLine("repair lost-keys", flagsNotToRepeat()...),
		StateDir:          o.StateStore.ClusterDir(s.state.ClusterID),
	}
	files := []string{o.TLSOptions.CACert, o.TLSOptions.Cert, o.TLSOptions.Key}
	if credentials := o.Credentials(); credentials != nil {
		files = append(files, credentials.PasswordFile)
	}
	env.CredentialFiles = slices.DeleteFunc(files, func(path string) bool { return path == "" })
	return env
}

// addPlanToReport adds the plan of outcome, if there is one, to its report.
func (s *Session) addPlanToReport(outcome *PlanningResult) {
	if outcome.Plan == nil {
		return
	}
	r := outcome.Report
	env := s.environment()
	if outcome.ClusterState.InStatefulSet {
		env.Platform = repairtext.PlatformStatefulSet
	}
	r.Diagnosis.Repair = repairtext.Describe(*outcome.Plan, outcome.ClusterState, env)
	r.Diagnosis.NextSteps = nil
	setRepairStatus(r, outcome.Plan.NextStep.Action == repair.ActionDone)
}

// setRepairStatus makes the status of r reflect a repair. An unfinished repair
// counts as divergent even if the running members agree, because a member may
// still be missing from the cluster.
func setRepairStatus(r *report.Report, isRepairComplete bool) {
	switch {
	case r.Status == report.StatusDivergent:
	case isRepairComplete:
		// The planner has verified the cluster over several observations, so the
		// reasons why the latest observation is inconclusive become mere warnings.
		r.Status = report.StatusConsistent
		r.Summary = "the repair is complete"
		r.Warnings = append(r.Warnings, r.InconclusiveReasons...)
		r.InconclusiveReasons = nil
	default:
		r.Status = report.StatusDivergent
		r.Summary = "the repair is not finished yet"
	}
}
