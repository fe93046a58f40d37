package simtest

// These tests run the checksums with the whole detector, so that the scan, the key
// comparison and the drain all take part.

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/majority"
)

// simulateAfterScan calls run once the first scan has given each of the old keys a checksum.
func simulateAfterScan(t *testing.T, numMembers int, run func(h *harness, members []*Member)) {
	simulate(t, 1, numMembers, func(h *harness) {
		time.Sleep(recoveryTime)
		require.Equal(t, majority.AllKeys, h.detector.Majority().Status().Checksums)
		run(h, h.cluster.Members())
		time.Sleep(5 * time.Second) // a verification can outlast its response
	}, withOldKeys(t))
}

// readTargetKey returns the value that a retrying client of the first member gets.
func (h *harness) readTargetKey(t *testing.T) string {
	kvs := h.newClient(0).readWithRetries(getRequest(targetKey), 20*time.Second).GetKvs()
	require.Len(t, kvs, 1)
	return string(kvs[0].Value)
}

func TestChecksums_DrainMemberWithoutSpareVoter(t *testing.T) {
	for numMembers, numUp := range map[int]int{3: 2, 5: 3} {
		simulateAfterScan(t, numMembers, func(h *harness, members []*Member) {
			for _, m := range members[numUp:] {
				m.Kill()
			}
			time.Sleep(recoveryTime)
			h.damageTargetKey(members[0])

			assert.Equal(t, intactValue, h.readTargetKey(t))
			assert.Equal(t, []bool{true, false}, []bool{h.isDrained(members[0]), h.isDrained(members[1])})
		})
	}
}

func TestChecksums_LeaveDamagedLastPeerAlone(t *testing.T) {
	simulateAfterScan(t, 3, func(h *harness, members []*Member) {
		members[2].Kill()
		time.Sleep(recoveryTime)
		h.damageTargetKey(members[1])
		members[1].CrashOnRead([]byte(targetKey))

		assert.Equal(t, intactValue, h.readTargetKey(t))
		time.Sleep(time.Minute)
		assert.True(t, members[1].IsRunning())
	})
}

// The member that has skipped a write still has the remembered record, which must not count in its favor.
func TestChecksums_BreakNoTieOverChanges(t *testing.T) {
	simulateAfterScan(t, 3, func(h *harness, members []*Member) {
		members[2].Kill()
		time.Sleep(recoveryTime)
		require.True(t, h.cluster.InjectFault(Fault{onApply: skipPut}, members[0]))
		h.cluster.MoveLeader(members[1])
		conn := h.connectDirectly(members[1])
		require.NoError(t, putDirectly(t.Context(), conn, targetKey, "new"))
		require.NoError(t, putDirectly(t.Context(), conn, otherKey, "new"))
		time.Sleep(time.Minute)

		require.True(t, h.detector.Incident().IsOpen())
		assert.Empty(t, h.tracker.AvoidedMembers())
	})
}

func TestChecksums_DrainNobodyIfMajorityIsCopy(t *testing.T) {
	simulateAfterScan(t, 3, func(h *harness, members []*Member) {
		h.damageTargetKey(members[0], members[2])
		assert.NotEqual(t, intactValue, h.readTargetKey(t))
		time.Sleep(2 * time.Minute)

		findings := h.detector.Incident().Snapshot().Findings
		i := slices.IndexFunc(findings, func(f *divergence.Finding) bool { return f.IsMajorityCopy })
		require.GreaterOrEqual(t, i, 0)
		assert.Equal(t, members[1].ID, findings[i].Remembered[0])
		assert.Empty(t, h.tracker.AvoidedMembers())
	})
}

func TestChecksums_ForgetRecordThatAllVotersContradict(t *testing.T) {
	simulateAfterScan(t, 3, func(h *harness, members []*Member) {
		h.damageTargetKey(members...)
		c := h.newClient(0)
		require.False(t, c.isProtected(getRequest(targetKey)))
		time.Sleep(time.Second)

		assert.True(t, c.isProtected(getRequest(targetKey)))
		assert.Zero(t, h.detector.Majority().Status().Withheld)
		assert.False(t, h.detector.Incident().IsOpen())
	})
}

func TestChecksums_StartOverAfterRestore(t *testing.T) {
	simulateAfterScan(t, 3, func(h *harness, members []*Member) {
		put := func(value string) {
			for range 50 {
				require.NoError(t, putDirectly(t.Context(), h.connectDirectly(members[0]), targetKey, value))
			}
		}
		put("before the backup")
		backup := h.cluster.Backup()
		put("lost")
		put("lost")
		time.Sleep(time.Minute)

		h.cluster.Restore(backup, RestoreOptions{})
		time.Sleep(recoveryTime)
		put("after the restore")
		time.Sleep(time.Minute)
		require.Equal(t, "after the restore", h.readTargetKey(t))
		require.Zero(t, h.detector.Majority().Status().Withheld)
		require.Empty(t, h.tracker.AvoidedMembers())

		// The key has a checksum again, although its revision is lower than in the lost history.
		members[2].Kill()
		time.Sleep(recoveryTime)
		h.damageTargetKey(members[0])
		assert.Equal(t, "after the restore", h.readTargetKey(t))
	})
}

func TestChecksums_AreCurrentAfterFirstScanOfBusyCluster(t *testing.T) {
	keepWriting := func(h *harness) {
		conn := h.connectDirectly(h.cluster.Members()[0])
		h.wg.Go(func() {
			for range 500 {
				if err := putDirectly(t.Context(), conn, otherKey, "busy"); err != nil {
					t.Error(err)
				}
				time.Sleep(10 * time.Millisecond)
			}
		})
	}
	simulate(t, 1, 3, func(h *harness) {
		time.Sleep(recoveryTime)
		assert.Equal(t, majority.AllKeys, h.detector.Majority().Status().Checksums)
	}, withOldKeys(t), keepWriting)
}
