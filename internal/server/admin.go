package server

import (
	"context"
	"errors"
	"net/http"
	"os"
	"slices"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/config/trust"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/status"
	"github.com/etcd-parallax/parallax/internal/server/admin"
	"github.com/etcd-parallax/parallax/internal/server/statuspage"
)

// newAdminServer returns the HTTP server for the admin and metrics listeners.
func (s *server) newAdminServer() *admin.Server {
	adminServer := &admin.Server{
		AdminURLs:       s.cfg.ListenAdminURLs,
		MetricsURLs:     s.cfg.ListenMetricsURLs,
		SocketMode:      s.cfg.UnixSocketMode,
		MaxConnections:  maxAdminConns(openFileLimit()),
		Gatherer:        prometheus.GathererFunc(s.gatherMetrics),
		Version:         ReadVersion(),
		Logger:          s.log,
		ReadinessChecks: s.readinessChecks(),
		StatusLines:     func() []string { return status.SummaryLines(s.statusReport()) },
	}

	refreshes := rate.NewLimiter(maxRefreshesPerSecond, maxRefreshesPerSecond)
	adminServer.RegisterHandlers = func(mux *http.ServeMux) {
		mux.HandleFunc("GET /v1/status", func(w http.ResponseWriter, request *http.Request) {
			r := s.statusReport()
			if refreshes.Allow() {
				s.refreshRevisions(request.Context(), r)
			}
			w.Header().Set("Content-Type", "application/json")
			_ = r.WriteJSON(w) // fails if the client has disconnected
		})
		if s.divergenceDetector != nil {
			mux.Handle("GET /v1/log", s.recorder.log.Handler())
			statuspage.RegisterHandlers(mux)
		}
	}
	return adminServer
}

// readinessChecks returns the checks behind /readyz. A divergence does not affect
// readiness, because taking Parallax out of service would not repair it.
func (s *server) readinessChecks() []admin.ReadinessCheck {
	return []admin.ReadinessCheck{
		{Name: "listening", Ready: s.checkListening},
		{Name: "member-reachable", Ready: s.checkMemberReachable},
	}
}

// checkListening is a readiness check that fails once shutdown has begun.
func (s *server) checkListening() error {
	if s.inShutdown.Load() {
		return errors.New("this Parallax instance is shutting down")
	}
	return nil
}

// checkMemberReachable is a readiness check that fails if no member responded
// to its most recent probe, other than by rejecting the TLS handshake. In proxy mode,
// only the endpoints that can receive clients count.
func (s *server) checkMemberReachable() error {
	accepting := s.members.AcceptingEndpoints()
	if len(accepting) == 0 {
		return errors.New("no etcd member is reachable; check --endpoints, the TLS flags and that etcd is running")
	}
	isAccepting := func(ep endpoint.Endpoint) bool { return slices.Contains(accepting, ep) }
	decision := s.members.RoutingDecision()
	if s.proxy != nil && !slices.ContainsFunc(slices.Concat(decision.Priority...), isAccepting) {
		return errors.New(status.DescribeNoUsableEndpoint(decision))
	}
	return nil
}

// statusReport returns the current state of the cluster and of this instance.
func (s *server) statusReport() *report.Report {
	members := status.ProbedMembers(s.members)
	state := status.InstanceState{
		Now:            time.Now(),
		Cluster:        report.Cluster{Name: s.cfg.ClusterName},
		Instance:       s.describeInstance(),
		Members:        members,
		MemberProblems: status.MemberProblems(s.members, members),
		Routing:        s.members.RoutingDecision(),
		LoginFailure:   s.members.LoginFailure(),
		Warnings:       s.warnings(),
		Names:          s.names,
		CheckCommand:   s.checkCommand(),
	}
	for _, ep := range s.cfg.Endpoints {
		state.EndpointProblems = append(state.EndpointProblems, s.members.EndpointProblem(ep))
	}
	if id := s.members.View().ClusterID; id != 0 {
		state.Cluster.ID = cluster.FormatID(id)
	}
	var incidentID string
	if s.divergenceDetector != nil {
		state.Detector = status.ReadDetectorState(s.divergenceDetector, s.cfg.ScanInterval, s.names)
		incidentID = state.Detector.History.ID
	}
	if s.proxy != nil {
		s.addClientConnections(members)
		s.addRouting(members)
		state.Proxy = s.proxyState(incidentID)
	}
	return status.Build(state)
}

