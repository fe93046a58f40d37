package monitor

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// Metrics holds the Prometheus collectors of a [Monitor].
type Metrics struct {
	polls         prometheus.Counter
	rounds        *prometheus.CounterVec
	requests      *prometheus.CounterVec
	responseBytes *prometheus.CounterVec
	coverage      *prometheus.GaugeVec
	alarms        *prometheus.GaugeVec
}

// NewMetrics creates the monitor's collectors and registers them with r.
func NewMetrics(r prometheus.Registerer) *Metrics {
	counter := func(name, help string, labels ...string) *prometheus.CounterVec {
		return prometheus.NewCounterVec(prometheus.CounterOpts{Name: name, Help: help}, labels)
	}
	gauge := func(name, help string, labels ...string) *prometheus.GaugeVec {
		return prometheus.NewGaugeVec(prometheus.GaugeOpts{Name: name, Help: help}, labels)
	}

	m := &Metrics{
		polls: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "parallax_monitor_polls_total",
			Help: "Total number of times that Parallax polled all members for their current revisions.",
		}),
		rounds: counter("parallax_monitor_checks_total",
			"Total number of periodic revision, lease and membership checks, by verdict.",
			"check", "verdict"),
		requests: counter("parallax_monitor_member_requests_total",
			"Total number of requests sent to the member for the periodic checks, by result.",
			"check", "member_id", "result"),
		responseBytes: counter("parallax_monitor_member_response_bytes_total",
			"Total number of bytes received from the member for the periodic checks.",
			"check", "member_id"),
		coverage: gauge("parallax_monitor_member_covered",
			"Whether the periodic check includes the member (1) or has to skip it (0), "+
				"for example because the member is unreachable or denies the request.",
			"check", "member_id"),
		alarms: gauge("parallax_etcd_alarm_active",
			"A constant 1 for each alarm that etcd has raised for a member, present only while the alarm is active.",
			"member_id", "alarm"),
	}
	r.MustRegister(m.polls, m.rounds, m.requests, m.responseBytes, m.coverage, m.alarms)
	return m
}

// observeRound counts a round of a check. Every round ends with a verdict, so
// that a round that could not compare members is not mistaken for a success
// (the explicit outcomes guarantee in docs/design/guarantees.md).
func (m *Metrics) observeRound(rule verify.Rule, v verify.Verdict) {
	m.rounds.WithLabelValues(string(rule), v.String()).Inc()
}

func (m *Metrics) observeRequest(rule verify.Rule, memberID quorum.MemberID, err error, responseBytes int) {
	result := "ok"
	if err != nil {
		result = "failed"
	}
	m.requests.WithLabelValues(string(rule), memberID.String(), result).Inc()
	m.responseBytes.WithLabelValues(string(rule), memberID.String()).Add(float64(responseBytes))
}

func (m *Metrics) setCoverage(rule verify.Rule, memberID quorum.MemberID, covered bool) {
	value := 0.0
	if covered {
		value = 1
	}
	m.coverage.WithLabelValues(string(rule), memberID.String()).Set(value)
}

// deleteMemberSeries deletes the time series of a member that has left the
// cluster. Its alarm series are kept until setAlarm deletes them, because the
// alarms of a removed member stay in effect in etcd.
func (m *Metrics) deleteMemberSeries(memberID quorum.MemberID) {
	labels := prometheus.Labels{"member_id": memberID.String()}
	m.coverage.DeletePartialMatch(labels)
	m.requests.DeletePartialMatch(labels)
	m.responseBytes.DeletePartialMatch(labels)
}

func (m *Metrics) setAlarm(a alarm, active bool) {
	if active {
		m.alarms.WithLabelValues(a.memberID.String(), a.alarmType).Set(1)
	} else {
		m.alarms.DeleteLabelValues(a.memberID.String(), a.alarmType)
	}
}
