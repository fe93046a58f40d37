package kvcheck

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config/endpoint"
	"github.com/etcd-parallax/parallax/internal/testutil/simulation"
)

// quarantineFixture is a Quarantine that tracks a simulated cluster.
type quarantineFixture struct {
	*Quarantine
	cluster *simulation.Cluster
}

// probeDelay is long enough for the probes to notice any change of the cluster.
const probeDelay = 10 * time.Second

// runWithQuarantine runs test against a simulated cluster with the given number
// of members, using fake time.
func runWithQuarantine(t *testing.T, size int, test func(f quarantineFixture)) {
	synctest.Test(t, func(t *testing.T) {
		sim := simulation.New(1, size)
		cfg := cluster.Config{DiscoverMembers: true, ProbeInterval: probeDelay / 4,
			NewConn: func(url string, opened, lost func()) cluster.Conn { return sim.Connect(url, opened, lost) }}
		for _, url := range sim.URLs() {
			cfg.Endpoints = append(cfg.Endpoints,
				endpoint.Endpoint{Scheme: "http", Address: strings.TrimPrefix(url, "http://")})
		}
		tracker := cluster.NewTracker(cfg)
		ctx, cancel := context.WithCancel(t.Context())
		var wg sync.WaitGroup
		defer wg.Wait()
		defer cancel()
		wg.Go(func() { _ = tracker.Run(ctx) })
		time.Sleep(probeDelay)
		test(quarantineFixture{NewQuarantine(tracker), sim})
	})
}

// crashMember kills the i-th member as if reading r had done so, and returns
// it.
func (f quarantineFixture) crashMember(i int, r Range) *simulation.Member {
	m := f.cluster.Members()[i]
	m.Kill()
	f.blockKeysAfterDisconnect(f.members.View().Member(m.ID), r)
	return m
}

// checkStatusAfter sleeps for d and then verifies the status that the
// quarantine gives to a read of r.
func (f quarantineFixture) checkStatusAfter(t *testing.T, d time.Duration, r Range, want ReadStatus) {
	t.Helper()
	time.Sleep(d)
	if got := f.refusalReason(r); got != want {
		t.Errorf("refusalReason(%q) = %s, want %s", r.Key, got.Reason(), want.Reason())
	}
}

var (
	crashingRange  = Range{Key: []byte("b"), End: []byte("d")}
	unrelatedRange = Range{Key: []byte("x")}
)

func TestQuarantine_SuspendsReadsUntilAVoterCanBeSpared(t *testing.T) {
	wantBySize := map[int]ReadStatus{1: ReadsSuspended, 2: ReadsSuspended, 3: ReadsSuspended, 4: ReadsSuspended, 5: OK}
	for size, want := range wantBySize {
		t.Run(fmt.Sprint(size, " voters"), func(t *testing.T) {
			runWithQuarantine(t, size, func(f quarantineFixture) {
				m := f.crashMember(0, crashingRange)
				f.checkStatusAfter(t, 0, unrelatedRange, want)
				f.checkStatusAfter(t, 2*probationTime, unrelatedRange, want)
				f.checkStatusAfter(t, 0, crashingRange, Quarantined)

				m.Start()
				f.checkStatusAfter(t, probeDelay, unrelatedRange, OK)
				f.checkStatusAfter(t, minHealthyTime-2*probeDelay, crashingRange, Quarantined)
				f.checkStatusAfter(t, 2*probeDelay, crashingRange, OK)
			})
		})
	}
}

func TestQuarantine_BlocksRangeAgainWhenAVoterFails(t *testing.T) {
	runWithQuarantine(t, 3, func(f quarantineFixture) {
		f.crashMember(0, crashingRange).Start()
		f.checkStatusAfter(t, minHealthyTime+probeDelay, crashingRange, OK)

		f.cluster.Members()[2].Kill()
		f.checkStatusAfter(t, probeDelay, crashingRange, Quarantined)
		f.checkStatusAfter(t, 2*probationTime, crashingRange, Quarantined)
		f.checkStatusAfter(t, 0, unrelatedRange, ReadsSuspended)

		// The time during which the range was blocked does not count toward
		// probationTime.
		f.cluster.Members()[2].Start()
		f.checkStatusAfter(t, minHealthyTime+probeDelay, crashingRange, OK)
		f.crashMember(1, crashingRange).Start()
		f.checkStatusAfter(t, 2*minHealthyTime, crashingRange, Quarantined)
	})
}

