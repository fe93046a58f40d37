package simtest

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

// A degradeFunc impairs m so that it cannot be compared like a healthy member.
// It may keep running until ctx ends.
type degradeFunc func(ctx context.Context, h *harness, m *Member)

func degradeWithLatency(d time.Duration) degradeFunc {
	return func(_ context.Context, _ *harness, m *Member) { m.SetLatency(d) }
}

func degradeWithLag(d time.Duration) degradeFunc {
	return func(_ context.Context, _ *harness, m *Member) { m.SetReplicationLag(d) }
}

func degradeByPausing(_ context.Context, _ *harness, m *Member) { m.SetPaused(true) }

// degradations lists the ways in which the tests impair a bystander: a member
// other than the one whose divergence is to be found.
var degradations = []struct {
	name    string
	degrade degradeFunc
	// causesDivergence is true if the bystander itself diverges.
	causesDivergence bool
	// scanDelay is how much longer a routine scan takes. It pauses in proportion to
	// the latency of the members that still pass their probes.
	scanDelay time.Duration
}{
	{name: "none", degrade: func(context.Context, *harness, *Member) {}},
	{name: "latency of 520ms", degrade: degradeWithLatency(520 * time.Millisecond), scanDelay: 30 * time.Minute},
	{name: "latency of 3s", degrade: degradeWithLatency(3 * time.Second)},
	{name: "paused", degrade: degradeByPausing},
	{name: "constant lag of 15s", degrade: degradeWithLag(15 * time.Second)},
	{name: "applies no more entries", degrade: degradeWithLag(1000 * time.Hour)},
	{
		name: "skips every write as in etcd issue 11651",
		degrade: func(ctx context.Context, h *harness, m *Member) {
			h.mustInject(faultSkippedEntry, m)
			for ctx.Err() == nil {
				h.setPendingFault(m, skipPut)
				time.Sleep(10 * time.Millisecond)
			}
		},
		causesDivergence: true,
	},
	{
		name:    "denies read permission",
		degrade: func(_ context.Context, _ *harness, m *Member) { m.FailReads(rpctypes.ErrGRPCPermissionDenied) },
	},
}

// busyKey is the key that putEverySecond rewrites.
const busyKey = "/now"

// putEverySecond rewrites busyKey every second until ctx ends.
func (c *client) putEverySecond(ctx context.Context) {
	for ctx.Err() == nil {
		c.put(busyKey, "v")
		time.Sleep(time.Second)
	}
}

// corruptIdleKey corrupts the value of a random key on m. It avoids busyKey,
// because the next write would repair that key before it could be detected.
func (h *harness) corruptIdleKey(m *Member) {
	corrupt := func(s *store, rng *rand.Rand) bool {
		k := s.randomKey(rng, func(k *keyHistory) bool { return k.exists() && k != s.keysByName[busyKey] })
		k.modifyLatest(func(kv *mvccpb.KeyValue) { kv.Value = corruptedValue(kv.Value) })
		return true
	}
	if !h.cluster.InjectFault(Fault{corruptNow: corrupt}, m) {
		panic("failed to corrupt a key")
	}
}

// A member that is slow, lags or rejects reads must not delay the detection of
// a divergence on another member, except by slowing the pages that it serves.
func TestDetector_DegradedMemberDoesNotDelayDetection(t *testing.T) {
	testutil.SkipIfShort(t)
	// A scan takes a minute, and the confirming read takes a little longer.
	const maxDetectionTime = 70 * time.Second
	for _, degradation := range degradations {
		t.Run(degradation.name, func(t *testing.T) {
			var detectionTimes []time.Duration
			for seed := firstSeed(); seed < firstSeed()+3; seed++ {
				simulate(t, seed, 5, func(h *harness) {
					c := h.newClient(0)
					faulty, bystander := h.cluster.Members()[3], h.cluster.Members()[4]
					c.putPodKeys(2000)
					ctx, cancel := context.WithCancel(h.ctx)
					h.wg.Go(func() { degradation.degrade(ctx, h, bystander) })
					h.wg.Go(func() { c.putEverySecond(ctx) })
					time.Sleep(2*time.Minute + randomDuration(h.rng, time.Minute))

					h.corruptIdleKey(faulty)
					start := time.Now()
					if err := h.waitForKeyBlamedOn(anyKey, faulty, time.Hour); err != nil {
						t.Error(err)
					}
					detectionTimes = append(detectionTimes, time.Since(start))
					cancel()
					bystander.SetPaused(false)
				})
			}
			t.Logf("detected after %v", detectionTimes)
			if limit := maxDetectionTime + degradation.scanDelay; slices.Max(detectionTimes) > limit {
				t.Errorf("detection took longer than %v", limit)
			}
		})
	}
}

