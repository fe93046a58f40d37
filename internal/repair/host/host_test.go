package host

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/database"
	"github.com/etcd-parallax/parallax/internal/testutil"
)

var errInjected = errors.New("injected failure")

// A command calls a Host as one phase of a repair does.
type command func(context.Context, *Host) error

func stopAPIServer(ctx context.Context, h *Host) error  { return h.StopAPIServer(ctx) }
func startAPIServer(ctx context.Context, h *Host) error { return h.StartAPIServer(ctx) }
func restore(ctx context.Context, h *Host) error        { return h.RestoreConfig(ctx) }

func inspect(ctx context.Context, h *Host) error {
	_, err := h.Inspect(ctx)
	return err
}

func stop(ctx context.Context, h *Host) error {
	if state, err := h.Inspect(ctx); err != nil || state.IsStopped {
		return err
	}
	return h.Stop(ctx, []string{"https://10.0.0.2:2379"})
}

func join(ctx context.Context, h *Host) error {
	return awaitStart(ctx, h, learnerID, h.Join(ctx, learnerID, allPeers))
}

func resume(ctx context.Context, h *Host) error {
	return awaitStart(ctx, h, oldID, h.Resume(ctx, oldID, false))
}

func resumeDivergent(ctx context.Context, h *Host) error {
	return awaitStart(ctx, h, oldID, h.Resume(ctx, oldID, true))
}

func awaitStart(ctx context.Context, h *Host, id quorum.MemberID, startErr error) error {
	if startErr != nil {
		return startErr
	}
	return h.AwaitStart(ctx, id, func() bool { return true })
}

// failAll makes every operation that starts with prefix fail.
func (m *machine) failAll(prefix string) {
	m.before = func(operation string) error {
		if strings.HasPrefix(operation, prefix) {
			return errInjected
		}
		return nil
	}
}

func (m *machine) runsAs(want quorum.MemberID) {
	m.t.Helper()
	if m.runningAs != want {
		m.t.Fatalf("etcd runs as %s, want %s", m.runningAs, want)
	}
}

// run runs commands that must succeed.
func (m *machine) run(commands ...command) {
	m.t.Helper()
	for _, c := range commands {
		require.NoError(m.t, c(m.t.Context(), &m.host))
	}
}

// fails runs a command that must fail with the given error, or with any error
// if want is nil.
func (m *machine) fails(c command, want error) {
	m.t.Helper()
	err := c(m.t.Context(), &m.host)
	require.Error(m.t, err, "want %v", want)
	if want != nil {
		require.ErrorIs(m.t, err, want)
	}
}

// refuses is like fails, and also checks that nothing was changed.
func (m *machine) refuses(c command, want error) {
	m.t.Helper()
	m.changesNothing(func() { m.fails(c, want) })
}

func (m *machine) changesNothing(f func()) {
	m.t.Helper()
	before, runningAs, numStarts := m.tree("/"), m.runningAs, m.numStarts
	f()
	m.hasTree("/", before)
	if m.runningAs != runningAs || m.numStarts != numStarts {
		m.t.Error("etcd was stopped or started")
	}
}

func (m *machine) hasTree(dir string, want map[string]string) {
	m.t.Helper()
	if diff := cmp.Diff(want, m.tree(dir)); diff != "" {
		m.t.Fatalf("unexpected files (-want +got):\n%s", diff)
	}
}

// hasOldData checks that the complete data of oldID is at the given paths.
func (m *machine) hasOldData(p dataPaths) {
	m.t.Helper()
	if m.read(p.databasePath()) != `"peerURLs" of `+oldID.String() ||
		m.read(p.walDir()+"/0-0.wal") != walSegment(database.WALIdentity{MemberID: oldID, ClusterID: clusterID}) {
		m.t.Errorf("the member's data is not in %v", p)
	}
}

func (m *machine) movedPaths(suffix string) dataPaths {
	p := dataPaths{memberDir: m.dataDir + "/member" + suffix}
	if m.walDir != "" {
		p.separateWALDir = m.walDir + suffix
	}
	return p
}

// runEveryCommand takes the machine through two abandoned repairs and a
// complete one. It checks that the old data is intact, and that the configuration
// is restored byte for byte. It calls run to perform each command.
func runEveryCommand(m *machine, run func(command)) {
	m.t.Helper()
	original := m.tree("/etc")

	run(stopAPIServer)
	run(stop)
	run(resume)
	run(restore)
	run(startAPIServer)
	m.hasTree("/etc", original)
	m.hasOldData(m.paths())
	m.runsAs(oldID)

	m.isDivergent = true
	m.run(stopAPIServer, stop)
	run(resumeDivergent)
	m.hasOldData(m.paths())
	m.runsAs(oldID)

	run(stop) // This time, etcd runs with temporary settings.
	run(join)
	run(restore)
	m.run(startAPIServer)
	m.hasTree("/etc", original)
	m.hasOldData(m.movedPaths("." + oldID.String()))
	m.runsAs(learnerID)
	if m.dropIn != "" || m.pod != m.files[manifestPath] {
		m.t.Errorf("temporary settings are still loaded:\n%s%s", m.dropIn, m.pod)
	}
}

