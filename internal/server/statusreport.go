package server

import (
	"os"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/memberstatus"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/internal/server/status"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// statusReport returns the current state of the cluster and of this instance. It sends no requests
// to the members, and is safe for concurrent use. Unless showsKeys is true, the report names no key or client.
func (s *server) statusReport(showsKeys bool) *report.Report {
	names := s.names
	if !showsKeys {
		names.Redactor = redact.All()
	}

	isStarting := s.members.IsStarting() // read first, in case the first round ends meanwhile
	members := memberstatus.ProbedMembers(s.members)
	state := status.InstanceState{
		Now:            time.Now(),
		Cluster:        report.Cluster{Name: s.cfg.ClusterName},
		Instance:       s.describeInstance(),
		IsStarting:     isStarting && len(members) == 0,
		Members:        members,
		MemberProblems: memberstatus.MemberProblems(s.members, members),
		Routing:        s.members.RoutingDecision(),
		LoginFailure:   s.members.LoginFailure(),
		Warnings:       s.warnings(),
		Certificates:   s.certs.describe(),
		LastHour:       s.lastHour.list(),
		Names:          names,
		Installation:   s.installation(),
		LogCommand:     logCommand(s.cfg),
	}
	for _, ep := range s.cfg.Endpoints {
		state.EndpointProblems = append(state.EndpointProblems, s.members.EndpointProblem(ep))
	}
	if id := s.members.View().ClusterID; id != 0 {
		state.Cluster.ID = cluster.FormatID(id)
	}

	var incidentID string
	if s.divergenceDetector != nil {
		state.Detector = status.ReadDetectorState(s.divergenceDetector, s.cfg.ScanInterval, names)
		incidentID = state.Detector.History.ID
	}
	if s.proxy != nil {
		s.addRouting(members)
		state.Proxy = s.proxyState(incidentID)
		state.Proxy.NumConnections = s.addClientConnections(members)
		state.Proxy.HidesClients = !showsKeys
	}

	r := status.Build(state)
	if !showsKeys && names.Redactor.HasRedacted() {
		r.Warn(report.Noticef(report.CodeKeysHidden, "%s", report.KeysHiddenMessage))
	}
	return r
}

// proxyState returns the proxy's part of the status. incidentID identifies the open or most recent
// incident, and is empty if there has been none. s.proxy must not be nil.
func (s *server) proxyState(incidentID string) *status.ProxyState {
	state := &status.ProxyState{
		RelayedCalls:      s.proxy.TotalCalls(),
		NumFenced:         s.proxy.NumFenced(),
		Admission:         s.proxy.Admission(),
		Unanswered:        s.proxy.Unanswered(),
		Failovers:         s.failovers.list(),
		DrainsDivergent:   s.cfg.Shadow && s.cfg.DrainDivergent,
		Drain:             s.containment.DrainSummary(incidentID),
		ResetMode:         s.cfg.EffectiveResetMode(),
		HistoryReset:      s.containment.HistoryReset(),
		HasUsableEndpoint: s.checkMemberReachable() == nil,
	}
	for _, url := range s.cfg.ListenClientURLs {
		state.ListenURLs = append(state.ListenURLs, url.String())
	}

	// A proxy that has only just started is not idle, even if no client has connected yet.
	if since := time.Now().Add(-status.IdleTime); s.startedAt.Before(since) {
		state.IsIdle = len(s.proxy.EndpointsUsedSince(since)) == 0
	}
	if s.roster != nil {
		view := s.members.View()
		state.Clients = s.roster.Clients()
		state.MemberAt = func(ep endpoint.Endpoint) string {
			if m := view.MemberAt(ep); m != nil {
				return s.names.Member(m.ID)
			}
			return ep.String()
		}
	}
	if s.cfg.WaitsForMajority() {
		state.Majority = s.majorityState()
		state.Majority.Exposure = s.exposure.Frozen()
	}
	return state
}

// majorityState returns the state of --wait-for-majority. It includes the untapped connections,
// whose traffic the proxy does not decode and therefore cannot protect.
func (s *server) majorityState() *status.MajorityState {
	state := &status.MajorityState{Status: s.divergenceDetector.Majority().Status()}
	state.NumUntapped, state.UntappedAt = s.proxy.UntappedConns()
	return state
}

// warnings returns the status warnings about the state directory, the pause file, rejected TLS files,
// failed readiness checks, moved host names and the members' storage quota.
func (s *server) warnings() []report.Notice {
	warnings := slices.Concat(s.stateDir.notices(), s.pauseFile.notices())
	for _, err := range s.certs.watcher.ReloadErrors() {
		warnings = append(warnings, report.Noticef(report.CodeCertificateNotReloaded,
			"Parallax has rejected its current TLS files, and keeps using any earlier ones: %v.", err))
	}
	for _, check := range s.readinessChecks() {
		if err := check.Ready(); err != nil {
			warnings = append(warnings, report.Noticef(report.CodeNotReady, "Parallax is not ready: %v.", err))
		}
	}
	return slices.Concat(warnings,
		status.MovedNameNotices(s.members.MovedNames()), memberstatus.QuotaNotices(s.members.View()))
}

func (s *server) describeInstance() report.Instance {
	host, _ := os.Hostname() // the other fields are useful without it
	instance := report.Instance{
		Host: host, PID: os.Getpid(), Version: ReadVersion().Parallax, StartedAt: report.Time{Time: s.startedAt},
	}
	for _, url := range slices.Concat(s.cfg.ListenClientURLs, s.cfg.ListenAdminURLs, s.cfg.ListenMetricsURLs) {
		instance.ListenURLs = append(instance.ListenURLs, url.String())
	}
	return instance
}

// addClientConnections sets [report.Member.ClientConnections] for each member, and returns the number
// of all connections. That includes connections through a load balancer, whose member is unknown.
func (s *server) addClientConnections(members []report.Member) (total int) {
	view := s.members.View()
	counts := map[string]int{}
	for ep, n := range s.proxy.NumConnsByEndpoint() {
		total += n
		if m := view.MemberAt(ep); m != nil {
			counts[m.ID.String()] += n
		}
	}

	for i, m := range members {
		members[i].ClientConnections = new(counts[m.ID])
	}
	return total
}

// addRouting sets [report.Member.Routing] for each member. A member with several endpoints is in
// rotation if any of them is. The field stays empty if the member is not drained and no route leads
// to it.
func (s *server) addRouting(members []report.Member) {
	r := report.Report{Members: members} // for lookups by ID; shares the caller's slice
	view := s.members.View()
	decision := s.members.RoutingDecision()

	for _, member := range view.Members {
		leadsElsewhere := func(ep endpoint.Endpoint) bool { return view.MemberAt(ep) != member }
		endpoints := slices.DeleteFunc(slices.Concat(decision.Priority...), leadsElsewhere)
		switch m := r.Member(member.ID.String()); {
		case m == nil:
			// members was built from an earlier view, which may not have had this member.
		case decision.IsDrained(member.ID):
			m.Routing = report.RoutingDrained
		case slices.ContainsFunc(endpoints, decision.IsInRotation):
			m.Routing = report.RoutingInRotation
		case len(endpoints) > 0:
			m.Routing = report.RoutingOutOfRotation
		}
	}
}
