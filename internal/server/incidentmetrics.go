package server

import (
	"cmp"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/report/memberstatus"
	"github.com/etcd-parallax/parallax/internal/server/status"
	"github.com/etcd-parallax/parallax/pkg/escape"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

// Keys are deliberately not a label. They can be sensitive, and their number is
// unbounded.
var (
	memberDivergentDesc = prometheus.NewDesc("parallax_member_divergent",
		"Whether the member has differed from the majority during the open incident (1) or not (0).",
		[]string{"member_id", "member_name"}, nil)
	divergentKeysDesc = prometheus.NewDesc("parallax_member_divergent_keys",
		"Number of keys found so far in which the member differs from the majority, by kind of difference.",
		[]string{"member_id", "member_name", "kind"}, nil)
	revisionOffsetDesc = prometheus.NewDesc("parallax_member_revision_offset",
		"The member's revision minus the majority's revision after applying the same raft entries, "+
			"which is 0 in a consistent cluster, and can understate the gap under load.",
		[]string{"member_id", "member_name"}, nil)
	noMajorityDesc = prometheus.NewDesc("parallax_divergence_without_majority",
		"Whether members have different data and no majority of them agrees (1) or not (0).", nil, nil)
	incidentOpenDesc = prometheus.NewDesc("parallax_incident_open",
		"Whether Parallax has found a data inconsistency that it has not yet verified as repaired (1) or not (0).",
		nil, nil)
)

// An incidentMetricsCollector exports the state of an incident as metrics.
type incidentMetricsCollector struct {
	// report returns the members and the open incident.
	report func() *report.Report
}

// Describe implements [prometheus.Collector].
func (c incidentMetricsCollector) Describe(out chan<- *prometheus.Desc) {
	out <- memberDivergentDesc
	out <- divergentKeysDesc
	out <- revisionOffsetDesc
	out <- noMajorityDesc
	out <- incidentOpenDesc
}

// Collect implements [prometheus.Collector]. It exports zeros for consistent members, so that
// queries can tell a consistent member from a missing series.
func (c incidentMetricsCollector) Collect(out chan<- prometheus.Metric) {
	r := c.report()
	gauge := func(desc *prometheus.Desc, value int64, labels ...string) {
		out <- prometheus.MustNewConstMetric(desc, prometheus.GaugeValue, float64(value), labels...)
	}

	gauge(incidentOpenDesc, oneIf(r.Incident != nil))
	gauge(noMajorityDesc, oneIf(r.HasNotice(report.CodeNoMajority, report.CodeMajorityIsCopy)))
	for _, m := range r.Members {
		// Escape the member's name, because it comes from etcd and ends up in the
		// text of alerts. Escaping also makes it valid UTF-8, which a label value
		// must be.
		name := escape.Text(cmp.Or(m.Name, m.ID))
		counts := m.DifferenceCounts
		gauge(memberDivergentDesc, oneIf(m.Status == report.MemberDivergent), m.ID, name)
		gauge(revisionOffsetDesc, m.RevisionOffset, m.ID, name)
		for _, kind := range []divergence.Kind{divergence.MissingKey, divergence.ExtraKey, divergence.ChangedKey} {
			gauge(divergentKeysDesc, counts[kind], m.ID, name, string(kind))
		}
	}
}

func oneIf(condition bool) int64 {
	if condition {
		return 1
	}
	return 0
}

// boolGauge returns a gauge that calls value on every scrape, and reports 1 for true and 0 for
// false.
func boolGauge(name, help string, value func() bool) prometheus.Collector {
	opts := prometheus.GaugeOpts{Name: name, Help: help}
	return prometheus.NewGaugeFunc(opts, func() float64 { return float64(oneIf(value())) })
}

// incidentReport returns a partial report with only the members and the open incident, which is all
// that the incident metrics need.
func (s *server) incidentReport() *report.Report {
	return newIncidentReport(memberstatus.Members(s.members), s.divergenceDetector.Incident().Snapshot(), s.names)
}

// newIncidentReport returns the report of incidentReport for the members in etcd's member list.
func newIncidentReport(listed []report.Member, s incident.Snapshot, names status.Namer) *report.Report {
	r := report.New(time.Now())
	r.Members = listed
	status.AddIncident(r, s, names)

	// AddIncident appends the members that only the incident knows. An incident briefly outlives the removal
	// of its member, whose series would then lose their name, and fire the alert a second time. Without any
	// member list, as after a restart while etcd is unreachable, a nameless alert is better than none.
	if len(listed) > 0 {
		r.Members = r.Members[:len(listed)]
	}
	return r
}
