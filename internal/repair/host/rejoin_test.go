package host

import (
	"context"
	"os"
	"strings"
	"testing"
)

func TestRejoinMember_UsesTemporaryConfig(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		m.run(stopOld)
		m.replaceMember()
		m.members[1].Name, m.members[2].Name = "$(reboot)\"\nExecStart=", "cp1"
		m.isBroken = true
		m.fails(rejoin, errStartFailed)

		// Neither restore-config nor a reboot may make etcd bootstrap a cluster.
		m.refuses(restore, errTooEarly)
		m.out.Reset()
		m.out.WriteString(m.read(manifestPath) + m.read(dropInPath) +
			m.read("/etc/systemd/system/etcd.service.d/parallax-repair.yaml"))
		m.matchesGolden()
		m.isBroken = false
		if m.reboot(); m.runningAs != learnerID {
			t.Errorf("etcd runs as %s", m.runningAs)
		}
	})
}

func TestRejoinMember_NeedsNoRestartWithSystemd(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		config, numStarts := m.tree("/etc"), m.numStarts
		m.run(stopOld)
		m.replaceMember()
		m.run(rejoin)
		m.hasTree("/etc", config)
		if m.numStarts != numStarts+1 {
			t.Errorf("etcd was started %d times", m.numStarts-numStarts)
		}
	}, debian(), configFile())
}

func TestRejoinMember_NeverStartsVoterWithoutItsData(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		m.refuses(rejoin, errNotListed)
		m.run(stopOld)
		m.replaceMember()
		m.members[0].IsLearner = false
		m.refuses(rejoin, errNotLearner)

		m.members[0].IsLearner = true
		m.run(rejoin)
		m.members[0].IsLearner = false
		m.changesNothing(func() { m.run(rejoin) })
		m.run(func(ctx context.Context, h *Host) error { return h.StopMember(ctx, learnerID, false) })
		m.refuses(rejoin, errNotLearner)
		m.members[0].IsLearner = true
		m.refuses(rejoin, nil)
	})
}

func TestRejoinMember_RefusesOnHostOfAnotherMember(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		m.run(stopOld)
		m.members = append(m.members, Member{ID: learnerID, PeerURLs: []string{ownPeerURL}, IsLearner: true})
		m.refuses(rejoin, errHostOccupied)

		m.members = m.members[1:]
		m.members[2].PeerURLs = []string{"https://10.0.0.4:2380"}
		m.refuses(rejoin, errHostOccupied)

		m.members[2].PeerURLs = []string{ownPeerURL}
		m.writeData(walIdentity{strayID, clusterID + 1})
		m.refuses(rejoin, errHostOccupied)
	})
}

func TestRejoinMember_RequiresCurrentMemberList(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		m.replaceMember()
		m.members[1].InSync, m.members[2].InSync = false, false
		m.refuses(rejoin, nil)
		m.members = nil
		m.refuses(rejoin, nil)
	}, debian())
}

func TestRejoinMember_MovesDataOfRemovedMember(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		m.replaceMember()
		m.run(rejoin)
		m.hasOldData(m.movedPaths("." + oldID.String()))
	})
}

func TestRejoinMember_DistinguishesFailedJoinFromMissingWAL(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		m.run(stopOld)
		m.replaceMember()
		m.write(m.paths().databasePath(), `{"id":2,"peerURLs":["https://10.0.0.2:2380"]}`)
		m.refuses(rejoin, nil)

		m.write(m.paths().databasePath(), "no members")
		if m.run(rejoin); m.read(m.movedPaths(".0").databasePath()) != "no members" {
			t.Error("the database of the failed join was not moved aside")
		}
	})
}

func TestRejoinMember_GivesInstructionsForWrapper(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		rejoinAsConfigured := func(ctx context.Context, h *Host) error { return h.RejoinMember(ctx, learnerID, true) }
		m.refuses(stopOld, errOtherEtcd)
		_, err := m.Run(t.Context(), "systemctl", "stop", "etcd.service")
		m.must(err)
		m.run(stopOld)
		m.replaceMember()
		m.refuses(rejoin, errManualSettings)

		// The operator forgets to change the settings.
		if m.fails(rejoinAsConfigured, errWrongIdentity); m.runningAs != 0 {
			t.Error("the accidental cluster keeps running")
		}
		m.matchesGolden()

		m.run(func(ctx context.Context, h *Host) error { return h.StopMember(ctx, strayID, false) })
		m.write("/etc/default/etcd", debianEnv+"ETCD_INITIAL_CLUSTER_STATE=existing\n"+
			"ETCD_INITIAL_CLUSTER=cp1="+ownPeerURL+",cp2=https://10.0.0.2:2380,cp3=https://10.0.0.3:2380\n")
		m.run(rejoinAsConfigured)
	}, wrapper())
}

func TestRestoreConfig_WaitsUntilRestartIsSafe(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		original, err := os.Stat(m.local.pathUnderRoot(manifestPath))
		m.must(err)
		m.run(stopOld)
		m.refuses(restore, errTooEarly)
		m.replaceMember()
		m.run(rejoin)
		m.refuses(restore, errTooEarly)
		m.members[0].IsLearner, m.members[1].InSync = false, false
		m.refuses(restore, errQuorumAtRisk)

		m.members[1].InSync = true
		if m.run(restore); m.pod != m.files[manifestPath] {
			t.Error("the command ended before etcd had restarted")
		}
		// The same file also has the same owner and extended attributes.
		if restored, err := os.Stat(m.local.pathUnderRoot(manifestPath)); err != nil ||
			!os.SameFile(original, restored) {
			t.Errorf("the manifest is not the original file (error %v)", err)
		}
	}, kubeadm())
}

func TestRestoreConfig_KeepsEditedManifest(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		m.run(stopOld, rollBack)
		m.write(manifestPath, strings.Replace(m.read(manifestPath), "kube-system", "edited", 1))
		m.refuses(restore, errConflictingManifest)
		m.refuses(stopOld, errConflictingManifest)
	}, kubeadm())
}
