package advice

import (
	"fmt"

	"github.com/etcd-parallax/parallax/internal/report"
)

// incidentSteps handles a status with an open incident, which means that the proxy has found a
// divergence. It sends the operator to "parallax check", which collects the evidence for a repair.
// Of the routine remedies, it includes only those for stalled comparisons and --wait-for-majority.
func (a advisor) incidentSteps() []report.Step {
	faulty := a.members(report.Member.IsFaulty)
	if len(a.report.Differences) == 0 && len(faulty) == 0 {
		return append(a.remedySteps(report.CodeLoginFailed, report.CodeComparisonsPaused), a.closingIncidentStep())
	}

	steps := []report.Step{{
		Action:  report.ActionCheck,
		Text:    leaveAlone + "Find the cause and the repair command.",
		Command: a.install.RootCheck,
	}}

	// Both moving the clients and repairing a member require a majority that agrees. Without a
	// majority, the first step is enough, because it already forbids starting any member.
	hasSoundMajority := a.isMajority(a.members(isVoter).except(faulty.has)) &&
		!a.report.HasNotice(report.CodeNoMajority)
	if len(faulty) > 0 && hasSoundMajority {
		clients := "all clients"
		if len(faulty.filter(isDrained)) == len(faulty) {
			clients = "any clients that do not use Parallax"
		}
		steps = append(steps, report.Step{
			Text: fmt.Sprintf("Move %s off %s, or their writes can be lost. To do so, change their endpoints "+
				"or their load balancer.", clients, faulty),
		})

		if drain := a.report.Incident.Drain; drain != nil && drain.Caches == report.CachesStale {
			steps = append(steps, report.Step{
				Text: fmt.Sprintf("Restart the clients that cache data, because they may still have wrong "+
					"data from %s.", faulty),
			})
		}

		// The proxy remembers that an unreachable member diverged. A check would see only a member
		// that is down, and would advise starting it. isSilent would miss such a member, because
		// the incident has replaced its status "unreachable" with "divergent".
		for _, m := range faulty {
			if a.isNamedBy(m, report.CodeMemberUnreachable) {
				steps = append(steps, report.Step{
					Text: fmt.Sprintf("If the check cannot reach %s, but the others agree, do not start it. Begin or "+
						"continue its repair.", m.DisplayName()),
					Command: runbook("repair"),
				})
			}
		}
	}

	return append(steps,
		a.remedySteps(report.CodeLoginFailed, report.CodeComparisonsPaused, report.CodeMajorityWait)...)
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
