package monitor

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/goleak"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

var eventually = testkit.Eventually

// A harness runs a Monitor against a cluster of fake etcd members.
type harness struct {
	*membertest.Cluster
	*Monitor
	Config
	t        testing.TB
	sink     *fakeSink
	log      *testkit.LogBuffer
	registry *prometheus.Registry
	// pollsManually keeps the Monitor from running, so that the test can call
	// poll itself.
	pollsManually bool
}

// newHarness starts numMembers fake members and a Monitor. If configure is
// non-nil, it is called before the Monitor is created from h.Config.
func newHarness(t *testing.T, numMembers int, configure func(*harness)) *harness {
	h := &harness{
		Cluster:  membertest.Start(t, numMembers, 100),
		t:        t,
		sink:     &fakeSink{},
		log:      &testkit.LogBuffer{},
		registry: prometheus.NewRegistry(),
	}
	logger := h.log.Logger()
	for _, m := range h.Cluster.Members {
		m.Update(func(m *membertest.Member) { m.RaftIndex, m.AppliedIndex = 1000, 1000 })
	}
	h.Config = Config{
		Members: cluster.NewTracker(cluster.Config{
			Endpoints:     h.Endpoints(),
			ProbeInterval: 100 * time.Millisecond,
			Logger:        logger,
		}),
		Sink:               h.sink,
		Metrics:            NewMetrics(h.registry),
		Logger:             logger,
		PollInterval:       20 * time.Millisecond,
		LeaseInterval:      50 * time.Millisecond,
		MembershipInterval: 50 * time.Millisecond,
	}
	if configure != nil {
		configure(h)
	}
	h.Monitor = New(h.Config)

	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	wg.Go(func() { _ = h.Config.Members.Run(ctx) })
	if !h.pollsManually {
		wg.Go(func() { _ = h.Run(ctx) })
	}
	t.Cleanup(func() {
		cancel()
		wg.Wait()
	})
	return h
}

// updateMember modifies the fake member at index i, whose ID is i+1.
func (h *harness) updateMember(i int, update func(*membertest.Member)) {
	h.Cluster.Members[i].Update(update)
}

// applyWrite makes all members apply one log entry. It increments the revision
// of each member, except for those at the indexes in skipOn.
func (h *harness) applyWrite(skipOn ...int) {
	for i, m := range h.Cluster.Members {
		m.Update(func(m *membertest.Member) {
			m.RaftIndex++
			m.AppliedIndex++
			if !slices.Contains(skipOn, i) {
				m.Revision++
			}
		})
	}
}

// startWrites applies a write at every interval, until stop is called or the
// test ends.
func (h *harness) startWrites(interval time.Duration) (stop func()) {
	ctx, cancel := context.WithCancel(h.t.Context())
	var wg sync.WaitGroup
	wg.Go(func() {
		ticker := time.NewTicker(interval)
		defer ticker.Stop()
		for {
			select {
			case <-ctx.Done():
				return
			case <-ticker.C:
				h.applyWrite()
			}
		}
	})

	stop = func() {
		cancel()
		wg.Wait()
	}
	h.t.Cleanup(stop)
	return stop
}

// sumMetric returns the sum of all series of a metric that have all of the
// given label values.
func (h *harness) sumMetric(name string, labelValues ...string) float64 {
	families, err := h.registry.Gather()
	if err != nil {
		h.t.Fatal(err)
	}

	sum := 0.0
	for _, family := range families {
		if family.GetName() != name {
			continue
		}
		for _, series := range family.GetMetric() {
			var values []string
			for _, label := range series.GetLabel() {
				values = append(values, label.GetValue())
			}
			if !slices.ContainsFunc(labelValues, func(v string) bool { return !slices.Contains(values, v) }) {
				sum += series.GetCounter().GetValue() + series.GetGauge().GetValue()
			}
		}
	}
	return sum
}

// numPolls returns the number of polls that the Monitor has started.
func (h *harness) numPolls() float64 {
	return h.sumMetric("parallax_monitor_polls_total")
}

// numRequests returns the number of requests that the Monitor has sent with the
// given metric label values.
func (h *harness) numRequests(labelValues ...string) float64 {
	return h.sumMetric("parallax_monitor_member_requests_total", labelValues...)
}

