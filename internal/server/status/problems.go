package status

import (
	"maps"
	"slices"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/memberstatus"
)

// A problemGroup holds the members or endpoints that have the same problem, and so share a notice.
type problemGroup struct {
	problem   cluster.Problem // without a URL
	names     []string
	memberIDs []string
}

// addToGroups adds a member or an endpoint to the group with its problem, which it creates if
// necessary.
func addToGroups(groups []problemGroup, problem cluster.Problem, name string, memberIDs ...string) []problemGroup {
	problem.URL = ""
	i := slices.IndexFunc(groups, func(g problemGroup) bool { return g.problem == problem })
	if i < 0 {
		i, groups = len(groups), append(groups, problemGroup{problem: problem})
	}
	groups[i].names = append(groups[i].names, name)
	groups[i].memberIDs = append(groups[i].memberIDs, memberIDs...)
	return groups
}

func (g problemGroup) notice(code report.NoticeCode, verb string) report.Notice {
	notice := report.Noticef(code, "Parallax cannot %s %s: %s.", verb, report.JoinWords(g.names), g.problem.Message)
	notice.Cause, notice.Remedy = string(g.problem.Cause), report.Sentence(g.problem.Remedy)
	return notice.WithMembers(g.memberIDs...)
}

// addConnectionProblems reports the cause that the probes have found for each unreachable member,
// and for each other configured endpoint that Parallax cannot use.
func addConnectionProblems(r *report.Report, s InstanceState) {
	var members, endpoints []problemGroup
	isReported := map[string]bool{} // by URL
	for _, m := range r.Members {
		if problem, isUnreachable := s.MemberProblems[m.ID]; isUnreachable {
			name := m.DisplayName()
			if problem.URL != "" {
				name += " (" + problem.URL + ")"
			}
			members = addToGroups(members, problem, name, m.ID)
			isReported[problem.URL] = true
		}
	}
	for _, problem := range s.EndpointProblems {
		if problem.Cause != "" && !isReported[problem.URL] && !s.hasBetterExplanation(problem) {
			endpoints = addToGroups(endpoints, problem, problem.URL)
		}
	}

	for _, g := range members {
		r.MarkInconclusive(g.notice(memberstatus.UnreachableCode(g.problem), "reach"))
	}
	for _, g := range endpoints {
		switch {
		case len(r.Members) > 0:
			// Every member is either reached at another address, or has been reported above.
			r.Warn(g.notice(report.CodeEndpointUnusable, "use"))
		case g.problem.IsHandshakeFailure():
			r.MarkInconclusive(g.notice(report.CodeHandshakeFailed, "use"))
		default:
			r.MarkInconclusive(g.notice(report.CodeConnectionFailed, "use"))
		}
	}

	// A problem is known only after two probes.
	if len(r.Members) == 0 && len(r.InconclusiveReasons) == 0 {
		r.MarkInconclusive(report.Noticef(report.CodeConnectionFailed, "No endpoint has returned a member list."))
	}
}

// hasBetterExplanation reports whether another notice covers the problem of an endpoint.
func (s InstanceState) hasBetterExplanation(problem cluster.Problem) bool {
	failsLogin := problem.Cause == cluster.CauseCredentialsRejected && s.LoginFailure != nil
	isStalled := slices.ContainsFunc(s.Members, func(m report.Member) bool {
		return m.Endpoint == problem.URL && m.Status == report.MemberStalled
	})
	isLoopOrForeign := slices.ContainsFunc(s.Routing.Exclusions, func(e routing.Exclusion) bool {
		return e.Endpoint.String() == problem.URL && e.Reason >= routing.ReasonLoop
	})
	return failsLogin || isStalled || isLoopOrForeign
}

// lacksGRPC reports whether every endpoint is known not to offer etcd's gRPC API. Routing treats such
// endpoints like members that reject Parallax's credentials, but no credentials would help.
func (s InstanceState) lacksGRPC() bool {
	mayHaveGRPC := func(p cluster.Problem) bool { return p.Cause != cluster.CauseNoGRPC }
	return len(s.Members) == 0 && len(s.EndpointProblems) > 0 && !slices.ContainsFunc(s.EndpointProblems, mayHaveGRPC)
}

// hasProblemAt reports whether the probes have found out why the endpoint at url is unusable.
func (s InstanceState) hasProblemAt(url string) bool {
	problems := slices.AppendSeq(slices.Clone(s.EndpointProblems), maps.Values(s.MemberProblems))
	return slices.ContainsFunc(problems, func(p cluster.Problem) bool { return p.URL == url && p.Cause != "" })
}
