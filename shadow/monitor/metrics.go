package monitor

import (
	"strings"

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
		return prometheus.NewCounterVec(prometheus.CounterOpts{Name: "parallax_probe_" + name, Help: help}, labels)
	}
	gauge := func(name, help string, labels ...string) *prometheus.GaugeVec {
		return prometheus.NewGaugeVec(prometheus.GaugeOpts{Name: name, Help: help}, labels)
	}
	var ruleNames []string
	for _, info := range PeriodicRules {
		ruleNames = append(ruleNames, "`"+string(info.Rule)+"`")
	}

	m := &Metrics{
		polls: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "parallax_probe_looks_total",
			Help: "Looks at the revisions of all members.",
		}),
		rounds: counter("rounds_total",
			"Rounds of the background rules: `consistent`, `divergent`, `inconclusive`.",
			"rule", "verdict"),
		requests: counter("calls_total",
			"Calls of the background rules: `ok` or `failed`.",
			"rule", "member", "result"),
		responseBytes: counter("bytes_total",
			"Bytes of members' answers to the background rules.",
			"rule", "member"),
		coverage: gauge("parallax_coverage",
			"1 where a background rule reaches a member: "+strings.Join(ruleNames, ", ")+". 0 where it does not: "+
				"no permission, an old version, a learner, no answer.",
			"rule", "member"),
		alarms: gauge("parallax_alarm",
			"1 while etcd has an alarm raised for a member: `CORRUPT` or `NOSPACE`.",
			"member", "alarm"),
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
	labels := prometheus.Labels{"member": memberID.String()}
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
