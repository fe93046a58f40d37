package server

import (
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/status"
	"github.com/etcd-parallax/parallax/internal/server/admin"
	"github.com/etcd-parallax/parallax/internal/server/statuspage"
)

// minVerificationValidity is the minimum time for which the status API treats a
// successful comparison as recent, however short --scrub-interval is.
const minVerificationValidity = 10 * time.Minute

// newAdminServer returns the HTTP server for the admin and metrics listeners.
func (s *server) newAdminServer() *admin.Server {
	adminServer := &admin.Server{
		AdminURLs:      s.cfg.ListenAdminURLs,
		MetricsURLs:    s.cfg.ListenMetricsURLs,
		SocketMode:     s.cfg.UnixSocketMode,
		MaxConnections: maxAdminConns(openFileLimit()),
		Gatherer:       prometheus.GathererFunc(s.gatherMetrics),
		Version:        ReadVersion(),
		Logger:         s.log,
		Metrics:        admin.NewMetrics(s.registerer),

		// A divergence does not affect readiness, because taking Parallax out
		// of service would not repair it.
		ReadinessChecks: []admin.ReadinessCheck{
			{Name: "listening", Ready: s.checkListening},
			{Name: "member-reachable", Ready: s.checkMemberReachable},
		},
	}

	if s.detector != nil {
		statusServer := s.newStatusServer()
		adminServer.Coverage = statusServer.SummaryLines
		adminServer.RegisterHandlers = func(mux *http.ServeMux) {
			s.recorder.eventLog.RegisterHandlers(mux, s.recorder.divergentKeysJSON)
			statusServer.RegisterHandlers(mux)
			statuspage.RegisterHandlers(mux)
		}
	}
	return adminServer
}

// checkListening is a readiness check that fails once shutdown has begun.
func (s *server) checkListening() error {
	if s.inShutdown.Load() {
		return errors.New("clients cannot connect: Parallax stops")
	}
	return nil
}

// checkMemberReachable is a readiness check that fails if no member responded
// to its most recent probe.
func (s *server) checkMemberReachable() error {
	if s.members.NumReachable(s.proxy != nil) == 0 {
		return errors.New("no member answered its last probe: check --endpoints, and the members")
	}
	return nil
}

// newStatusServer returns the part of the admin API that reports the state of
// the members and how much of their data has been compared.
func (s *server) newStatusServer() *status.Server {
	d, redactor := s.detector, s.redactor
	statusServer := &status.Server{
		ClusterName:       s.cfg.ClusterName,
		ClusterStatus:     func() status.Cluster { return status.DescribeCluster(s.members, d.Alarms) },
		RuleCoverage:      d.RuleCoverage,
		IsPaused:          d.IsPaused,
		QuarantinedRanges: func() []string { return d.Quarantine().Describe(cli.RangeQuoter(redactor)) },
		RedactRange:       cli.RangeFormatter(redactor),
		IncidentStatus:    func() *report.Report { return s.recorder.incidentStatus() },
		HasMismatch:       d.Incident().HasMismatch,
		RoutingNotes:      s.describeExcludedEndpoints,
		LogLocation:       func() string { return s.recorder.describeLogLocation(s.cfg.DataDir) },
		TrafficCounts:     s.trafficCounts,
		MaxVerifiedAge:    max(minVerificationValidity, 2*s.cfg.ScrubInterval),
	}
	if s.cfg.ScrubInterval != 0 {
		statusServer.ScrubStatus = d.ScrubStatus
	}
	return statusServer
}

// trafficCounts returns how many client calls have been forwarded, sampled,
// compared and dropped since startup.
func (s *server) trafficCounts() status.TrafficCounts {
	var counts status.TrafficCounts
	counts.Sampled, counts.Compared, counts.Dropped = s.detector.TrafficCounts()
	if s.proxy != nil {
		counts.Forwarded = s.proxy.Metrics.TotalCalls()
	}
	return counts
}

// describeExcludedEndpoints returns a line for each endpoint that is out of
// rotation, with the time at which it was excluded and the reason.
func (s *server) describeExcludedEndpoints() []string {
	if s.proxy == nil {
		return nil
	}

	var lines []string
	for _, exclusion := range s.members.RoutingDecision().Exclusions {
		effect := "gets clients where no other endpoint can be reached"
		switch {
		case exclusion.Reason >= routing.ReasonLoop:
			effect = "gets no clients"
		case exclusion.DrainClients:
			effect = "is left by its clients"
		}

		since := exclusion.Since.UTC().Format(time.RFC3339)
		line := fmt.Sprintf("%s %s, since %s: it %s", exclusion.Endpoint, effect, since, exclusion.Reason.Description())
		if exclusion.Reason == routing.ReasonDivergent || exclusion.Reason == routing.ReasonForeignCluster {
			line += ". Its former clients must list again if they keep a watch cache"
		}
		lines = append(lines, line)
	}
	return lines
}
