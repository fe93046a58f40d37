package shadow

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

// metricNamesForMember returns the names of the metrics that have a series for
// the member with the given ID.
func metricNamesForMember(t *testing.T, registry *prometheus.Registry, memberID string) []string {
	t.Helper()
	families, err := registry.Gather()
	require.NoError(t, err)

	var names []string
	for _, family := range families {
		for _, metric := range family.GetMetric() {
			for _, label := range metric.GetLabel() {
				if label.GetName() == "member_id" && label.GetValue() == memberID {
					names = append(names, family.GetName())
				}
			}
		}
	}
	return slices.Compact(names)
}

// When a member is removed from the cluster, its series must be deleted from
// the metrics of every package.
func TestDetector_DeletesAllSeriesOfRemovedMember(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 10)
		_, registry := runAllComponents(t, c, 24*time.Hour)

		var metricsPerMember int
		testutil.Eventually(t, "member 3 to be scanned", func() bool {
			metricsPerMember = len(metricNamesForMember(t, registry, "3"))
			return sumMetric(t, registry, "parallax_member_response_bytes_total", "scan", "3") > 0 &&
				sumMetric(t, registry, "parallax_monitor_member_covered", "3") > 0
		})

		c.Members[2].Update(func(m *etcdtest.Member) { m.Removed = true })
		testutil.Eventually(t, "the series of member 3 to be deleted", func() bool {
			return len(metricNamesForMember(t, registry, "3")) == 0
		})
		if got := len(metricNamesForMember(t, registry, "1")); got < metricsPerMember {
			t.Errorf("a remaining member has %d metrics, want at least %d", got, metricsPerMember)
		}
	})
}