func TestHost_RepeatedCallChangesNothing(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		runEveryCommand(m, func(c command) {
			m.run(c)
			m.changesNothing(func() { m.run(c) })
		})
	})
}

// A fault is injected before one operation of each command, and the command is
// then run again. This is repeated for every operation.
func TestHost_ContinuesAfterFaultAtAnyOperation(t *testing.T) {
	testutil.SkipIfShort(t)
	for _, fault := range []string{"full disk", "interrupt", "power loss"} {
		for _, l := range allLayouts() {
			t.Run(fault, func(t *testing.T) {
				t.Parallel()
				for n, wasInjected := 1, true; wasInjected && !t.Failed(); n++ {
					wasInjected = false
					forEach(t, func(_ *testing.T, m *machine) {
						runEveryCommand(m, func(c command) { wasInjected = m.runWithFault(c, fault, n) || wasInjected })
					}, l)
				}
			})
		}
	}
}

// runWithFault runs c with a fault before its nth operation, and again if it
// failed. It reports whether c has that many operations.
func (m *machine) runWithFault(c command, fault string, n int) (wasInjected bool) {
	ctx, cancel := context.WithCancel(m.t.Context())
	defer cancel()
	numOperations := 0
	m.before = func(operation string) error {
		// Being interrupted before a read is like being interrupted after it.
		name, _, _ := strings.Cut(operation, " ")
		if fault != "full disk" && slices.Contains([]string{"stat", "open", "readdir"}, name) {
			return nil
		}
		if numOperations++; numOperations == n {
			m.t.Logf("%s before %s", fault, operation)
		}
		switch {
		case numOperations == n && fault == "interrupt":
			cancel()
		case numOperations == n && fault == "full disk":
			return syscall.ENOSPC
		case numOperations >= n && fault == "power loss":
			cancel() // ends the loops that tolerate errors
			return syscall.EIO
		}
		return nil
	}
	err := c(ctx, &m.host)
	m.before = nil
	if err != nil {
		m.tick()
		time.Sleep(time.Minute) // on the fake clock
		m.tick()
		if fault == "power loss" {
			m.reboot()
		}
		m.run(c)
	}
	return numOperations >= n
}

func TestStop_SurvivesReboot(t *testing.T) {
	for _, isWiped := range []bool{false, true} {
		forEach(t, func(_ *testing.T, m *machine) {
			if isWiped {
				m.crash()
				require.NoError(m.t, os.RemoveAll(m.local.pathUnderRoot(m.dataDir)))
			}
			m.run(stop)
			m.isBroken = false
			m.reboot()
			m.runsAs(0)
		})
	}
}

func TestStop_SavesEndpointsOfOtherMembers(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		require.NoError(t, m.host.Stop(t.Context(), []string{"https://cp2:2379", "https://cp3:2379"}))
		assert.Equal(t, "https://cp2:2379,https://cp3:2379\n", m.read(config.RepairEndpointsFile))
	}, kubeadm())
}

func TestHost_CompletesMoveThatWasInterruptedBetweenDataAndWAL(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		moved := m.movedPaths("." + oldID.String())
		m.failAll("rename " + m.walDir)
		m.fails(stop, errInjected)
		m.failAll("rename " + moved.memberDir)
		m.run(stop)
		m.hasOldData(moved)

		m.fails(resume, errInjected)
		m.before = nil
		m.run(resume)
		m.hasOldData(m.paths())
	}, configFile())
}

func TestStop_MovesNoDataThatIsStillOpen(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		m.crash()
		db, err := m.local.Open(m.paths().databasePath())
		require.NoError(t, err)
		defer db.Close()
		require.NoError(t, syscall.Flock(int(db.Fd()), syscall.LOCK_EX))

		require.ErrorContains(t, stop(t.Context(), &m.host), "a process still has")
		m.hasOldData(m.paths())
	}, debian())
}

func TestJoin_KeepsDataThatLearnerHasReceived(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		m.run(stop, join)
		m.crash()
		data := m.tree(m.dataDir)
		require.NoError(t, m.host.Join(t.Context(), learnerID, allPeers))
		m.hasTree(m.dataDir, data)
	}, debian())
}

