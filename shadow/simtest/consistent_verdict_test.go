package simtest

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
)

// The absence of findings is not enough. Within two minutes, both the divergence log
// and the status page must report a healthy cluster as consistent.
func TestDetector_ReportsHealthyClusterConsistent(t *testing.T) {
	for seed := firstSeed(); seed < firstSeed()+20; seed++ {
		rng := newScenarioRNG(seed)
		numMembers := pickRandom(rng, 2, 3, 5, 7)
		opsPerSecond := pickRandom(rng, 0.1, 2, 20, 100)
		simulate(t, seed, numMembers, func(h *harness) {
			ctx, cancel := context.WithCancel(h.ctx)
			defer cancel()
			h.newClient(0).put("k1", "v") // An empty cluster has no keys to compare.
			h.startTraffic(ctx, opsPerSecond)

			isReportedConsistent := func() bool {
				return len(h.allClearEvents()) > 0 && h.statusReport().Status == report.StatusConsistent
			}
			for start := time.Now(); !isReportedConsistent(); time.Sleep(time.Second) {
				if time.Since(start) > 2*time.Minute {
					t.Errorf("seed %d, %d members, %v operations per second: not reported as consistent; "+
						"divergence log: %v, status page: %q",
						seed, numMembers, opsPerSecond, h.allClearEvents(), h.statusReport().Summary)
					return
				}
			}
		})
	}
}

// If Parallax starts when a member has already diverged in its revision, its
// leases or its member list, it must never report the cluster as consistent.
func TestDetector_NonKeyDivergenceIsNeverReportedConsistent(t *testing.T) {
	testutil.SkipIfShort(t)
	for _, fault := range []string{faultSkippedEntry, faultAppliedTwice, faultLostLease, faultZombieMember} {
		t.Run(fault, func(t *testing.T) {
			divergeBeforeStartup := func(h *harness) {
				ctx := context.Background()
				conn := h.connectDirectly(h.cluster.Members()[0])
				require.NoError(t, putDirectly(ctx, conn, "k1", ""))
				require.NoError(t, grantLeaseDirectly(ctx, conn, 600))
				time.Sleep(5 * time.Second)
				h.mustInject(fault, h.cluster.Members()[2])
				require.NoError(t, putDirectly(ctx, conn, "k2", ""))
				time.Sleep(5 * time.Second)
			}

			for seed := range uint64(5) {
				simulate(t, seed, 3, func(h *harness) {
					time.Sleep(2 * time.Minute)
					if findings := h.takeFindings(); len(findings) == 0 || len(h.allClearEvents()) > 0 {
						t.Errorf("%s, seed %d: %d findings, all-clear events: %v",
							msgFalseAllClear, seed, len(findings), h.allClearEvents())
					}
				}, divergeBeforeStartup)
			}
		})
	}
}

// The cluster must stay consistent while clients grant leases continuously and
// one member applies the grants later than the others.
func TestLeaseCheck_ChurnIsNotAMismatch(t *testing.T) {
	simulate(t, firstSeed(), 3, func(h *harness) {
		h.cluster.Members()[2].SetReplicationLag(80 * time.Millisecond)
		ctx, cancel := context.WithCancel(h.ctx)
		defer cancel()
		conn := h.connectDirectly(h.cluster.Members()[0])
		h.wg.Go(func() {
			for ctx.Err() == nil {
				_ = grantLeaseDirectly(ctx, conn, 5)
				time.Sleep(30 * time.Millisecond)
			}
		})
		h.newClient(0).put("k1", "v")
		time.Sleep(2 * time.Minute)

		const numPolls, maxMismatches = 600, 6
		mismatches := 0
		for range numPolls {
			time.Sleep(100 * time.Millisecond)
			if h.incidents.IsInDoubt() {
				mismatches++
			}
		}
		if len(h.allClearEvents()) == 0 || mismatches > maxMismatches {
			t.Errorf("%d of %d polls saw an unconfirmed mismatch; all-clear events: %v",
				mismatches, numPolls, h.allClearEvents())
		}
	})
}

// An unconfirmed lease mismatch must end when the affected member is removed,
// even if the cluster still has a learner, which does not list its leases.
func TestLeaseCheck_MismatchEndsWhenMemberIsRemoved(t *testing.T) {
	simulate(t, firstSeed(), 3, func(h *harness) {
		_ = grantLeaseDirectly(h.ctx, h.connectDirectly(h.cluster.Members()[0]), 100_000)
		h.newClient(0).put("k1", "v")
		m2 := h.cluster.Members()[1]
		if !h.cluster.InjectFault(faultByName(faultLostLease), m2) {
			t.Error("there was no lease to lose")
		}
		time.Sleep(time.Minute)

		// A new voter causes all leases to be compared again.
		m4 := h.cluster.AddLearner(nil)
		for !h.cluster.Promote(m4) {
			time.Sleep(time.Second)
		}
		h.cluster.AddLearner(nil)
		time.Sleep(time.Minute)

		waitForMismatch := func(want bool) {
			for start := time.Now(); h.incidents.IsInDoubt() != want; time.Sleep(time.Second) {
				if time.Since(start) > 3*time.Minute {
					t.Errorf("IsInDoubt() = %v, want %v", !want, want)
					return
				}
			}
		}
		waitForMismatch(true)
		h.cluster.Remove(m2)
		waitForMismatch(false)
	})
}

// A new connection may lead to another process, which has to be compared again.
// Until then, the status must not suggest that the members have differed.
func TestStatus_IsNotYetVerifiedAfterReconnection(t *testing.T) {
	simulate(t, firstSeed(), 3, func(h *harness) {
		h.newClient(0).putInitialKeys()
		time.Sleep(2 * time.Minute)
		m3 := h.cluster.Members()[2]
		m3.SetLatency(100 * time.Millisecond)
		m3.DropConnections()

		wasUnverified := false
		for range 500 {
			time.Sleep(20 * time.Millisecond)
			r := h.statusReport()
			wasUnverified = wasUnverified || r.HasNotice(report.CodeNotYetVerified)
			if text := string(report.JSONLine(r)); strings.Contains(text, "different") {
				t.Errorf("%s: %s", msgFalsePositive, text)
				return
			}
		}
		if !wasUnverified {
			t.Errorf("the status never had the notice %s", report.CodeNotYetVerified)
		}
		time.Sleep(2 * time.Minute)
		if r := h.statusReport(); r.Status != report.StatusConsistent {
			t.Errorf("the status is still %s: %s", r.Status, r.Summary)
		}
	})
}
