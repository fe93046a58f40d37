package advice

import (
	"fmt"
	"path"
	"slices"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/pkg/escape"
)

// incidentSteps handles a status with an open incident, which means that the proxy has found a divergence.
// Of the routine remedies, it includes only those for stalled comparisons and --wait-for-majority.
//
// The operator normally goes on with "parallax check", which collects the evidence for a repair. But a check
// compares one moment. It would take copies for a majority, and a stopped suspect for a member that is merely down.
func (a advisor) incidentSteps() []report.Step {
	faulty := a.members(report.Member.IsFaulty)
	survivors, stopped := a.members(a.isOutvotedByCopy), a.members(a.isUnreachableSuspect)

	var steps []report.Step
	switch {
	case len(survivors) > 0 && len(a.report.Differences) == 0:
		// The cluster may have been restored, or the damaged key overwritten.
		steps = []report.Step{{Text: fmt.Sprintf("Do not repair or remove %s. Wait until the members have been "+
			"compared again.", survivors)}}
	case len(survivors) > 0:
		steps = a.survivorSteps(survivors)
	case len(stopped) > 0:
		steps = append(a.stoppedSuspectSteps(stopped), a.moveClientsSteps(faulty)...)
	case len(faulty) > 0 && len(a.members(isConflicting)) > 0:
		steps = a.secondFaultSteps(faulty)
	case len(a.report.Differences) == 0 && len(faulty) == 0:
		return slices.Concat(a.remedySteps(report.CodeLoginFailed, report.CodeComparisonsPaused), a.cacheSteps(),
			[]report.Step{a.closingIncidentStep()})
	default:
		steps = append([]report.Step{{
			Action:  report.ActionCheck,
			Text:    leaveAlone + "Find the cause and the repair command.",
			Command: a.install.RootCheck,
		}}, a.moveClientsSteps(faulty)...)
	}
	return slices.Concat(steps, a.cacheSteps(),
		a.remedySteps(report.CodeLoginFailed, report.CodeComparisonsPaused, report.CodeMajorityWait))
}

// survivorSteps keep the data of members that are right, but are no majority.
func (a advisor) survivorSteps(survivors memberList) []report.Step {
	source := append(survivors.except(a.isUnreachable), survivors...)[0]

	discard := report.Step{
		Text: "If you know instead that the majority has the right data, discard this verdict: restart Parallax.",
	}
	if a.install.IncidentFile != "" {
		discard.Text = "If you know instead that the majority has the right data, discard this verdict: stop " +
			"Parallax, remove its saved incident, and start Parallax again."
		discard.Command = "rm " + escape.ShellWord(a.install.IncidentFile)
	}

	return []report.Step{{
		Action: report.ActionStopClients,
		Text: fmt.Sprintf(`%sDo not repair or remove %s, even if "parallax check" advises it. Only a restore can `+
			"keep that data, so stop all clients.", leaveAlone, survivors),
	}, a.saveIncidentStep(), {
		Action: report.ActionCheck,
		Text: fmt.Sprintf("Print the steps that restore the cluster from the data of %s, and follow them.",
			source.DisplayName()),
		Command: a.restoreCommandsFor(savedPath(a.incidentDir(), source)),
	}, discard}
}

// secondFaultSteps handles a tie among the members that remain after a conviction. A check would let the convicted
// members break it.
func (a advisor) secondFaultSteps(faulty memberList) []report.Step {
	return []report.Step{{
		Text: fmt.Sprintf(`%sDo not repair or remove any member yet, even if "parallax check" advises it. It would `+
			"count the data of %s, which another member may have copied.", leaveAlone, faulty),
	}, a.saveIncidentStep(), {
		Action: report.ActionDecide, Text: "Decide which data is right.", Command: runbook("sides"),
	}}
}

func (a advisor) saveIncidentStep() report.Step {
	return report.Step{
		Action:  report.ActionSave,
		Text:    "Save every member's data, and ignore the steps that this check prints.",
		Command: a.install.RootCheck + " --save=" + escape.ShellWord(a.incidentDir()),
	}
}

func (a advisor) incidentDir() string { return "incident-" + a.report.Incident.ID }

// stoppedSuspectSteps handles suspects that do not respond. Starting one could spread its damage.
func (a advisor) stoppedSuspectSteps(stopped memberList) []report.Step {
	warning := fmt.Sprintf(`If %s is stopped, do not start it, even if "parallax check" advises it. `, stopped)
	if len(stopped) > 1 {
		warning = fmt.Sprintf(`Do not start %s, even if "parallax check" advises it. `, stopped)
	}

	if !a.isMajority(a.members(isVoter).except(report.Member.IsFaulty).except(isConflicting).except(a.isUnreachable)) {
		return []report.Step{{
			Text:    warning + "The other members are no majority that agrees. Find out which of them can be started.",
			Command: runbook("member-down"),
		}}
	}
	return []report.Step{{
		Text:    warning + fmt.Sprintf("Begin or continue the repair of %s.", stopped),
		Command: runbook("repair"),
	}}
}

