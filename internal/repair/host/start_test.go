package host

import (
	"context"
	"os"
	"testing"
	"time"
)

func TestStartMember_ReportsFailureWithLog(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		m.run(stopOld)
		m.out.Reset()
		m.isDivergent = true
		m.fails(startOld, errStartFailed)
		m.matchesGolden()
		m.run(rollBack)
	}, kubeadm(), debian())
}

func TestStartMember_SucceedsWithoutQuorum(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		m.run(stopOld)
		m.members = nil
		if m.run(startOld); m.runningAs != oldID {
			t.Errorf("etcd runs as %s", m.runningAs)
		}
	}, kubeadm(), debian())
}

func TestStartMember_RefusesToForceNewCluster(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		m.run(stopOld)
		m.write("/etc/default/etcd", debianEnv+"ETCD_FORCE_NEW_CLUSTER=true\n")
		m.refuses(startOld, errForceNewCluster)
	}, debian())
}

func TestStartMember_CopiesOnlyChangedData(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		secondCopy := dataPaths{memberDir: m.dataDir + "/copy." + oldID.String() + ".2"}
		m.run(stopOld, backUpOld, startOld)
		if m.read(secondCopy.databasePath()) != "" {
			t.Error("unchanged data was copied again")
		}

		m.must(m.local.SetModTime(m.paths().databasePath(), time.Now()))
		m.write(secondCopy.memberDir+".part/wal/stale.wal", "left by an interrupted copy")
		m.run(stopOld, startOld)
		m.hasOldData(secondCopy)
		if m.read(secondCopy.walDir()+"/stale.wal") != "" {
			t.Error("the copy contains a file of an earlier attempt")
		}
	})
}

func TestStartMember_LeavesSpaceForEtcd(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		m.run(stopOld)
		m.freeSpace = 100 // enough for the copy, but not twice
		m.refuses(startOld, errNoSpace)
		m.run(func(ctx context.Context, h *Host) error {
			return h.StartMember(ctx, oldID, StartOptions{SkipDataBackup: true})
		})
	}, debian())
}

func TestStartMember_RefusesIncompleteData(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		m.run(stopOld)
		m.must(os.RemoveAll(m.local.pathUnderRoot(m.movedPaths("." + oldID.String()).walDir())))
		m.refuses(startOld, nil)
	})
}

func TestStartMember_DoesNotRestartUnreachableMemberThatKeepsRunning(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		m.members = nil
		m.changesNothing(func() { m.run(rollBack) })
	})
}
