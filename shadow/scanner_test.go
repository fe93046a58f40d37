package shadow

import (
	"context"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/incident"
)

// runAllComponents runs a Detector for c until the test ends. Unlike a
// detectorFixture, it includes the monitor and the scanner. The hooks can
// change its configuration.
func runAllComponents(
	t *testing.T, c *etcdtest.Cluster, scanInterval time.Duration, hooks ...func(*Config),
) (*Detector, *prometheus.Registry) {
	registry := prometheus.NewRegistry()
	tracker := cluster.NewTracker(cluster.Config{
		Endpoints:   c.Endpoints(),
		DialContext: etcdtest.Dial,
		Metrics:     cluster.NewMetrics(registry),
	})
	cfg := Config{
		OnEvent:      func(incident.Event) {},
		Limits:       Limits{Sampled: unlimitedRates, ScanBytesPerSecond: config.Default().ScanMaxBytesPerSecond},
		ScanInterval: scanInterval,
		Redactor:     redact.New(nil, false),
		Registerer:   registry,
	}
	for _, hook := range hooks {
		hook(&cfg)
	}
	d := New(cfg, tracker)

	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	wg.Go(func() { tracker.Run(ctx) })
	wg.Go(func() { d.Run(ctx, nil) })
	t.Cleanup(func() {
		cancel()
		wg.Wait()
	})
	return d, registry
}

// sumMetric returns the sum of the series of a gauge or counter that have all
// of the given label values.
func sumMetric(t *testing.T, registry *prometheus.Registry, name string, labelValues ...string) float64 {
	t.Helper()
	families, err := registry.Gather()
	require.NoError(t, err)

	sum := 0.0
	for _, family := range families {
		for _, metric := range family.GetMetric() {
			missing := slices.Clone(labelValues)
			for _, label := range metric.GetLabel() {
				missing = slices.DeleteFunc(missing, func(value string) bool { return value == label.GetValue() })
			}
			if family.GetName() == name && len(missing) == 0 {
				sum += metric.GetGauge().GetValue() + metric.GetCounter().GetValue()
			}
		}
	}
	return sum
}

// The scanner must stay idle during a NOSPACE alarm, while the operator
// compacts and defragments. A CORRUPT alarm must instead start a scan
// immediately, and must not block it.
func TestDetector_NoSpaceAlarmBlocksScanAndCorruptAlarmExpeditesIt(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 10)
		d, registry := runAllComponents(t, c, 24*time.Hour)
		completedScans := func(n float64) func() bool {
			return func() bool { return sumMetric(t, registry, "parallax_scan_passes_total", "complete") >= n }
		}
		setAlarms := func(alarms ...string) {
			for _, m := range c.Members {
				m.Update(func(m *etcdtest.Member) { m.StatusErrors = alarms })
			}
		}
		isBlocked := func() bool { return d.ScanStatus().BlockedBy == compare.NoSpaceAlarm }

		testutil.Eventually(t, "the first scan", completedScans(1))
		testutil.Eventually(t, "a consistent scan",
			func() bool { return d.ScanStatus().Verdict == divergence.Consistent })

		setAlarms("memberID:2 alarm:NOSPACE ")
		testutil.Eventually(t, "the NOSPACE alarm", func() bool {
			return sumMetric(t, registry, "parallax_etcd_alarm_active", "NOSPACE") == 1
		})
		// Without the CORRUPT alarm, the next scan would not start for a minute.
		setAlarms("memberID:2 alarm:NOSPACE ", "memberID:3 alarm:CORRUPT ")
		testutil.Eventually(t, "the scanner to be blocked", isBlocked)

		// A lagging member may not report the alarm yet.
		c.Members[0].Update(func(m *etcdtest.Member) { m.StatusErrors = nil })
		if d.blockingAlarm() == "" {
			t.Error("the scanner may read although two members report NOSPACE")
		}

		setAlarms("memberID:3 alarm:CORRUPT ")
		testutil.Eventually(t, "the second scan", completedScans(2))
		testutil.Eventually(t, "the scanner to be unblocked despite the CORRUPT alarm", func() bool {
			return !isBlocked() && sumMetric(t, registry, "parallax_etcd_alarm_active", "CORRUPT") == 1
		})

		// The last status of a stopped member must not block the scanner forever.
		setAlarms("memberID:3 alarm:NOSPACE ")
		testutil.Eventually(t, "the second NOSPACE alarm", isBlocked)
		c.Members[2].Stop()
		setAlarms()
		testutil.Eventually(t, "the scanner to be unblocked", func() bool { return d.blockingAlarm() == "" })
	})
}

// With --scan-interval=0, the scanner runs only after members have differed.
func TestDetector_OnDemandScanClearsMismatch(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 10)
		d, registry := runAllComponents(t, c, 0)
		numScans := func() float64 { return sumMetric(t, registry, "parallax_scan_passes_total") }

		testutil.Eventually(t, "the monitor to settle", func() bool {
			return len(d.monitor.Coverage()) > 0 && d.monitor.IsSettled()
		})
		if numScans() > 0 || sumMetric(t, registry, "parallax_scan_oldest_comparison_timestamp_seconds") > 0 {
			t.Error("the scanner ran although no incident is open")
		}

		d.incident.RecordMismatch()
		testutil.Eventually(t, "the scan to finish", func() bool { return !d.incident.NeedsScan() && numScans() > 0 })
	})
}

func TestDetector_PauseSuspendsScanAndRestartChecks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := etcdtest.Start(t, 3, 10)
		for _, m := range c.Members {
			m.Update(func(m *etcdtest.Member) { m.RaftIndex, m.AppliedIndex = 20, 20 })
		}
		d, registry := runAllComponents(t, c, 24*time.Hour)
		expectLater := func(want endpoint.RestartCheckState) {
			t.Helper()
			time.Sleep(5 * time.Second)
			assert.Equal(t, want, d.members.RoutingDecision().RestartChecks[c.Members[2].Endpoint()])
		}
		numScans := func() int { return int(sumMetric(t, registry, "parallax_scan_passes_total")) }
		expectLater(endpoint.RestartCheckPassed)

		before := numScans()
		d.SetPaused(false)
		expectLater(endpoint.RestartCheckPassed)
		assert.Equal(t, before, numScans(), "without a pause, there is nothing to catch up with")
		d.SetPaused(true)
		assert.Equal(t, compare.Paused.Reason(), d.ScanStatus().BlockedBy)
		d.SetPaused(false)
		expectLater(endpoint.RestartCheckPassed)
		assert.Greater(t, numScans(), before, "a scan follows the pause")

		c.Members[2].Stop()
		expectLater(endpoint.RestartCheckPending)
		d.SetPaused(true)
		expectLater(endpoint.RestartCheckImpossible)
	})
}

func TestDetector_CountsEqualAndDivergentKeysOfScan(t *testing.T) {
	for _, thirdValue := range []string{"red", "blue"} {
		synctest.Test(t, func(t *testing.T) {
			c := etcdtest.Start(t, 3, 10)
			for i, value := range []string{"red", "red", thirdValue} {
				c.Members[i].SetKeys(value, "a", "b")
			}
			d, _ := runAllComponents(t, c, time.Hour)
			testutil.Eventually(t, "the first page", func() bool { return d.NumComparedKeys() > 0 })
			assert.EqualValues(t, 2, d.NumComparedKeys(), thirdValue)
		})
	}
}