func TestQuarantine_RepeatedInterruptionLastsUntilRelease(t *testing.T) {
	runWithQuarantine(t, 3, func(f quarantineFixture) {
		f.crashMember(0, crashingRange).Start()
		f.checkStatusAfter(t, minHealthyTime+probeDelay, crashingRange, OK)

		key := Range{Key: []byte("c")}
		f.crashMember(1, key).Start()
		f.checkStatusAfter(t, 2*probationTime, key, Quarantined)
		f.checkStatusAfter(t, 0, Range{Key: []byte("b")}, OK)

		f.ReleaseAll()
		f.checkStatusAfter(t, 0, key, OK)
	})
}

func TestQuarantine_SingleInterruptionExpires(t *testing.T) {
	runWithQuarantine(t, 3, func(f quarantineFixture) {
		for range 2 {
			f.crashMember(0, crashingRange).Start()
			f.checkStatusAfter(t, minHealthyTime+probeDelay, crashingRange, OK)
			f.checkStatusAfter(t, probationTime, crashingRange, OK)
		}
	})
}

// Removing a crashed member must not cause the next member to crash.
func TestQuarantine_DropsInterruptionOfRemovedMemberOnceAVoterCanBeSpared(t *testing.T) {
	runWithQuarantine(t, 3, func(f quarantineFixture) {
		f.cluster.Remove(f.crashMember(2, crashingRange))
		f.checkStatusAfter(t, 2*minHealthyTime, crashingRange, Quarantined)
		f.checkStatusAfter(t, 0, unrelatedRange, ReadsSuspended)

		replacement := f.cluster.AddLearner(nil)
		time.Sleep(2 * probeDelay)
		f.cluster.Promote(replacement)
		f.checkStatusAfter(t, probeDelay, crashingRange, OK)
	})
}

func TestQuarantine_EvictsOldestInterruption(t *testing.T) {
	q := NewOneShotQuarantine()
	for i := range maxInterruptions + 1 {
		q.blockKeysAfterDisconnect(&cluster.Member{ID: 1}, Range{Key: fmt.Appendf(nil, "k%05d", i)})
	}
	oldest, newest := Range{Key: []byte("k00000")}, Range{Key: []byte("k01000")}
	if q.Len() != maxInterruptions || q.Overlaps(oldest) || !q.Overlaps(newest) {
		t.Errorf("%d ranges are quarantined, want the newest %d", q.Len(), maxInterruptions)
	}
}

func TestQuarantine_Overlaps(t *testing.T) {
	q := NewOneShotQuarantine()
	q.blockKeysAfterDisconnect(&cluster.Member{ID: 1}, crashingRange)
	q.blockKeysAfterDisconnect(&cluster.Member{ID: 1}, unrelatedRange)
	for _, tc := range []struct {
		key, end string
		want     bool
	}{
		{"a", "", false}, {"b", "", true}, {"c", "", true}, {"d", "", false}, {"x", "", true},
		{"a", "b", false}, {"a", "b\x00", true}, {"c", "z", true}, {"d", "e", false}, {"w", "y", true},
		{"a", "\x00", true},
	} {
		if got := q.Overlaps(Range{Key: []byte(tc.key), End: []byte(tc.end)}); got != tc.want {
			t.Errorf("Overlaps([%q, %q)) = %v, want %v", tc.key, tc.end, got, tc.want)
		}
	}
}

func TestQuarantine_RedactsKeyInLog(t *testing.T) {
	var log strings.Builder
	q := NewOneShotQuarantine()
	q.SetLogger(slog.New(slog.NewTextHandler(&log, nil)), func([]byte) string { return "redacted" })
	q.blockKeysAfterDisconnect(&cluster.Member{ID: 1}, Range{Key: []byte("/registry/secrets/default/x")})
	if text := log.String(); !strings.Contains(text, "first_key=redacted ") || strings.Contains(text, "registry") {
		t.Errorf("the key is not redacted: %s", text)
	}
}

func TestQuarantine_ReserveExcludesOverlappingReadsOnOtherMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q := NewOneShotQuarantine()
		tryReserve := func(memberID quorum.MemberID, r Range) bool {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			release, err := q.awaitTurnToRead(ctx, memberID, r)
			if err == nil {
				release()
			}
			return err == nil
		}
		release, err := q.awaitTurnToRead(t.Context(), 1, crashingRange)
		if err != nil {
			t.Fatal(err)
		}
		key := Range{Key: []byte("c")}
		got := []bool{tryReserve(2, key), tryReserve(1, key), tryReserve(2, unrelatedRange)}
		time.AfterFunc(time.Second/2, release)
		got = append(got, tryReserve(2, key))
		if want := []bool{false, true, true, true}; !slices.Equal(got, want) {
			t.Errorf("reserved (overlapping, same member, disjoint, after release) = %v, want %v", got, want)
		}
	})
}
