package advice

import (
	"fmt"
	"slices"

	"github.com/etcd-parallax/parallax/internal/report"
)

// incidentSteps handles a status with an open incident, which means that the proxy has found a
// divergence. It sends the operator to "parallax check", which collects the evidence for a repair.
// Of the routine remedies, it includes only those for stalled comparisons and --wait-for-majority.
func (a advisor) incidentSteps() []report.Step {
	faulty := a.members(report.Member.IsFaulty)
	if len(a.report.Differences) == 0 && len(faulty) == 0 {
		return slices.Concat(a.remedySteps(report.CodeLoginFailed, report.CodeComparisonsPaused), a.cacheSteps(),
			[]report.Step{a.closingIncidentStep()})
	}

	// A check has no checksums. It would follow the majority, and advise replacing the only right member.
	if right := a.members(a.isOutvotedByCopy); len(right) > 0 {
		return []report.Step{{
			Text: fmt.Sprintf(`%sDo not repair or remove %s, even if "parallax check" advises it. Save every `+
				"member's data.", leaveAlone, right),
			Command: runbook("evidence"),
		}, {
			Text:    fmt.Sprintf("Decide whether to restore the cluster from the data of %s.", right),
			Command: runbook("sides"),
		}}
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

	return slices.Concat(steps, a.cacheSteps(),
		a.remedySteps(report.CodeLoginFailed, report.CodeComparisonsPaused, report.CodeMajorityWait))
}

// cacheSteps handles a proxy whose clients may have cached wrong data. During a tie over keys, a
// restart could fill the caches with wrong data again.
func (a advisor) cacheSteps() []report.Step {
	if !a.isStatus() || a.report.Monitoring.Clients == nil {
		return nil
	}
	clients := a.report.Monitoring.Clients
	isTie := clients.Safety == report.SafetyAtRisk && a.report.HasNotice(report.CodeNoMajority)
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
