package simtest

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// putThrough writes a new value of key through m, and ignores the result.
func (c *client) putThrough(m *Member, key string) {
	c.sendPut(m, &pb.PutRequest{Key: []byte(key), Value: c.randomValue()})
}

// downMemberNames returns the names of the members that are not running.
func (h *harness) downMemberNames() (names []string) {
	for _, m := range h.cluster.Members() {
		if !m.IsRunning() {
			names = append(names, m.Name)
		}
	}
	return names
}

// expectDown fails the test unless exactly the members in want are down.
func (h *harness) expectDown(t *testing.T, when string, want ...string) {
	t.Helper()
	if got := h.downMemberNames(); !slices.Equal(got, want) {
		t.Errorf("%s: the members that are down are %v, want %v", when, got, want)
	}
}

// restartAfterCrash starts m. Like etcd, it rebuilds its index and so survives
// the reads that made it exit.
func restartAfterCrash(m *Member) {
	m.CrashOnRead()
	m.Start()
}

// supervise restarts m whenever it crashes during the next d, without repairing
// it, and returns the number of crashes.
func supervise(m *Member, d time.Duration) (numCrashes int) {
	for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(time.Second) {
		if !m.IsRunning() {
			numCrashes++
			m.Start()
		}
	}
	return numCrashes
}

// setUpCrashKeys writes 300 keys, and makes every member crash when it reads the
// first or the last one, as after etcd issue 22376. It leaves the detector paused.
func (h *harness) setUpCrashKeys() {
	h.detector.SetPaused(true)
	c := h.newClient(0)
	for i := range 300 {
		c.put(fmt.Sprintf("/k/%03d", i), "v")
	}
	time.Sleep(5 * time.Second)
	for _, m := range h.cluster.Members() {
		m.CrashOnRead([]byte("/k/000"), []byte("/k/299"))
	}
}

func TestFatalRead_ScanCrashesOneMemberAtATime(t *testing.T) {
	simulate(t, 1, 3, func(h *harness) {
		h.setUpCrashKeys()
		h.detector.SetPaused(false)
		for _, m := range h.cluster.Members() {
			time.Sleep(15 * time.Minute)
			h.expectDown(t, "after the scan resumed", m.Name)
			restartAfterCrash(m)
		}
	})
}

func TestFatalRead_ScanStaysOnHoldIfMemberReturnsWithoutKey(t *testing.T) {
	for name, release := range map[string]func(*harness, *Member){
		"the operator resumes": func(h *harness, _ *Member) {
			h.detector.SetPaused(true)
			h.detector.SetPaused(false)
		},
		"the member is replaced": func(h *harness, m *Member) { h.cluster.Remove(m) },
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, 1, 3, func(h *harness) {
				m1 := h.cluster.Members()[0]
				h.setUpCrashKeys()
				h.detector.SetPaused(false)
				time.Sleep(15 * time.Minute) // longer than the hold for a running member that is no suspect
				h.expectDown(t, "after the first scan", "m1")

				h.mustInject("a key lost", m1)
				restartAfterCrash(m1)
				time.Sleep(15 * time.Minute)
				h.expectDown(t, "after m1 returned without a key")
				if held := h.detector.ScanHold().MemberIDs; len(held) != 1 || held[0] != m1.ID {
					t.Errorf("the scan is held for %v, want m1", held)
				}

				release(h, m1)
				h.detector.SetPaused(true) // keeps the scan from beginning another hold
				time.Sleep(10 * time.Second)
				if held := h.detector.ScanHold().MemberIDs; len(held) > 0 {
					t.Errorf("the scan is still held for %v", held)
				}
			})
		})
	}
}

// Once two members have lost the key, they are the majority, and pass their restart checks. The third
// member's index is then the last record of the key's name.
func TestFatalRead_ScanStaysOnHoldIfMajorityLosesKey(t *testing.T) {
	simulate(t, 1, 3, func(h *harness) {
		members := h.cluster.Members()
		h.setUpCrashKeys()
		h.detector.SetPaused(false)
		time.Sleep(time.Minute)
		h.expectDown(t, "after the first scan", "m1")

		loseKey := Fault{corruptNow: func(s *store, _ *rand.Rand) bool {
			s.eraseKey(s.keysByName["/k/000"])
			return true
		}}
		restartWithoutKey := func(m *Member) {
			h.killBetweenReads(m)
			h.cluster.InjectFault(loseKey, m)
			restartAfterCrash(m)
			time.Sleep(15 * time.Minute) // longer than the hold for a running member that is no suspect
			h.expectDown(t, "after "+m.Name+" returned without the key")
		}
		restartWithoutKey(members[0])
		restartWithoutKey(members[1])

		// m3 keeps its index while it is out of reach, although the others are counted without it.
		members[2].SetBlackholed(true)
		time.Sleep(time.Minute)
		restartWithoutKey(members[1])
		members[2].SetBlackholed(false)
		time.Sleep(15 * time.Minute)
		h.expectDown(t, "after m3 was out of reach")

		restartWithoutKey(members[2])
		if held := h.detector.ScanHold().MemberIDs; len(held) > 0 {
			t.Errorf("the scan is held for %v, although no member knows the key anymore", held)
		}
	})
}

