package guarantee

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
)

// takeEvents returns the events that c has published since the previous call.
func takeEvents(t *testing.T, c *Checker) []ViolationEvent {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	var events []ViolationEvent
	c.EmitEvents(ctx, func(e ViolationEvent) { events = append(events, e) })
	return events
}

// A client that provokes violations must not be able to hide those of another
// guarantee, or those with another reason.
func TestReport_LimitsEachGuaranteeAndReasonSeparately(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := New(Config{Registerer: prometheus.NewRegistry()})
		for revision := range int64(1000) {
			c.reportViolation(Violation{Guarantee: WatchOrder, Reason: "a", Revision: revision + 1})
		}
		c.reportViolation(Violation{Guarantee: WatchOrder, Reason: "b", Revision: 2000})
		c.reportViolation(Violation{Guarantee: Durability, Reason: "a", Revision: 3000})

		var revisions []int64
		for _, e := range takeEvents(t, c) {
			revisions = append(revisions, e.Revision)
		}
		if want := []int64{1, 2000, 3000}; !slices.Equal(revisions, want) {
			t.Errorf("got events for the revisions %v, want %v", revisions, want)
		}
	})
}

func TestReport_CountsViolationsThatAreNotPublished(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		registry := prometheus.NewRegistry()
		c := New(Config{Registerer: registry})
		violation := Violation{Guarantee: WatchOrder, Reason: "a"}
		c.reportViolation(violation)
		takeEvents(t, c)

		<-time.After(EventInterval - time.Second)
		c.reportViolation(violation)
		if events := takeEvents(t, c); len(events) != 0 {
			t.Errorf("got %v before the interval has passed, want no event", events)
		}
		if latest := c.LatestEvents(); len(latest) != 1 || latest[0].TotalViolations != 2 {
			t.Errorf("LatestEvents() = %v, want one event with a count of 2", latest)
		}

		<-time.After(time.Second)
		c.reportViolation(violation)
		if events := takeEvents(t, c); len(events) != 1 || events[0].TotalViolations != 3 {
			t.Errorf("got %v after the interval, want one event with a count of 3", events)
		}

		families, err := registry.Gather()
		require.NoError(t, err)
		sums := map[string]float64{}
		for _, family := range families {
			for _, m := range family.GetMetric() {
				sums[family.GetName()] += m.GetCounter().GetValue() + m.GetGauge().GetValue()
			}
		}
		for name, want := range map[string]float64{
			"parallax_guarantee_violations_total":                 3,
			"parallax_guarantee_last_violation_timestamp_seconds": float64(time.Now().Unix()),
		} {
			if sums[name] != want {
				t.Errorf("%s = %v, want %v", name, sums[name], want)
			}
		}
	})
}

// Violations are reported from the relay goroutines, which reuse their buffers
// and must not wait for the divergence log.
func TestReport_NeitherWaitsForConsumerNorRetainsKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := New(Config{Registerer: prometheus.NewRegistry()})
		events := make(chan ViolationEvent)
		go func() { c.EmitEvents(t.Context(), func(e ViolationEvent) { events <- e }) }()

		key := make([]byte, 1)
		for i, name := range Names {
			key[0] = byte(i)
			c.reportViolation(Violation{Guarantee: name, Key: key})
			synctest.Wait()
		}
		for i, name := range Names {
			if e := <-events; e.Guarantee != name || e.Key[0] != byte(i) {
				t.Errorf("got %+v, want the guarantee %s and the key %d", e, name, i)
			}
		}
	})
}