func (s *server) proxyState(incidentID string) *status.ProxyState {
	state := &status.ProxyState{
		RelayedCalls:    s.proxy.Metrics.TotalCalls(),
		Admission:       s.proxy.Admission(),
		Failovers:       s.failovers.list(),
		DrainsDivergent: s.cfg.Shadow && s.cfg.DrainDivergent,
		Drain:           s.containment.drainOf(incidentID),
	}
	if since := time.Now().Add(-status.IdleTime); s.startedAt.Before(since) {
		state.IsIdle = len(s.proxy.EndpointsUsedSince(since)) == 0
	}
	if s.cfg.WaitForMajority {
		state.Majority = s.majorityState()
		state.Majority.Exposure = s.containment.updateExposure()
	}
	return state
}

func (s *server) majorityState() *status.MajorityState {
	state := &status.MajorityState{Status: s.divergenceDetector.Majority().Status()}
	state.NumUntapped, state.UntappedAt = s.proxy.UntappedConns()
	return state
}

func dataDirNotice(dir string, err error) report.Notice {
	const consequence = "so a restart would make it forget an open incident"
	if errors.Is(err, trust.ErrUntrusted) {
		return report.Noticef(report.CodeFileError, "Parallax refuses its --data-dir, %s: %v.", consequence, err)
	}
	return report.Noticef(report.CodeFileError, "Parallax cannot write to %s, %s.", dir, consequence)
}

// warnings returns the conditions of the disk, the certificates, the readiness and the quota.
func (s *server) warnings() (warnings []report.Notice) {
	if s.divergenceDetector != nil {
		if failure := s.recorder.saveFailure.Load(); failure != nil {
			warnings = append(warnings, dataDirNotice(s.cfg.DataDir, *failure))
		}
	}
	for _, err := range s.certs.watcher.ReloadErrors() {
		warnings = append(warnings, report.Noticef(report.CodeCertificateNotReloaded,
			"Parallax has rejected its current TLS files, and keeps using any earlier ones: %v.", err))
	}
	for _, check := range s.readinessChecks() {
		if err := check.Ready(); err != nil {
			warnings = append(warnings, report.Noticef(report.CodeNotReady, "Parallax is not ready: %v.", err))
		}
	}
	return slices.Concat(warnings, s.startupWarnings, status.QuotaNotices(s.members.View()))
}

func (s *server) describeInstance() report.Instance {
	host, _ := os.Hostname() // the other fields are useful without it
	instance := report.Instance{Host: host, PID: os.Getpid()}
	for _, url := range slices.Concat(s.cfg.ListenClientURLs, s.cfg.ListenAdminURLs, s.cfg.ListenMetricsURLs) {
		instance.ListenURLs = append(instance.ListenURLs, url.String())
	}
	return instance
}

// incidentReport returns only the members and the open incident.
func (s *server) incidentReport() *report.Report {
	r := report.New(time.Now())
	r.Members = status.Members(s.members)
	status.AddIncident(r, s.divergenceDetector.Incident().Snapshot(), s.names)
	return r
}

func (s *server) addClientConnections(members []report.Member) {
	view := s.members.View()
	counts := map[string]int{}
	for ep, n := range s.proxy.NumConnsByEndpoint() {
		if m := view.MemberAt(ep); m != nil {
			counts[m.ID.String()] += n
		}
	}
	for i, m := range members {
		members[i].ClientConnections = new(counts[m.ID])
	}
}

// addRouting sets [report.Member.Routing]. A member can have several endpoints.
func (s *server) addRouting(members []report.Member) {
	r := report.Report{Members: members}
	view := s.members.View()
	decision := s.members.RoutingDecision()
	for _, member := range view.Members {
		leadsElsewhere := func(ep endpoint.Endpoint) bool { return view.MemberAt(ep) != member }
		endpoints := slices.DeleteFunc(slices.Concat(decision.Priority...), leadsElsewhere)
		switch m := r.Member(member.ID.String()); {
		case m == nil:
		case decision.IsDrained(member.ID):
			m.Routing = report.RoutingDrained
		case slices.ContainsFunc(endpoints, decision.IsInRotation):
			m.Routing = report.RoutingInRotation
		case len(endpoints) > 0:
			m.Routing = report.RoutingAvoided
		}
	}
}

// These limits keep readers of the status from loading or waiting for a member.
const (
	maxRefreshesPerSecond = 5
	refreshTimeout        = 250 * time.Millisecond
)

// refreshRevisions replaces the revisions of the last probes in r with current
// ones, so that a status reflects the writes that preceded it.
func (s *server) refreshRevisions(ctx context.Context, r *report.Report) {
	ctx, cancel := context.WithTimeout(ctx, refreshTimeout)
	defer cancel()
	var wg sync.WaitGroup
	for _, member := range s.members.View().Members {
		if m := r.Member(member.ID.String()); m != nil && member.IsUp() {
			wg.Go(func() {
				if resp := member.Status(ctx); resp.Err == nil {
					m.Revision = resp.Body.GetHeader().GetRevision()
				}
			})
		}
	}
	wg.Wait()
}