func TestStop_KeepsEarlierData(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		first, second := m.movedPaths("."+oldID.String()), m.movedPaths("."+oldID.String()+".2")
		m.run(stop)
		m.writeData(database.WALIdentity{MemberID: oldID, ClusterID: clusterID})
		m.run(stop)
		m.hasOldData(first)
		m.hasOldData(second)

		database, walDir, err := m.host.OldData(t.Context(), oldID)
		require.NoError(t, err)
		assert.Equal(t, second.databasePath(), database)
		assert.Equal(t, second.walDir(), walDir)
		if database, _, err := m.host.OldData(t.Context(), learnerID); database != "" || err != nil {
			t.Errorf("OldData() = %q, %v for another member; want nothing", database, err)
		}
	})
}

func TestStop_MovesNoDataUntilPodHasEnded(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		m.isKubeletDown = true
		m.fails(stop, errTimeout)
		m.refuses(restore, nil)

		// A runtime that stops responding does not show that the Pod has ended.
		m.crash()
		m.failAll("crictl")
		m.fails(func(ctx context.Context, h *Host) error { return h.Stop(ctx, nil) }, errTimeout)
		m.hasOldData(m.paths())
	}, kubeadm())
}

func TestStop_EndsPodThatKubeletIgnores(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		m.isKubeletDown, m.canRestartKubelet = true, true
		m.run(stop)
		m.runsAs(0)
		m.hasOldData(m.movedPaths("." + oldID.String()))
	}, kubeadm())
}

func TestHost_NeverStartsVoterWithoutItsData(t *testing.T) {
	for name, lostPath := range map[string]func(dataPaths) string{
		"database is lost": dataPaths.databasePath, "WAL is lost": dataPaths.walDir,
	} {
		t.Run(name, func(t *testing.T) {
			forEach(t, func(_ *testing.T, m *machine) {
				m.run(stop)
				require.NoError(m.t, os.RemoveAll(m.local.pathUnderRoot(lostPath(m.movedPaths("."+oldID.String())))))
				m.refuses(resume, nil)
				m.refuses(restore, nil)
			})
		})
	}
	t.Run("member has joined before", func(t *testing.T) {
		forEach(t, func(_ *testing.T, m *machine) {
			m.run(stop, join, stop)
			m.refuses(join, nil)
		})
	})
	t.Run("another WAL is in the way", func(t *testing.T) {
		forEach(t, func(t *testing.T, m *machine) {
			m.run(stop)
			m.write(m.walDir+"/0-0.wal", walSegment(database.WALIdentity{MemberID: strayID}))
			require.ErrorContains(t, resume(t.Context(), &m.host), "in the way")
		}, configFile())
	})
	t.Run("another member is running", func(t *testing.T) {
		forEach(t, func(t *testing.T, m *machine) {
			require.ErrorContains(t, m.host.Resume(t.Context(), strayID, false), "in the way")
		}, debian())
	})
	t.Run("other data is in the way", func(t *testing.T) {
		forEach(t, func(_ *testing.T, m *machine) {
			m.run(stop)
			m.writeData(database.WALIdentity{MemberID: strayID, ClusterID: clusterID + 1})
			m.refuses(resume, nil)
		})
	})
}

func TestJoin_KeepsTemporaryConfigUntilMemberHasData(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		m.run(stop)
		m.isBroken = true
		m.fails(join, nil)
		m.refuses(restore, nil)
		m.isBroken = false
		m.reboot()
		m.runsAs(learnerID)

		got := m.read(manifestPath) + m.read(dropInPath) + m.read(filepath.Dir(dropInPath)+"/parallax-repair.yaml")
		path := "testdata/join-" + m.name + ".txt"
		testutil.Golden(t, path, got)
	}, kubeadm(), debian(), configFile())
}

func TestJoin_DistinguishesFailedJoinFromUnidentifiedData(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		m.run(stop)
		m.write(m.paths().walDir()+"/0-0.wal", "damaged")
		m.refuses(join, nil)

		require.NoError(m.t, os.RemoveAll(m.local.pathUnderRoot(m.paths().walDir())))
		m.write(m.paths().databasePath(), `{"id":2,"peerURLs":["https://10.0.0.2:2380"]}`)
		m.refuses(join, nil)

		m.write(m.paths().databasePath(), strings.Repeat("keys", maxFileSize))
		m.refuses(join, nil)

		unused := "no members" + strings.Repeat("\x00", 16<<20) // bbolt preallocates this much
		m.write(m.paths().databasePath(), unused)
		if m.run(join); m.read(m.movedPaths(".0").databasePath()) != unused {
			t.Error("the database of the failed join was not moved aside")
		}
	})
}