func TestFatalRead_ExplainedCrashHoldsNoLaterScan(t *testing.T) {
	simulate(t, 1, 3, func(h *harness) {
		c, m1 := h.newClient(0), h.cluster.Members()[0]
		c.put("k", "v")
		m1.CrashOnRead([]byte("k"))
		time.Sleep(2 * time.Minute)
		h.expectDown(t, "after the scan", "m1")
		restartAfterCrash(m1)
		time.Sleep(2 * time.Minute)

		h.killBetweenReads(m1)
		h.mustInject("a key lost", m1)
		m1.Start()
		if err := h.waitForKeyBlamedOn("k", m1, time.Minute); err != nil {
			t.Error(err)
		}
	})
}

func TestFatalRead_ScanNeedsSpareVoter(t *testing.T) {
	for name, impair := range map[string]func(*harness, *Member){
		"killed":      func(_ *harness, m *Member) { m.Kill() },
		"partitioned": func(_ *harness, m *Member) { m.SetPartitioned(true) },
		"removed":     func(h *harness, m *Member) { h.cluster.Remove(m) },
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, 1, 3, func(h *harness) {
				members := h.cluster.Members()
				h.setUpCrashKeys()
				impair(h, members[2])
				time.Sleep(10 * time.Second)
				h.detector.SetPaused(false)
				time.Sleep(15 * time.Minute)
				if !members[0].IsRunning() || !members[1].IsRunning() {
					t.Error("the scan cost the cluster its quorum")
				}
			})
		})
	}
}

func TestFatalRead_PausesGrow(t *testing.T) {
	simulate(t, 1, 3, func(h *harness) {
		m1 := h.cluster.Members()[0]
		h.newClient(0).put("fatal", "v")
		m1.CrashOnRead([]byte("fatal"))
		supervise(m1, 20*time.Minute)
		if n := supervise(m1, 20*time.Minute); n < 1 || n > 2 {
			t.Errorf("the member crashed %d times in the second 20 minutes, want 1 or 2", n)
		}
	})
}

func TestFatalRead_SampledChecksContinue(t *testing.T) {
	simulate(t, 1, 3, func(h *harness) {
		c, members := h.newClient(0), h.cluster.Members()
		time.Sleep(10 * time.Second)
		members[2].CrashOnRead([]byte("k1"))
		c.put("k1", "v")
		time.Sleep(2 * time.Second)
		h.expectDown(t, "after the sampled read", "m3")

		h.mustInject(faultWrongWrite, members[1])
		c.put("k1", "now")
		time.Sleep(5 * time.Second)
		if keys := h.divergentKeys(); len(keys) != 1 {
			t.Errorf("the divergent keys are %v, want k1", keys)
		}
	}, withoutScan)
}

// A key has diverged on m3, and the otherwise healthy m2 crashes when the scan
// reads that key.
func TestUnreadRange_IsNotReportedConsistent(t *testing.T) {
	simulate(t, 1, 3, func(h *harness) {
		m2 := h.cluster.Members()[1]
		time.Sleep(20 * time.Second)
		h.expectDown(t, "after the first scan", "m2")

		time.Sleep(3 * time.Minute)
		supervise(m2, 3*time.Minute)
		if len(h.allClearEvents()) > 0 {
			t.Errorf("the log reports consistency: %v", h.allClearEvents())
		}
		if state := h.detector.ScanStatus(); state.Verdict == divergence.Consistent {
			t.Errorf("the scan reports consistency: %+v", state)
		}

		restartAfterCrash(m2)
		if err := h.waitForKeyBlamedOn("k1", h.cluster.Members()[2], 5*time.Minute); err != nil {
			t.Errorf("once the key can be read: %v", err)
		}
	}, func(h *harness) {
		members := h.cluster.Members()
		_ = putDirectly(t.Context(), h.connectDirectly(members[0]), "k1", "v")
		time.Sleep(time.Second)
		h.mustInject(faultCorruptValue, members[2])
		members[1].CrashOnRead([]byte("k1"))
	})
}

// The divergent key is overwritten, but other keys have not been read since.
func TestUnreadRange_KeepsIncidentOpen(t *testing.T) {
	simulate(t, 1, 3, func(h *harness) {
		c, members := h.newClient(0), h.cluster.Members()
		c.put("k1", "v")
		time.Sleep(time.Second)
		h.mustInject(faultCorruptValue, members[2])
		c.put("unread", "v")
		if err := h.waitForKeyBlamedOn("k1", members[2], 2*time.Minute); err != nil {
			t.Error(err)
		}
		time.Sleep(10 * time.Second) // The scanner finishes the pass that the incident triggered.
		members[2].CrashOnRead([]byte("unread"))
		c.put("k1", "overwritten")

		if supervise(members[2], 3*time.Minute) == 0 {
			t.Error("no read crashed the member")
		}
		if status := h.incidentStatus(); !status.IsOpen() {
			t.Errorf("the incident was closed while a range was unread: %s", status.summary)
		}
		restartAfterCrash(members[2])
		time.Sleep(5 * time.Minute)
		if status := h.incidentStatus(); status.IsOpen() {
			t.Errorf("the incident is still open after the range was read: %s", status.summary)
		}
	})
}
