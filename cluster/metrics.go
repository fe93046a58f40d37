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
	membersByRole *prometheus.GaugeVec
	memberUp      *prometheus.GaugeVec
	unverifiedAge *prometheus.GaugeVec
	revision      *prometheus.GaugeVec
	lagEntries    *prometheus.GaugeVec
	excludedSince *prometheus.GaugeVec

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
		return prometheus.NewGaugeVec(prometheus.GaugeOpts{Name: "parallax_" + name, Help: help}, labels)
	}
	m := &Metrics{
		membersByRole: gauge("members", "Members on the member list: `voter` or `learner`. `unasked`: those of both "+
			"that Parallax cannot ask.", "role"),
		memberUp: gauge("member_up", "1 if the member answered its last probe, even with an error.", "member"),
		unverifiedAge: gauge("member_unverified_age_seconds",
			"Seconds since the member was last found equal to others, or since this run first saw it. "+
				"Learners are not compared.", "member"),
		revision: gauge("member_revision", "Revision that the member showed when it last answered a probe.", "member"),
		lagEntries: gauge("member_lag_entries",
			"Raft entries that another member had applied at its last probe, and this one had not.", "member"),
		excludedSince: gauge("endpoint_unlisted_timestamp_seconds",
			"When the endpoint left the list of those that clients get, for a reason; 0: it did not. "+
				"`unasked`: it did not say yet who it is. `behind`: it has not applied what was committed ten "+
				"seconds ago. `restarted`: not asked since. `slow`: does not answer Status. "+
				"These, and who is `silent` or `leaderless` for a moment, keep the clients that they have. "+
				"`differs` from a quorum, `silent`, `leaderless`, a `learner`, `removed`: clients leave it, while "+
				"there is another one. "+
				"`another-cluster`, or a `loop` back to this Parallax: it gets none.", "endpoint", "reason"),
		firstSeenAsVoterAt: map[quorum.MemberID]time.Time{},
		lastSeenAt:         map[quorum.MemberID]time.Time{},
	}
	r.MustRegister(m.membersByRole, m.memberUp, m.unverifiedAge, m.revision, m.lagEntries, m.excludedSince)
	m.RegisterMemberVecs(m.memberUp.MetricVec, m.unverifiedAge.MetricVec, m.revision.MetricVec, m.lagEntries.MetricVec)
	return m
}

// RegisterMemberVecs adds metrics that have a "member" label, which may belong
// to other packages. A member's series are deleted from them when it leaves the
// member list or no longer has a usable endpoint.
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
	m.membersByRole.WithLabelValues("unasked").Set(float64(len(view.memberList) - len(probed)))

	m.pruneDepartedMembers(probed, now)

	results := make([]ProbeResult, len(probed))
	var maxApplied uint64
	for i, member := range probed {
		results[i] = member.LastProbe()
		maxApplied = max(maxApplied, results[i].Status.GetRaftAppliedIndex())
	}
	for i, member := range probed {
		m.observeMember(member, results[i], maxApplied, now)
	}
}

// observeMember updates the gauges of one member. maxApplied is the highest
// applied index of any member.
func (m *Metrics) observeMember(member *Member, probe ProbeResult, maxApplied uint64, now time.Time) {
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
		m.unverifiedAge.WithLabelValues(label).Set(max(0, now.Sub(since).Seconds()))
	}
	if status := probe.Status; status != nil {
		m.revision.WithLabelValues(label).Set(float64(status.GetHeader().GetRevision()))
		m.lagEntries.WithLabelValues(label).Set(float64(maxApplied - status.GetRaftAppliedIndex()))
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
			vec.DeletePartialMatch(prometheus.Labels{"member": id.String()})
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
