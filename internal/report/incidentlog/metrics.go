package incidentlog

import (
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/etcd-parallax/parallax/shadow/incident"
)

var (
	incidentOpenDesc = prometheus.NewDesc("parallax_incident_open",
		"1 while the cluster has an open incident.", nil, nil)

	// Keys are deliberately not a label, so that the cardinality stays low.
	differencesDesc = prometheus.NewDesc("parallax_incident_differences",
		"What differs on a member that stands outside of a quorum: keys that are `missing`, `extra` or `different` "+
			"there, or differ in `revisions` alone; "+
			"its `revision_gap` (negative: it is behind); "+categoryNamesFrom(incident.RevisionGap+1)+
			". Without a member: no "+
			"quorum agrees, and nobody can be named. Key counts are lower bounds.",
		[]string{"member", "name", "what"}, nil)
)

// categoryNamesFrom lists the quoted names of first and all later categories,
// for use in help text.
func categoryNamesFrom(first incident.Category) string {
	var names []string
	for c := first; c < incident.NumCategories; c++ {
		names = append(names, "`"+c.String()+"`")
	}
	return strings.Join(names, ", ")
}

// A Collector exports the state of an incident as metrics.
type Collector struct {
	Tracker *incident.Tracker
}

// Describe implements [prometheus.Collector].
func (c Collector) Describe(out chan<- *prometheus.Desc) {
	out <- incidentOpenDesc
	out <- differencesDesc
}

// Collect implements [prometheus.Collector]. It exports whether an incident is
// open, and the nonzero divergence counts of the members that an event would
// list (at most 10). The alerting rules are based on these metrics.
func (c Collector) Collect(out chan<- prometheus.Metric) {
	status := c.Tracker.Status(time.Now())
	open := 0.0
	if status.IsOpen() {
		open = 1
	}

	out <- prometheus.MustNewConstMetric(incidentOpenDesc, prometheus.GaugeValue, open)
	for _, member := range status.Members {
		m := describeSummary(member.MemberSummary)
		for category := range incident.NumCategories {
			if count := *m.Field(category); count != 0 {
				out <- prometheus.MustNewConstMetric(differencesDesc, prometheus.GaugeValue, float64(count),
					m.ID, m.Name, category.String())
			}
		}
	}
}
