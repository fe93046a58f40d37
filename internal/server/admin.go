package server

import (
	"errors"
	"net/http"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/cli"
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
		Metrics:         admin.NewMetrics(s.registerer),
		ReadinessChecks: s.readinessChecks(),
		StatusLines:     func() []string { return status.SummaryLines(s.statusReport()) },
	}

	adminServer.RegisterHandlers = func(mux *http.ServeMux) {
		mux.HandleFunc("GET /v1/status", func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Type", "application/json")
			_ = s.statusReport().WriteJSON(w) // fails if the client has disconnected
		})
		if s.divergenceDetector != nil {
			s.recorder.eventLog.RegisterHandlers(mux, s.recorder.divergentKeysJSON)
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
// to its most recent probe. In proxy mode, only the endpoints that can receive
// clients count.
func (s *server) checkMemberReachable() error {
	if s.members.NumReachable(false) == 0 {
		return errors.New("no etcd member is reachable; check --endpoints and that etcd is running")
	}
	decision := s.members.RoutingDecision()
	if s.proxy != nil && !slices.ContainsFunc(slices.Concat(decision.Priority...), s.members.IsReachable) {
		return errors.New(status.DescribeNoUsableEndpoint(decision))
	}
	return nil
}

// statusReport returns the current state of the cluster and of this instance.
func (s *server) statusReport() *report.Report {
	members := status.Members(s.members)
	obs := status.InstanceState{Mode: report.ModeObserver, MemberProblems: status.MemberProblems(s.members, members)}
	if s.proxy != nil {
		obs.Mode = report.ModeProxy
	}

	var r *report.Report
	if s.divergenceDetector == nil {
		r = report.New(time.Now())
		r.Members = members
		status.FillReport(r, obs)
	} else {
		obs.Detector = status.ReadDetectorState(s.divergenceDetector, s.cfg.ScrubInterval,
			cli.RangeFormatter(s.redactor))
		r = s.recorder.incidentStatus(members)
		status.FillReport(r, obs)
		s.recorder.renderer.AddViolations(r, s.divergenceDetector.GuaranteeChecker().LatestEvents())

		traffic := &r.Monitoring.Traffic
		traffic.Sampled, traffic.CompletedComparisons, traffic.DroppedSamples = s.divergenceDetector.TrafficCounts()
		r.Monitoring.DivergenceLogLocationText = s.recorder.describeLogLocation(s.cfg.DataDir)
		if s.recorder.eventLog.Err() != nil {
			r.Warn(report.Noticef(report.CodeLogNotDurable, "%s", r.Monitoring.DivergenceLogLocationText))
		}
	}

	r.Cluster.Name = s.cfg.ClusterName
	if id := s.members.View().ClusterID; id != 0 {
		r.Cluster.ID = cluster.FormatID(id)
	}
	if s.proxy != nil {
		r.Monitoring.Traffic.RelayedCalls = s.proxy.Metrics.TotalCalls()
	}
	if s.members.ReachableMembersRejectStatusRPC() {
		r.Warn(report.Noticef(report.CodeProbesRefused, "The members refuse Parallax's Status probes, so Parallax "+
			"balances clients over the endpoints that are alive. It cannot recognize a wiped, restored or "+
			"divergent member until the members accept its credentials."))
	}
	for _, check := range s.readinessChecks() {
		if err := check.Ready(); err != nil {
			r.Warn(report.Noticef(report.CodeNotReady, "Parallax is not ready: %v.", err))
		}
	}
	for _, notice := range slices.Concat(s.clusterIdentityFile.loadWarnings, s.routingNotices()) {
		r.Warn(notice)
	}
	return r
}
