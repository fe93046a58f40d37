package cluster

import (
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/config/endpoint"
)

// staleSeriesCleanupPeriod is how long the series of a departed member continue
// to be deleted. Deleting them once is not enough, because a read that was
// already in flight can recreate them.
const staleSeriesCleanupPeriod = 10 * time.Minute

// Metrics holds the Prometheus collectors for members and endpoints. A nil
// *Metrics is valid and records nothing.
type Metrics struct {
	membersByRole       *prometheus.GaugeVec
	unmonitoredMembers  prometheus.Gauge
	memberUp            *prometheus.GaugeVec
	dataUnverifiedSince *prometheus.GaugeVec
	excludedSince       *prometheus.GaugeVec

	mu         sync.Mutex
	memberVecs []*prometheus.MetricVec // added by RegisterMemberVecs

	// These maps are keyed by member ID, and used only by the Tracker.Run
	// goroutine.
	firstSeenAsVoterAt map[quorum.MemberID]time.Time
	lastSeenAt         map[quorum.MemberID]time.Time
}

// NewMetrics creates the collectors and registers them with r.
func NewMetrics(r prometheus.Registerer) *Metrics {
	gauge := func(name, help string, labels ...string) *prometheus.GaugeVec {
		return prometheus.NewGaugeVec(prometheus.GaugeOpts{Name: name, Help: help}, labels)
	}
	m := &Metrics{
		membersByRole: gauge("parallax_members", "Number of members in the etcd member list, by role.", "role"),
		unmonitoredMembers: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "parallax_unmonitored_members",
			Help: "Number of members that Parallax cannot check because it has no usable client URL for them.",
		}),
		memberUp: gauge("parallax_member_up",
			"Whether the member responded to the last health probe, even with an error (1), or was unreachable (0).",
			"member_id"),
		dataUnverifiedSince: gauge("parallax_member_unverified_since_timestamp_seconds",
			"Unix time when the voting member's data last matched that of other members, "+
				"or when this process first saw the member if it has not matched yet.",
			"member_id"),
		excludedSince: gauge("parallax_endpoint_excluded_since_timestamp_seconds",
			"Unix time since which the proxy has avoided routing clients to the etcd endpoint for the given reason, "+
				"or 0 if the reason does not apply.",
			"etcd_endpoint", "reason"),
		firstSeenAsVoterAt: map[quorum.MemberID]time.Time{},
		lastSeenAt:         map[quorum.MemberID]time.Time{},
	}
	r.MustRegister(m.membersByRole, m.unmonitoredMembers, m.memberUp, m.dataUnverifiedSince, m.excludedSince)
	m.RegisterMemberVecs(m.memberUp.MetricVec, m.dataUnverifiedSince.MetricVec)
	return m
}

// RegisterMemberVecs adds metrics that have a "member_id" label, which may
// belong to other packages. A member's series are deleted from them when it
// leaves the member list or no longer has a usable endpoint.
func (m *Metrics) RegisterMemberVecs(vecs ...*prometheus.MetricVec) {
	if m == nil {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.memberVecs = append(m.memberVecs, vecs...)
}

// observeView updates the member counts and all per-member gauges.
func (m *Metrics) observeView(view *View, now time.Time) {
	if m == nil {
		return
	}

	numLearners := 0
	for _, entry := range view.memberList {
		if entry.GetIsLearner() {
			numLearners++
		}
	}
	m.membersByRole.WithLabelValues("voter").Set(float64(len(view.memberList) - numLearners))
	m.membersByRole.WithLabelValues("learner").Set(float64(numLearners))
	probed := slices.DeleteFunc(slices.Clone(view.Members), func(member *Member) bool {
		return member.problem.Kind != ""
	})
	m.unmonitoredMembers.Set(float64(len(view.memberList) - len(probed)))

	m.pruneDepartedMembers(probed, now)
	for _, member := range probed {
		m.observeMember(member)
	}
}

// observeMember updates the gauges of one member.
func (m *Metrics) observeMember(member *Member) {
	probe := member.LastProbe()
	label := member.ID.String()
	up := 0.0
	if probe.Reachable {
		up = 1
	}
	m.memberUp.WithLabelValues(label).Set(up)

	if !member.IsLearner { // learners are not compared
		since := probe.VerifiedAt
		if since.IsZero() {
			since = m.firstSeenAsVoterAt[member.ID]
		}
		m.dataUnverifiedSince.WithLabelValues(label).Set(float64(since.Unix()))
	}
}

// pruneDepartedMembers records that the current members were seen at now, and
// deletes the series of all members that have departed within the last
// staleSeriesCleanupPeriod.
func (m *Metrics) pruneDepartedMembers(current []*Member, now time.Time) {
	for _, member := range current {
		if _, ok := m.firstSeenAsVoterAt[member.ID]; !ok && !member.IsLearner {
			m.firstSeenAsVoterAt[member.ID] = now
		}
		m.lastSeenAt[member.ID] = now
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	for id, lastSeenAt := range m.lastSeenAt {
		if lastSeenAt.Equal(now) {
			continue
		}
		delete(m.firstSeenAsVoterAt, id)
		for _, vec := range m.memberVecs {
			vec.DeletePartialMatch(prometheus.Labels{"member_id": id.String()})
		}
		if now.Sub(lastSeenAt) > staleSeriesCleanupPeriod {
			delete(m.lastSeenAt, id)
		}
	}
}

// observeExclusions exports, for each configured endpoint and each exclusion
// reason, the Unix time since which that reason has applied, or zero.
func (m *Metrics) observeExclusions(endpoints []endpoint.Endpoint, exclusions []routing.Exclusion) {
	if m == nil {
		return
	}
	for _, ep := range endpoints {
		for _, reason := range routing.ExclusionReasons() {
			matches := func(e routing.Exclusion) bool { return e.Endpoint == ep && e.Reason == reason }
			since := 0.0
			if i := slices.IndexFunc(exclusions, matches); i >= 0 {
				since = float64(exclusions[i].Since.Unix())
			}
			m.excludedSince.WithLabelValues(ep.String(), reason.String()).Set(since)
		}
	}
}
