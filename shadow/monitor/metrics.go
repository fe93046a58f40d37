package monitor

import "github.com/prometheus/client_golang/prometheus"

var (
	coverageDesc = prometheus.NewDesc("parallax_monitor_member_covered",
		"Whether the periodic comparison includes the member (1) or has to skip it (0), "+
			"for example because the member is unreachable or denies the request.",
		[]string{"comparison", "member_id"}, nil)
	alarmDesc = prometheus.NewDesc("parallax_etcd_alarm_active",
		"A constant 1 for each alarm that etcd has raised for a member, present only while the alarm is active.",
		[]string{"member_id", "alarm"}, nil)
)

// Describe implements [prometheus.Collector].
func (m *Monitor) Describe(out chan<- *prometheus.Desc) {
	out <- coverageDesc
	out <- alarmDesc
}

// Collect implements [prometheus.Collector].
func (m *Monitor) Collect(out chan<- prometheus.Metric) {
	for _, c := range m.Coverage() {
		covered := 0.0
		if c.err == nil {
			covered = 1
		}
		out <- prometheus.MustNewConstMetric(coverageDesc, prometheus.GaugeValue, covered,
			string(c.Rule), c.MemberID.String())
	}

	for alarmType, ids := range m.Alarms() {
		for _, id := range ids {
			out <- prometheus.MustNewConstMetric(alarmDesc, prometheus.GaugeValue, 1, id.String(), alarmType)
		}
	}
}