// A slow or unresponsive member must not hide a divergence on another member
// that has restarted, even in a key that no client reads.
func TestDetector_SlowMemberDoesNotHideDivergence(t *testing.T) {
	testutil.SkipIfShort(t)
	for name, degrade := range map[string]degradeFunc{
		"latency of 520ms": degradeWithLatency(520 * time.Millisecond),
		"latency of 3s":    degradeWithLatency(3 * time.Second),
		"latency of 20s":   degradeWithLatency(20 * time.Second),
		"paused":           degradeByPausing,
		"paused repeatedly": func(ctx context.Context, _ *harness, m *Member) {
			for ctx.Err() == nil {
				m.SetPaused(true)
				time.Sleep(15 * time.Second)
				m.SetPaused(false)
				time.Sleep(time.Second)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, 7, 5, func(h *harness) {
				h.newClient(0).putPodKeys(5000)
				faulty, bystander := h.cluster.Members()[1], h.cluster.Members()[2]
				ctx, cancel := context.WithCancel(h.ctx)
				h.wg.Go(func() { degrade(ctx, h, bystander) })
				time.Sleep(time.Minute)

				h.killBetweenReads(faulty)
				time.Sleep(10 * time.Second)
				h.mustInject(faultCorruptValue, faulty)
				faulty.Start()
				if err := h.waitForKeyBlamedOn(anyKey, faulty, 5*time.Minute); err != nil {
					t.Error(err)
				}
				cancel()
				bystander.SetPaused(false)
			})
		})
	}
}

// Over a slow link, every page of a scan is a slow request, although a single
// key can still be read quickly. The scan must not make the sampled comparisons back
// off from the members.
func TestDetector_SlowScanDoesNotSuspendSampledChecks(t *testing.T) {
	simulate(t, firstSeed(), 3, func(h *harness) {
		c := h.newClient(0)
		value := strings.Repeat("v", 32<<10)
		for i := range 400 {
			c.put(fmt.Sprintf("large/%03d", i), value)
		}
		time.Sleep(time.Minute)
		for _, m := range h.cluster.Members() {
			m.SetBandwidth(128 << 10)
		}
		faulty := h.cluster.Members()[2]
		faulty.DropConnections() // The new connection starts an urgent scan.
		time.Sleep(30 * time.Second)

		h.mustInject(faultWrongWrite, faulty)
		start := time.Now()
		c.put("k1", "now")
		if err := h.waitForKeyBlamedOn("k1", faulty, 15*time.Second); err != nil {
			t.Error(err)
		}
		t.Logf("waited %v for the divergence to be reported", time.Since(start))
	})
}

// Once the divergent member has been repaired, the incident must close
// regardless of the state of another member, unless that member diverges too.
func TestIncident_ClosesDespiteDegradedMember(t *testing.T) {
	testutil.SkipIfShort(t)
	for _, degradation := range degradations {
		for _, fault := range []string{faultCorruptValue, faultSkippedEntry} {
			t.Run(fault+"/"+degradation.name, func(t *testing.T) {
				simulate(t, firstSeed(), 5, func(h *harness) {
					c := h.newClient(0)
					faulty, bystander := h.cluster.Members()[3], h.cluster.Members()[4]
					c.putPodKeys(2000)
					ctx, cancel := context.WithCancel(h.ctx)
					defer cancel()
					h.wg.Go(func() { c.putEverySecond(ctx) })
					time.Sleep(time.Minute)

					if fault == faultCorruptValue {
						h.corruptIdleKey(faulty)
					} else {
						h.mustInject(fault, faulty)
					}
					if err := h.waitForKeyBlamedOn(anyKey, faulty, 2*time.Minute); err != nil {
						t.Error(err)
					}
					h.wg.Go(func() { degradation.degrade(ctx, h, bystander) })
					h.cluster.Repair(faulty)

					start := time.Now()
					isClosed := func() bool { return !h.incidentStatus().IsOpen() }
					for time.Since(start) < 3*time.Minute && !isClosed() {
						time.Sleep(time.Second)
					}
					if got, want := isClosed(), !degradation.causesDivergence; got != want {
						t.Errorf("incident closed after %v: %v, want %v: %s",
							time.Since(start), got, want, h.incidentStatus().summary)
					}
					bystander.SetPaused(false)
				})
			})
		}
	}
}