// moveClientsSteps applies only if a majority agrees. Otherwise there is no member to move to.
func (a advisor) moveClientsSteps(faulty memberList) []report.Step {
	hasSoundMajority := a.isMajority(a.members(isVoter).except(faulty.has)) &&
		!a.report.HasNotice(report.CodeNoMajority)
	if len(faulty) == 0 || !hasSoundMajority {
		return nil
	}

	clients := "all clients"
	if len(faulty.filter(isDrained)) == len(faulty) {
		clients = "any clients that do not use Parallax"
	}
	return []report.Step{{
		Text: fmt.Sprintf("Move %s off %s, or their writes can be lost. To do so, change their endpoints "+
			"or their load balancer.", clients, faulty),
	}}
}

// wayOutSteps say how to serve clients whose responses are withheld.
func (a advisor) wayOutSteps() []report.Step {
	if !a.isStatus() || a.report.Monitoring.Clients == nil || a.report.HasNotice(report.CodeNoQuorum) {
		return nil
	}
	clients := a.report.Monitoring.Clients
	if clients.Safety != report.SafetyNotServed || clients.Majority == nil ||
		clients.Majority.State != report.MajorityWithholding {
		return nil
	}

	const condition = "If clients must be served now, although they may read wrong data and lose writes, "
	if a.install.PauseFile == "" {
		return []report.Step{{
			Text: condition + "restart Parallax with --wait-for-majority=false. For kube-apiserver, add " +
				"--reset-watches=true.",
		}}
	}
	return []report.Step{{
		Text: condition + `pause the comparisons. In a Pod, follow "parallax runbook pause" instead.`,
		Command: fmt.Sprintf("mkdir -p %s && touch %s", escape.ShellWord(path.Dir(a.install.PauseFile)),
			escape.ShellWord(a.install.PauseFile)),
	}}
}

// cacheSteps handles a proxy whose clients may have cached wrong data. During a tie over keys, a
// restart could fill the caches with wrong data again.
func (a advisor) cacheSteps() []report.Step {
	if !a.isStatus() || a.report.Monitoring.Clients == nil {
		return nil
	}
	clients := a.report.Monitoring.Clients
	isServedSafely := clients.Safety != report.SafetyAtRisk && clients.Safety != report.SafetyNotServed
	isTie := !isServedSafely && a.report.HasNotice(report.CodeNoMajority, report.CodeMajorityIsCopy)
	if !clients.MayHaveStaleCaches || isTie {
		return nil
	}
	return []report.Step{{
		Text: "Restart the clients that cache data, because they may still have wrong data. Parallax cannot see " +
			"a client restart, so this step stays until the incident closes.",
	}}
}

func (a advisor) isOutvotedByCopy(m report.Member) bool {
	return slices.ContainsFunc(a.report.Warnings, func(n report.Notice) bool {
		return n.Code == report.CodeMajorityIsCopy && slices.Contains(n.MemberIDs, m.ID)
	})
}

// isUnreachable is isSilent for an incident, which replaces the status "unreachable" of a suspect.
func (a advisor) isUnreachable(m report.Member) bool {
	return a.isNamedBy(m, report.CodeMemberUnreachable)
}

// isUnreachableSuspect reports whether m does not respond, and may have wrong data. A restart of Parallax forgets
// the sides of a tie, so all its members are suspects until one of them is found divergent.
func (a advisor) isUnreachableSuspect(m report.Member) bool {
	wasTied := m.IsSuspect && len(a.members(report.Member.IsFaulty)) == 0
	return a.isUnreachable(m) && (m.IsFaulty() || isConflicting(m) || wasTied)
}

// isDrained reports whether the proxy has moved its own clients off m.
func isDrained(m report.Member) bool { return m.Routing == report.RoutingDrained }

// closingIncidentStep handles an incident that is still open although no difference remains,
// typically because a repair has removed the divergent member.
func (a advisor) closingIncidentStep() report.Step {
	if a.report.HasNotice(report.CodeConnectionFailed, report.CodeNoQuorum) {
		return report.Step{
			Action:  report.ActionCheck,
			Text:    leaveAlone + "Find out why the cluster is unavailable.",
			Command: a.install.RootCheck,
		}
	}
	return report.Step{
		Text: `Do not restart any member. If a removed member is not back yet, run "parallax check" on ` +
			"its host for the command that continues the repair. Otherwise, wait until the members have " +
			"been compared again.",
	}
}