// numRounds returns how many rounds of a check have ended with the verdict.
func (h *harness) numRounds(rule string, v verify.Verdict) float64 {
	return h.sumMetric("parallax_monitor_checks_total", rule, v.String())
}

// numCovered returns the number of members that a check is able to query.
func (h *harness) numCovered(rule string) float64 {
	return h.sumMetric("parallax_monitor_member_covered", rule)
}

// warmUp waits until all members are known and have been polled, and then
// applies a write so that their commit indexes become trusted.
func (h *harness) warmUp() {
	h.t.Helper()
	before := h.numPolls()
	eventually(h.t, "a complete poll", func() bool {
		return len(h.Config.Members.View().Members) == len(h.Cluster.Members) && h.numPolls() >= before+2
	})
	h.applyWrite()
}

// waitForConsistentRounds waits until three more rounds of a check have found
// the members consistent.
func (h *harness) waitForConsistentRounds(rule string) {
	h.t.Helper()
	before := h.numRounds(rule, verify.Consistent)
	eventually(h.t, "consistent rounds of "+rule, func() bool {
		return h.numRounds(rule, verify.Consistent) >= before+3
	})
}

// A fakeSink records the divergences that a Monitor reports, and treats each as
// open until a match is reported for its subject.
type fakeSink struct {
	mu     sync.Mutex
	events []sinkEvent
	open   map[string]verify.Finding // by divergenceKey
	// isUnconfirmed is the latest argument of SetUnconfirmed.
	isUnconfirmed atomic.Bool
	alarms        []string // the types of the reported alarms
}

// A sinkEvent records that a divergence was reported or resolved.
type sinkEvent struct {
	verify.Finding
	resolved bool
}

func divergenceKey(rule verify.Rule, subject string) string {
	return string(rule) + " " + subject
}

func (s *fakeSink) RecordDivergence(d verify.Finding, _ time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.open == nil {
		s.open = map[string]verify.Finding{}
	}
	s.open[divergenceKey(d.Rule, d.Subject)] = d
	s.events = append(s.events, sinkEvent{Divergence: d})
}

func (s *fakeSink) OpenDivergences(rule verify.Rule) map[string][]quorum.MemberID {
	s.mu.Lock()
	defer s.mu.Unlock()
	membersBySubject := map[string][]quorum.MemberID{}
	for key, d := range s.open {
		if key != divergenceKey(rule, d.Subject) {
			continue
		}
		for _, g := range d.Groups {
			membersBySubject[d.Subject] = append(membersBySubject[d.Subject], g.Members...)
		}
	}
	return membersBySubject
}

func (s *fakeSink) SetUnconfirmed(hasMismatch bool) { s.isUnconfirmed.Store(hasMismatch) }

func (s *fakeSink) RecordAlarm(_ quorum.MemberID, alarmType string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.alarms = append(s.alarms, alarmType)
}

func (s *fakeSink) reportedAlarms() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.alarms)
}

func (s *fakeSink) RecordMatch(rule verify.Rule, subject string, _ []quorum.MemberID, _ time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	key := divergenceKey(rule, subject)
	s.events = append(s.events, sinkEvent{Divergence: s.open[key], resolved: true})
	delete(s.open, key)
}

func (h *harness) sinkEvents() []sinkEvent {
	h.sink.mu.Lock()
	defer h.sink.mu.Unlock()
	return slices.Clone(h.sink.events)
}

// waitForEvent waits until the sink has recorded an event that satisfies match.
func (h *harness) waitForEvent(description string, match func(sinkEvent) bool) {
	h.t.Helper()
	eventually(h.t, description, func() bool { return slices.ContainsFunc(h.sinkEvents(), match) })
}

// hasMinority reports whether the divergence has a majority, assuming three
// members, and exactly the given members are outside it.
func (e sinkEvent) hasMinority(ids ...quorum.MemberID) bool {
	var minority []quorum.MemberID
	hasMajority := false
	for _, g := range e.Groups {
		if len(g.Members) > 1 {
			hasMajority = true
		} else {
			minority = append(minority, g.Members...)
		}
	}
	return hasMajority && slices.Equal(minority, ids)
}

// assertNoDivergence fails the test if the Monitor has reported any divergence.
func (h *harness) assertNoDivergence() {
	h.t.Helper()
	if events := h.sinkEvents(); len(events) > 0 {
		h.t.Errorf("divergences reported for a healthy cluster: %+v", events)
	}
}