func TestResume_DisablesCorruptionCheckInCopyOfConfigFile(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		m.run(stop, resumeDivergent)
		copied := m.tree("/etc")[filepath.Dir(dropInPath)+"/parallax-repair.yaml"]
		assert.Contains(t, copied, "corrupt-check: false\n", "etcd needs a boolean")
		mode, _, _ := strings.Cut(m.tree("/etc")["/etc/etcd.yaml"], " ")
		assert.Contains(t, copied, mode, "the same users may read the copy")
	}, configFile())
}

func TestAwaitStart_StopsAccidentalCluster(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		m.run(stop)
		m.mayBootstrap = true
		m.fails(func(ctx context.Context, h *Host) error {
			return awaitStart(ctx, h, learnerID, h.Join(ctx, learnerID, "cp1="+ownPeerURL))
		}, nil)
		m.reboot()
		m.runsAs(0)
		m.run(join)
		m.runsAs(learnerID)
	})
}

func TestAwaitStart_WaitsForWALOfJoiningMember(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		m.write(m.paths().databasePath(), "no members")
		require.NoError(t, os.RemoveAll(m.local.pathUnderRoot(m.paths().walDir())))
		m.write(m.paths().walDir()+"/0.tmp", "")
		time.AfterFunc(1100*time.Millisecond, func() { m.writeData(database.WALIdentity{MemberID: learnerID}) })
		require.NoError(t, awaitStart(t.Context(), &m.host, learnerID, nil))
	}, debian())
}

func TestAwaitStart_ReportsFailure(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		m.fails(func(ctx context.Context, h *Host) error {
			return h.AwaitStart(ctx, oldID, func() bool { return false })
		}, errTimeout)

		m.run(stop)
		m.isDivergent = true
		err := resume(t.Context(), &m.host)
		if assert.Error(t, err) {
			assert.Contains(t, err.Error(), "journalctl", "the error must say where the log is")
			assert.NotErrorIs(t, err, errTimeout)
		}
		m.run(resumeDivergent)
	}, kubeadm(), debian())
}

func TestRestoreConfig_RestartsOnlyStaticPod(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		m.run(stop, join)
		numStarts := m.numStarts
		m.run(restore)
		if restarted := m.numStarts > numStarts; restarted != m.isKubeadm {
			t.Errorf("restarted = %t, want %t", restarted, m.isKubeadm)
		}
	})
}

func TestHost_KeepsEditedManifest(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		m.run(stopAPIServer, stop, join)
		m.write(apiServerPath, "written by kubeadm upgrade")
		m.refuses(startAPIServer, errConflictingManifest)

		m.write(manifestPath, strings.Replace(m.read(manifestPath), "kube-system", "edited", 1))
		m.refuses(restore, errConflictingManifest)
		m.refuses(stop, errConflictingManifest)
	}, kubeadm())
}

func TestStartAPIServer_WaitsUntilReady(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		if m.run(stopAPIServer); m.read(apiServerPath) != "" {
			t.Error("the kubelet still has the manifest of kube-apiserver")
		}
		m.isAPIServerBroken = true
		m.fails(startAPIServer, errTimeout)
		m.fails(startAPIServer, errTimeout) // The manifest is already back.
		m.isAPIServerBroken = false
		m.run(startAPIServer)
	}, kubeadm())
}

func TestStopAPIServer_RefusesPodThatCannotBeObserved(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		require.ErrorContains(t, m.host.CheckAPIServerStop(t.Context()), "lacks the label")
		m.refuses(stopAPIServer, nil)
	}, kubeadm().with("no label", apiServerPath, "metadata: {name: kube-apiserver}\n"))
}

func TestStopAPIServer_DoesNothingUnlessBothAreStaticPods(t *testing.T) {
	etcdOnly := kubeadm()
	delete(etcdOnly.files, apiServerPath)
	forEach(t, func(_ *testing.T, m *machine) {
		m.changesNothing(func() { m.run(stopAPIServer) })
		m.changesNothing(func() { m.run(startAPIServer) })
		require.NoError(m.t, m.host.CheckAPIServerStop(m.t.Context()))
		require.NoError(m.t, m.host.ProbeAPIServer(m.t.Context()))
	}, etcdOnly, debian().with("systemd", apiServerPath, apiServerManifest))
}

func TestProbeAPIServer_ReportsFailureAndChangesNothing(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		m.changesNothing(func() {
			require.NoError(t, m.host.CheckAPIServerStop(t.Context()))
			require.NoError(t, m.host.ProbeAPIServer(t.Context()))
			m.isAPIServerBroken = true
			require.ErrorContains(t, m.host.ProbeAPIServer(t.Context()), "/readyz")
		})
	}, kubeadm())
}
