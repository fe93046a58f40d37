package simulation

import (
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/shadow/verify"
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

// setUpCrashKeys writes 3,000 keys, and makes every member crash when it reads
// the first or the last one. It returns these two keys.
func (h *harness) setUpCrashKeys(c *client) []string {
	h.detector.SetPaused(true)
	for i := range 3000 {
		c.put(fmt.Sprintf("/k/%04d", i), "v")
	}
	time.Sleep(5 * time.Second)
	for _, m := range h.cluster.Members() {
		m.CrashOnRead([]byte("/k/0000"), []byte("/k/2999"))
	}
	h.detector.SetPaused(false)
	return []string{"/k/0000", "/k/2999"}
}

// Every member exits when it reads one of two keys, as after etcd issue 22376.
func TestQuarantine_FatalKeysNeverCostQuorum(t *testing.T) {
	for name, configure := range map[string]func(*harness){"scrub": func(*harness) {}, "sampled reads": withoutScrub} {
		t.Run(name, func(t *testing.T) {
			simulate(t, 1, 3, func(h *harness) {
				c, members := h.newClient(0), h.cluster.Members()
				keys := h.setUpCrashKeys(c)
				run := func(d time.Duration) {
					for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(10 * time.Second) {
						if h.scrubInterval == 0 {
							c.putThrough(members[2], keys[0])
							c.putThrough(members[2], keys[1])
						}
					}
				}

				run(15 * time.Minute)
				h.expectDown(t, "while the first member stays down", "m1")

				// Reads resume, and the second key stops the next member.
				restartAfterCrash(members[0])
				run(15 * time.Minute)
				h.expectDown(t, "after the first member restarted", "m2")
			}, configure)
		})
	}
}

func TestQuarantine_SecondInterruptionNeedsOperator(t *testing.T) {
	simulate(t, 1, 3, func(h *harness) {
		members := h.cluster.Members()
		// The key must not become fatal in the middle of a round of reads.
		h.detector.SetPaused(true)
		h.newClient(0).put("fatal", "v")
		time.Sleep(time.Second)
		for _, m := range members {
			m.CrashOnRead([]byte("fatal"))
		}
		h.detector.SetPaused(false)
		time.Sleep(2 * time.Minute)
		h.expectDown(t, "after the first read", "m1")

		restartAfterCrash(members[0])
		time.Sleep(4 * time.Minute)
		h.expectDown(t, "before five minutes have passed")
		time.Sleep(2 * time.Minute)
		h.expectDown(t, "after the range was retried", "m2")

		restartAfterCrash(members[1])
		time.Sleep(15 * time.Minute)
		h.expectDown(t, "after the second interruption")

		h.detector.SetPaused(true)
		h.detector.SetPaused(false)
		time.Sleep(2 * time.Minute)
		h.expectDown(t, "after the operator released the range", "m3")
	})
}

// The member that exited is healthy again, but a retry could still cost the
// quorum because of what happened to another member.
func TestQuarantine_HoldsRangeWhileAnotherVoterIsUnhealthy(t *testing.T) {
	for name, impair := range map[string]func(*harness, *Member){
		"killed":      func(_ *harness, m *Member) { m.Kill() },
		"partitioned": func(_ *harness, m *Member) { m.SetPartitioned(true) },
		"removed":     func(h *harness, m *Member) { h.cluster.Remove(m) },
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, 1, 3, func(h *harness) {
				members := h.cluster.Members()
				h.newClient(0).put("fatal", "v")
				time.Sleep(time.Second)
				members[0].CrashOnRead([]byte("fatal"))
				time.Sleep(2 * time.Minute)
				h.expectDown(t, "after the first read", "m1")

				members[0].Start()
				time.Sleep(time.Minute)
				impair(h, members[2])
				time.Sleep(15 * time.Minute)
				if !members[0].IsRunning() {
					t.Error("the range was retried, and the cluster lost its quorum")
				}
			})
		})
	}
}

// A healthy member restarts twice, hours apart, while an otherwise unused key
// is being read. That coincidence must not keep the key from being checked.
func TestQuarantine_UnrelatedRestartsDoNotBlockKey(t *testing.T) {
	simulate(t, 1, 3, func(h *harness) {
		c, members := h.newClient(0), h.cluster.Members()
		c.put("k1", "v")
		time.Sleep(2 * time.Minute)
		interruptions := 0
		for attempt := 0; interruptions < 2 && attempt < 20; attempt++ {
			h.killDuringRead(c, members[2])
			if h.detector.Quarantine().Len() > 0 {
				interruptions++
			}
			members[2].Start()
			time.Sleep(90 * time.Minute)
		}
		if err := h.expectNewFaultIsDetected(c, members[1]); err != nil {
			t.Error(err)
		}
	}, withoutScrub)
}

func TestQuarantine_RemovalIsNotACrash(t *testing.T) {
	simulate(t, 1, 5, func(h *harness) {
		c, members := h.newClient(0), h.cluster.Members()
		time.Sleep(10 * time.Second)
		var log strings.Builder
		h.detector.Quarantine().SetLogger(slog.New(slog.NewTextHandler(&log, nil)), func([]byte) string { return "" })
		removed := members[4]
		removed.SetLatency(900 * time.Millisecond)
		c.putThrough(members[0], "k1")
		time.Sleep(batchWindow + 100*time.Millisecond)
		h.cluster.Remove(removed)
		removed.Kill()

		time.Sleep(5 * time.Second)
		if !strings.Contains(log.String(), "member="+removed.Name) {
			t.Error("no read was in flight when the member was removed")
		}
		if n := h.detector.Quarantine().Len(); n != 0 {
			t.Errorf("%d ranges are still quarantined", n)
		}
	}, withoutScrub)
}

// A key has diverged on m3, and the otherwise healthy m2 crashes when the scrub
// reads that key.
func TestUnreadRange_IsNotReportedConsistent(t *testing.T) {
	simulate(t, 1, 3, func(h *harness) {
		m2 := h.cluster.Members()[1]
		time.Sleep(20 * time.Second)
		h.expectDown(t, "after the first scan", "m2")
		restartAfterCrash(m2)

		time.Sleep(3 * time.Minute)
		h.mu.Lock()
		if len(h.allClearMessages) > 0 {
			t.Errorf("the log reports consistency: %q", h.allClearMessages)
		}
		h.mu.Unlock()
		if state := h.detector.ScrubStatus(); state.Verdict == verify.Consistent {
			t.Errorf("the scrub reports consistency: %s", state.Summary(time.Now()))
		}
		if err := h.waitForKeyBlamedOn("k1", h.cluster.Members()[2], 5*time.Minute); err != nil {
			t.Errorf("after the quarantine: %v", err)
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
		time.Sleep(10 * time.Second) // The scrub finishes the scan that the incident triggered.
		members[1].CrashOnRead([]byte("unread"))
		c.put("unread", "again")
		time.Sleep(5 * time.Second)
		h.expectDown(t, "after the sampled read", "m2")
		restartAfterCrash(members[1])
		time.Sleep(10 * time.Second)
		c.put("k1", "overwritten")

		time.Sleep(3 * time.Minute)
		if status := h.incidentStatus(); !status.IsOpen() {
			t.Errorf("the incident was closed while a range was unread: %s", status.summary)
		}
		time.Sleep(5 * time.Minute)
		if status := h.incidentStatus(); status.IsOpen() {
			t.Errorf("the incident is still open after the range was read: %s", status.summary)
		}
	})
}
