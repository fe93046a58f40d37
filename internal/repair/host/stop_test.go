package host

import (
	"context"
	"errors"
	"os"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/etcd-parallax/parallax/internal/repair/confirm"
)

func TestStopMember_RequiresTypingTheName(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		m.host.ConfirmOptions = confirm.Options{Input: strings.NewReader("y\ncp1\n")}
		m.refuses(stopOld, confirm.ErrDeclined)
		m.run(stopOld)
	}, debian())
}

func TestStopMember_StaysStoppedAfterReboot(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		m.run(stopOld)
		if m.reboot(); m.runningAs != 0 {
			t.Errorf("etcd runs as %s", m.runningAs)
		}
	})
}

func TestStopMember_ProtectsQuorum(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		m.members[1].InSync = false
		m.refuses(stopOld, errQuorumAtRisk)

		m.members[1].InSync = true
		m.members[0] = Member{ID: 4, InSync: true}
		m.writeData(walIdentity{oldID, clusterID + 1})
		m.refuses(stopOld, errQuorumAtRisk)

		m.members = nil
		m.refuses(stopOld, errQuorumAtRisk)
		m.run(func(ctx context.Context, h *Host) error { return h.StopMember(ctx, oldID, true) })
		m.matchesGolden()
	}, debian())
}

func TestStopMember_StopsMemberOfAccidentalCluster(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		m.writeData(walIdentity{strayID, clusterID + 1})
		m.members[1].InSync = false
		m.run(func(ctx context.Context, h *Host) error { return h.StopMember(ctx, strayID, false) })
		m.replaceMember()
		m.run(rejoin)
	})
}

func TestStopMember_HoldsMemberWithoutData(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		m.crash()
		m.must(os.RemoveAll(m.local.pathUnderRoot(m.dataDir)))
		m.run(stopOld)
		m.isBroken = false
		if m.reboot(); m.runningAs != 0 {
			t.Errorf("etcd runs as %s", m.runningAs)
		}
	}, kubeadm(), debian())
}

func TestStopMember_KeepsEarlierData(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		m.run(stopOld)
		m.writeData(walIdentity{oldID, clusterID})
		m.run(stopOld)

		var want []MovedAsideData
		for _, suffix := range []string{"." + oldID.String(), "." + oldID.String() + ".2"} {
			p := m.movedPaths(suffix)
			m.hasOldData(p)
			want = append(want, MovedAsideData{
				oldID, m.local.pathUnderRoot(p.databasePath()), m.local.pathUnderRoot(p.walDir())})
		}
		overrides := Overrides{DataDir: m.dataDir, WALDir: m.walDir}
		if m.isKubeadm {
			overrides = Overrides{}
		}
		got, err := FindMovedData(t.Context(), m.local.RootDir, 0, overrides)
		if diff := cmp.Diff(want, got); err != nil || diff != "" {
			t.Errorf("FindMovedData: %v (-want +got):\n%s", err, diff)
		}

		// Only the operator knows with which of the two it last ran.
		m.refuses(rollBack, nil)
		m.changesNothing(func() {
			database, err := m.host.HoldForInspection(t.Context(), oldID)
			if err != nil || m.local.pathUnderRoot(database) != want[1].DatabasePath {
				t.Errorf("HoldForInspection = %q, %v; want the newest database", database, err)
			}
		})
	})
}

func TestStopMember_StaleCommandLeavesReplacementAlone(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		m.run(stopOld)
		m.replaceMember()
		m.refuses(rollBack, errNotListed)
		m.run(rejoin)
		m.changesNothing(func() { m.run(stopOld) })
		m.refuses(rollBack, nil)
		m.refuses(inspectOld, nil)
	})
}

func TestStopMember_MovesNoDataUntilPodHasEnded(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		m.isKubeletDown = true
		m.fails(stopOld, errTimeout)

		// A runtime that stops responding does not show that the Pod has ended.
		m.crash()
		m.host.ConfirmOptions = confirm.Options{AssumeYes: true}
		numCalls := 0
		m.before = func(operation string) error {
			if strings.HasPrefix(operation, "crictl") {
				if numCalls++; numCalls > 4 {
					return errors.New("connection refused")
				}
			}
			return nil
		}
		m.fails(stopOld, errTimeout)
		m.hasOldData(m.paths())
		m.matchesGolden()
	}, kubeadm())
}

func TestStopMember_LeavesOtherEtcdAlone(t *testing.T) {
	addProcess := func(m *machine, unit, file string) {
		m.write("/proc/11/cgroup", "0::/system.slice/"+unit+"\n")
		m.write("/proc/11/fd/0", "")
		m.must(os.Symlink(m.local.pathUnderRoot(file), m.local.pathUnderRoot("/proc/11/fd/7")))
	}
	t.Run("the unit has other data", func(t *testing.T) {
		forEach(t, func(_ *testing.T, m *machine) {
			m.write("/other/member/wal/0-0.wal", walSegment(walIdentity{2, clusterID}))
			m.host.DataDir = "/other"
			m.refuses(func(ctx context.Context, h *Host) error { return h.StopMember(ctx, 2, true) }, errOtherEtcd)
		}, debian(), kubeadm())
	})
	t.Run("the unit is not running", func(t *testing.T) {
		forEach(t, func(_ *testing.T, m *machine) {
			m.isUnitUp = false
			m.refuses(stopOld, errOtherEtcd)
		}, debian())
	})
	t.Run("another unit has the database open", func(t *testing.T) {
		forEach(t, func(_ *testing.T, m *machine) {
			addProcess(m, "etcd.service2", m.paths().databasePath())
			m.refuses(stopOld, errOtherEtcd)
		}, wrapper())
	})
	t.Run("the unit has it open", func(t *testing.T) {
		forEach(t, func(_ *testing.T, m *machine) {
			addProcess(m, "etcd.service", m.paths().databasePath())
			m.run(stopOld)
		}, wrapper())
	})
}

func TestHoldForInspection_RefusesRunningMember(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		m.refuses(inspectOld, errRunning)
		m.refuses(backUpOld, errRunning)
	}, debian())
}

// The operator boots with the kernel option systemd.mask, so that etcd stays
// down. The data directory then has to be found without the unit.
func TestHoldForInspection_OutlastsMaskedUnit(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		m.loadState = "masked"
		m.reboot()
		m.run(inspectOld)
		m.refuses(startOld, errMasked)

		m.loadState = "loaded"
		if m.reboot(); m.runningAs != 0 {
			t.Error("etcd started during the boot")
		}
		m.run(startOld)
	}, debian())
}
