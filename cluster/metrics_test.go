package cluster_test

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/expfmt"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

const unverifiedSinceMetric = "parallax_member_unverified_since_timestamp_seconds"

// metricByMember returns the values of a gauge or counter, keyed by member ID.
func metricByMember(t *testing.T, registry *prometheus.Registry, name string) map[string]float64 {
	t.Helper()
	families, err := registry.Gather()
	require.NoError(t, err)
	values := map[string]float64{}
	for _, family := range families {
		if family.GetName() != name {
			continue
		}
		for _, m := range family.GetMetric() {
			for _, label := range m.GetLabel() {
				if label.GetName() == "member_id" {
					values[label.GetValue()] += m.GetGauge().GetValue() + m.GetCounter().GetValue()
				}
			}
		}
	}
	return values
}

func TestMetrics_ReportsSinceWhenMembersAreUnverified(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		registry := prometheus.NewRegistry()
		startedAt := float64(time.Now().Unix())
		tracker, _ := startTracker(t, cluster.Config{Endpoints: c.Endpoints(), Metrics: cluster.NewMetrics(registry)})

		// Until a member is verified, the time is when it was first seen.
		waitFor(t, "the time when the member was first seen", func() bool {
			got := metricByMember(t, registry, unverifiedSinceMetric)["2"]
			return got >= startedAt && got <= float64(time.Now().Unix())
		})

		verifiedAt := time.Now().Add(-time.Hour)
		tracker.View().Member(2).MarkVerified(verifiedAt)
		waitFor(t, "the time of the last verification", func() bool {
			got := metricByMember(t, registry, unverifiedSinceMetric)
			return got["2"] == float64(verifiedAt.Unix()) && got["1"] >= startedAt
		})
	})
}

// The series of a removed member are deleted, even if a read that was in flight
// recreates one. Those of a member that is merely unreachable are kept.
func TestMetrics_DeletesSeriesOfRemovedMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		registry := prometheus.NewRegistry()
		tracker, _ := startTracker(t, cluster.Config{Endpoints: c.Endpoints(), Metrics: cluster.NewMetrics(registry)})
		waitForMembers(t, tracker, 3)
		members := tracker.View().Members

		hasSeriesExactlyFor := func(ids ...string) bool {
			for _, name := range []string{
				"parallax_member_up", unverifiedSinceMetric, "parallax_member_requests_total",
			} {
				got := metricByMember(t, registry, name)
				if len(got) != len(ids) {
					return false
				}
				for _, id := range ids {
					if _, ok := got[id]; !ok {
						return false
					}
				}
			}
			return true
		}
		for _, m := range members {
			waitFor(t, "a response", func() bool { return m.Status(t.Context()).Err == nil })
		}
		waitFor(t, "series for three members", func() bool { return hasSeriesExactlyFor("1", "2", "3") })

		c.Members[1].Update(func(m *etcdtest.Member) { m.Removed = true })
		waitFor(t, "the removed member's series to be deleted", func() bool { return hasSeriesExactlyFor("1", "3") })
		members[1].Status(t.Context())
		waitFor(t, "the recreated series to be deleted", func() bool { return hasSeriesExactlyFor("1", "3") })

		c.Members[2].Update(func(m *etcdtest.Member) { m.StatusErr = status.Error(codes.Unavailable, "away") })
		waitFor(t, "member 3 to be down", func() bool {
			return metricByMember(t, registry, "parallax_member_up")["3"] == 0
		})
		if !hasSeriesExactlyFor("1", "3") {
			t.Error("the series of an unreachable member were deleted")
		}

		c.Members[1].Update(func(m *etcdtest.Member) { m.Removed = false })
		waitFor(t, "member 2 to be listed again", func() bool {
			return len(metricByMember(t, registry, "parallax_member_up")) == 3 &&
				len(metricByMember(t, registry, unverifiedSinceMetric)) == 3
		})
		members[1].Status(t.Context())
		if !hasSeriesExactlyFor("1", "2", "3") {
			t.Error("series are missing after the member was listed again")
		}
	})
}

// Learners are not compared, so they must not appear to be overdue.
func TestMetrics_OmitsUnverifiedTimeOfLearner(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		c.Members[2].Update(func(m *etcdtest.Member) { m.IsLearner = true })
		registry := prometheus.NewRegistry()
		startTracker(t, cluster.Config{Endpoints: c.Endpoints(), Metrics: cluster.NewMetrics(registry)})
		waitFor(t, "three members", func() bool { return len(metricByMember(t, registry, "parallax_member_up")) == 3 })
		if got := metricByMember(t, registry, unverifiedSinceMetric); len(got) != 2 {
			t.Errorf("timestamps = %v, want only the two voters", got)
		}

		c.Members[2].Update(func(m *etcdtest.Member) { m.IsLearner = false })
		waitFor(t, "a timestamp for the promoted member", func() bool {
			return len(metricByMember(t, registry, unverifiedSinceMetric)) == 3
		})
	})
}

// The alert for a proxy without a healthy member fires if all exported endpoints are excluded.
func TestMetrics_IncludeDiscoveredEndpointsWhileTheyGetClients(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 7)
		registry := prometheus.NewRegistry()
		startTracker(t, cluster.Config{
			Endpoints: c.Endpoints()[:1], DiscoverMembers: true, FailoverToDiscovered: true,
			Metrics: cluster.NewMetrics(registry),
		})
		isExported := func() bool {
			families, err := registry.Gather()
			require.NoError(t, err)
			return strings.Contains(fmt.Sprint(families), `"`+c.Members[2].URL+`"`)
		}
		waitFor(t, "the discovered endpoint", isExported)
		c.Members[2].Stop()
		waitFor(t, "its series to be deleted", func() bool { return !isExported() })
	})
}

func TestMetrics_CountRequestsAndUnmonitoredMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, registry := etcdtest.Start(t, 3, 7), prometheus.NewRegistry()
		tracker := newTracker(cluster.Config{Endpoints: c.Endpoints()[:1], Metrics: cluster.NewMetrics(registry)})
		runRounds(t, tracker, 1)
		firstSeenAt := time.Now()
		runRounds(t, tracker, 1)
		resp := readTestKey(cluster.WithComponent(t.Context(), "scan"), tracker.View().Member(1))
		c.Members[0].Update(func(m *etcdtest.Member) { m.ReadErr = status.Error(99, "not a standard code") })
		readTestKey(t.Context(), tracker.View().Member(1))

		var text strings.Builder
		for _, family := range testutil.Must(registry.Gather()) {
			testutil.Must(expfmt.MetricFamilyToText(&text, family))
		}
		assert.Subset(t, strings.Split(text.String(), "\n"), []string{
			`parallax_member_requests_total{code="OK",component="scan",member_id="1"} 1`,
			`parallax_member_requests_total{code="Unknown",component="other",member_id="1"} 1`,
			fmt.Sprint(`parallax_member_response_bytes_total{component="scan",member_id="1"} `, resp.Bytes),
			`parallax_unmonitored_members 2`,
		})
		assert.InDelta(t, firstSeenAt.Unix(), metricByMember(t, registry, unverifiedSinceMetric)["1"], 0)
	})
}
