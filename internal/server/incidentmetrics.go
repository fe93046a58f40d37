package server

import (
	"cmp"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/escape"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

// Keys are deliberately not a label. They can be sensitive, and their number is
// unbounded.
var (
	memberDivergentDesc = prometheus.NewDesc("parallax_member_divergent",
		"Whether the member's data is known to differ from that of the majority (1) or not (0).",
		[]string{"member_id", "member_name"}, nil)
	divergentKeysDesc = prometheus.NewDesc("parallax_member_divergent_keys",
		"Number of keys found so far in which the member differs from the majority, by type of difference.",
		[]string{"member_id", "member_name", "type"}, nil)
	revisionOffsetDesc = prometheus.NewDesc("parallax_member_revision_offset",
		"The member's revision minus the majority's revision after applying the same raft entries, "+
			"which is 0 in a consistent cluster.",
		[]string{"member_id", "member_name"}, nil)
	noMajorityDesc = prometheus.NewDesc("parallax_divergence_without_majority",
		"Whether members have different data and no majority of them agrees (1) or not (0).", nil, nil)
	incidentOpenDesc = prometheus.NewDesc("parallax_incident_open",
		"Whether Parallax has found a data inconsistency that it has not yet verified as repaired (1) or not (0).",
		nil, nil)
)

// An incidentMetricsCollector exports the state of an incident as metrics.
type incidentMetricsCollector struct {
	// snapshot returns the current state of the incident. It is set to
	// [incident.Tracker.Status].
	snapshot func(now time.Time) incident.Snapshot
}

// Describe implements [prometheus.Collector].
func (c incidentMetricsCollector) Describe(out chan<- *prometheus.Desc) {
	out <- memberDivergentDesc
	out <- divergentKeysDesc
	out <- revisionOffsetDesc
	out <- noMajorityDesc
	out <- incidentOpenDesc
}

// Collect implements [prometheus.Collector]. Consistent members have series
// too, so that queries can distinguish them from members without data.
func (c incidentMetricsCollector) Collect(out chan<- prometheus.Metric) {
	snapshot := c.snapshot(time.Now())

	members := map[quorum.MemberID]incident.MemberSummary{}
	for _, m := range snapshot.ClusterMembers {
		members[m.ID] = incident.MemberSummary{MemberRef: incident.MemberRef{ID: m.ID, Name: m.Name}}
	}
	lacksMajority := false
	for _, m := range snapshot.Members {
		if m.IsUnattributed() {
			lacksMajority = true
		} else {
			members[m.ID] = m.MemberSummary
		}
	}

	gauge := func(desc *prometheus.Desc, value int64, labels ...string) {
		out <- prometheus.MustNewConstMetric(desc, prometheus.GaugeValue, float64(value), labels...)
	}
	gauge(incidentOpenDesc, oneIf(snapshot.IsOpen()))
	gauge(noMajorityDesc, oneIf(lacksMajority))
	for _, m := range members {
		// Escape the member's name, because it comes from etcd and ends up in the
		// text of alerts. Escaping also makes it valid UTF-8, which a label value
		// must be.
		id := m.ID.String()
		name := cmp.Or(escape.Text(m.Name), id)

		gauge(memberDivergentDesc, oneIf(m.Counts != incident.Counts{}), id, name)
		gauge(revisionOffsetDesc, m.RevisionGap, id, name)
		gauge(divergentKeysDesc, m.MissingKeys, id, name, string(report.MissingKey))
		gauge(divergentKeysDesc, m.ExtraKeys, id, name, string(report.ExtraKey))
		gauge(divergentKeysDesc, m.DifferentKeys, id, name, string(report.KeyContentMismatch))
		gauge(divergentKeysDesc, m.RevisionOnlyKeys, id, name, string(report.KeyRevisionMismatch))
	}
}

func oneIf(condition bool) int64 {
	if condition {
		return 1
	}
	return 0
}
