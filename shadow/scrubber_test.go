package shadow

import (
	"context"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/report/redact"
	"github.com/etcd-parallax/parallax/internal/testutil/membertest"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
	"github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/scrub"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// runAllComponents runs a Detector for c until the test ends. Unlike a
// detectorFixture, it includes the monitor and the scrubber. The hooks are
// called before it starts, and can inject faults.
func runAllComponents(
	t *testing.T, c *membertest.Cluster, scrubInterval time.Duration, hooks ...func(*Detector),
) (*Detector, *prometheus.Registry) {
	registry := prometheus.NewRegistry()
	tracker := cluster.NewTracker(cluster.Config{
		Endpoints:     c.Endpoints(),
		ProbeInterval: 50 * time.Millisecond,
		Metrics:       cluster.NewMetrics(registry),
	})
	d := New(Config{
		Limits:        Limits{Sampled: unlimitedRates, ScrubBytesPerSecond: config.Default().ScrubMaxBytesPerSecond},
		ScrubInterval: scrubInterval,
		Redactor:      redact.New(nil, false),
		Registerer:    registry,
	}, tracker)
	for _, hook := range hooks {
		hook(d)
	}

	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	wg.Go(func() { _ = tracker.Run(ctx) })
	wg.Go(func() { d.Run(ctx, nil) })
	t.Cleanup(func() {
		cancel()
		wg.Wait()
	})
	return d, registry
}

// sumMetric returns the sum of the series of a gauge or counter. If labelValue
// is not empty, only series that have a label with that value are included.
func sumMetric(t *testing.T, registry *prometheus.Registry, name, labelValue string) float64 {
	t.Helper()
	families, err := registry.Gather()
	if err != nil {
		t.Fatal(err)
	}

	sum := 0.0
	for _, family := range families {
		for _, metric := range family.GetMetric() {
			matches := labelValue == ""
			for _, label := range metric.GetLabel() {
				matches = matches || label.GetValue() == labelValue
			}
			if family.GetName() == name && matches {
				sum += metric.GetGauge().GetValue() + metric.GetCounter().GetValue()
			}
		}
	}
	return sum
}

// The scrubber must stay idle during a NOSPACE alarm, while the operator
// compacts and defragments. A CORRUPT alarm must instead start a scan
// immediately, and must not block it.
func TestDetector_NoSpaceAlarmBlocksScrubAndCorruptAlarmExpeditesIt(t *testing.T) {
	t.Parallel()
	c := membertest.Start(t, 3, 10)
	d, registry := runAllComponents(t, c, 24*time.Hour)
	completedScans := func(n float64) func() bool {
		return func() bool { return sumMetric(t, registry, "parallax_scrub_full_scans_total", "complete") >= n }
	}
	setAlarms := func(alarms ...string) {
		for _, m := range c.Members {
			m.Update(func(m *membertest.Member) { m.StatusErrors = alarms })
		}
	}
	statusContains := func(text string) func() bool {
		return func() bool { return strings.Contains(d.ScrubStatus().Summary(time.Now()), text) }
	}
	isBlocked := func() bool { return d.scrubConfig.Gate.WaitUntilAllowed(t.Context()) != "" }
	const blockedStatus = "on hold: etcd has an active NOSPACE alarm"

	testkit.Eventually(t, "the first scan", completedScans(1))
	testkit.Eventually(t, "a consistent scrub status", statusContains("all keys are consistent and were compared "))

	setAlarms("memberID:2 alarm:NOSPACE ")
	testkit.Eventually(t, "the NOSPACE alarm", func() bool {
		return sumMetric(t, registry, "parallax_etcd_alarm_active", "NOSPACE") == 1
	})
	// Without the CORRUPT alarm, the next scan would not start for a minute.
	setAlarms("memberID:2 alarm:NOSPACE ", "memberID:3 alarm:CORRUPT ")
	testkit.Eventually(t, "the scrubber to be blocked", statusContains(blockedStatus))

	// A lagging member may not report the alarm yet.
	c.Members[0].Update(func(m *membertest.Member) { m.StatusErrors = nil })
	if !isBlocked() {
		t.Error("the scrubber may read although two members report NOSPACE")
	}

	setAlarms("memberID:3 alarm:CORRUPT ")
	testkit.Eventually(t, "the second scan", completedScans(2))
	if statusContains(blockedStatus)() || sumMetric(t, registry, "parallax_etcd_alarm_active", "CORRUPT") != 1 {
		t.Error("want the scrubber to be unblocked while the CORRUPT alarm is still reported")
	}

	// The last status of a stopped member must not block the scrubber forever.
	setAlarms("memberID:3 alarm:NOSPACE ")
	testkit.Eventually(t, "the second NOSPACE alarm", isBlocked)
	c.Members[2].Stop()
	setAlarms()
	testkit.Eventually(t, "the scrubber to be unblocked", func() bool { return !isBlocked() })
}

// With --scrub-interval=0, the scrubber runs only when an incident needs a scan
// in order to close. Here the incident is restored from a previous run, and its
// three missing keys have been repaired in the meantime.
func TestDetector_OnDemandScrubClosesIncident(t *testing.T) {
	t.Parallel()
	c := membertest.Start(t, 3, 10)
	d, registry := runAllComponents(t, c, 0)
	numScans := func() float64 { return sumMetric(t, registry, "parallax_scrub_full_scans_total", "") }

	testkit.Eventually(t, "two monitor polls", func() bool {
		return sumMetric(t, registry, "parallax_monitor_polls_total", "") > 1
	})
	if numScans() > 0 || sumMetric(t, registry, "parallax_scrub_oldest_comparison_timestamp_seconds", "") > 0 {
		t.Error("the scrubber ran although no incident is open")
	}

	openedAt := time.Now().Add(-time.Hour)
	d.incident.Restore(incident.State{
		ClusterID:     0x64,
		IsOpen:        true,
		Time:          openedAt,
		FirstOpenedAt: openedAt,
		LastOpenedAt:  openedAt,
		Members: []incident.MemberSummary{
			{MemberRef: incident.MemberRef{ID: 1}, Counts: incident.Counts{MissingKeys: 3}},
		},
	}, time.Now())

	var event *incident.Event
	testkit.Eventually(t, "the incident to be resolved", func() bool {
		event, _ = d.incident.NextEvent(time.Now())
		return event != nil && event.Type == incident.EventClosed && event.Closure.Reason == incident.ReasonResolved
	})
	if !event.FirstOpenedAt.Equal(openedAt) {
		t.Errorf("the closing event does not belong to the restored incident: %+v", event)
	}
	testkit.Eventually(t, "the scan to finish", func() bool { return !d.incident.NeedsScrub() && numScans() > 0 })
}

// A hookedGate calls hook before each call to the Gate.
type hookedGate struct {
	scrub.Gate
	hook func()
}

func (g hookedGate) WaitUntilAllowed(ctx context.Context) kvcheck.Reason {
	g.hook()
	return g.Gate.WaitUntilAllowed(ctx)
}

// A hookedRevisionSource calls hook before each call to the RevisionSource.
type hookedRevisionSource struct {
	scrub.RevisionSource
	hook func()
}

func (s hookedRevisionSource) RevisionsAtIndex(ctx context.Context, m []*cluster.Member) cluster.RevisionsAtIndex {
	s.hook()
	return s.RevisionSource.RevisionsAtIndex(ctx, m)
}

// A hookedMonitorSink calls hook before each call to OpenDivergences.
type hookedMonitorSink struct {
	monitor.Sink
	hook func()
}

func (s hookedMonitorSink) OpenDivergences(rule verify.Rule) map[string][]quorum.MemberID {
	s.hook()
	return s.Sink.OpenDivergences(rule)
}

// A panic in a dependency of the scrubber or the monitor must be counted, and
// must stop neither the process nor that component.
func TestDetector_RecoversFromPanicsInScrubberAndMonitor(t *testing.T) {
	const panicsPerCallback = 2
	var numCallbacks atomic.Int64

	// newPanicFunc returns a function whose first panicsPerCallback calls
	// panic.
	newPanicFunc := func() func() {
		numCallbacks.Add(1)
		var calls atomic.Int64
		return func() {
			if calls.Add(1) <= panicsPerCallback {
				panic("injected by the test")
			}
		}
	}
	injectPanics := func(d *Detector) {
		d.monitorConfig.Sink = hookedMonitorSink{d.monitorConfig.Sink, newPanicFunc()}
		d.monitor = monitor.New(d.monitorConfig)
		d.sampled.monitor = d.monitor

		d.scrubConfig.Gate = hookedGate{d.scrubConfig.Gate, newPanicFunc()}
		d.scrubConfig.Revisions = hookedRevisionSource{skewedRevisions{d.sink, d.monitor}, newPanicFunc()}

		panicInSink := newPanicFunc()
		d.scrubConfig.Sink = scrub.SinkFunc(func(view *cluster.View, result kvcheck.Result, requestedAt time.Time) {
			panicInSink()
			d.sink.RecordResult(view, result, requestedAt)
		})
		d.scrubber = scrub.New(d.scrubConfig)
	}
	_, registry := runAllComponents(t, servetest.StartDivergentCluster(t, "/a"), 24*time.Hour, injectPanics)

	testkit.Eventually(t, "a scan after the panics", func() bool {
		return sumMetric(t, registry, "parallax_scrub_full_scans_total", "") > 0
	})
	testkit.Eventually(t, "a monitor poll after the panics", func() bool {
		return sumMetric(t, registry, "parallax_monitor_polls_total", "") > panicsPerCallback
	})
	testkit.Eventually(t, "all panics to be counted", func() bool {
		want := float64(panicsPerCallback * numCallbacks.Load())
		return sumMetric(t, registry, "parallax_shadow_samples_dropped_total", "panic") >= want
	})
}
