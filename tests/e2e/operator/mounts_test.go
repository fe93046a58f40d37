package operator

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// In the tests of this file, etcd has disks of its own. A mount point cannot be renamed, and is not
// empty, because it contains lost+found.

const (
	dataDisk = "/var/lib/etcd"
	walDisk  = "/var/lib/wal-disk"
	walDir   = walDisk + "/wal"
	// etcdEnvFile stands in for /etc/etcd.env, from which Parallax learns etcd's directories.
	etcdEnvFile = "/var/lib/etcd.env"
)

// inOwnMounts is like [harness.InOwnNetwork], and also gives each host its own /etc/etcd.env.
func inOwnMounts(t *testing.T) bool {
	installPrograms(t) // the child cannot download modules
	if !harness.InOwnNetwork(t) {
		return false
	}
	require.NoError(t, unix.Mount("none", "/etc", "tmpfs", 0, "mode=755"))
	require.NoError(t, os.Symlink(etcdEnvFile, "/etc/etcd.env"))
	return true
}

// startOnDisks starts a cluster whose hosts have a data disk and a WAL disk. The WAL disk is used
// only if hasSeparateWAL is true.
func startOnDisks(t *testing.T, hasSeparateWAL bool) *Operator {
	var mountPoints []string
	unmount := func() {
		for _, dir := range mountPoints {
			_ = unix.Unmount(dir, unix.MNT_DETACH) // the test may have unmounted it already
		}
	}
	var l Layout
	l.Prepare = func(m *cluster.Member) error {
		root := strings.TrimSuffix(m.DataDir, dataDisk)
		for _, dir := range []string{root + dataDisk, root + walDisk} {
			require.NoError(t, os.MkdirAll(dir, 0o700))
			require.NoError(t, unix.Mount("none", dir, "tmpfs", 0, "mode=700"))
			require.NoError(t, os.Mkdir(dir+"/lost+found", 0o700))
			mountPoints = append(mountPoints, dir)
		}
		if hasSeparateWAL {
			m.Command = func(etcd string, flags []string) ([]string, error) {
				return append([]string{etcd, "--wal-dir=" + root + walDir}, flags...), nil
			}
		}
		return nil
	}
	o := Start(t, l)
	t.Cleanup(unmount)
	return o
}

// assertKept fails the test unless exactly one file matches pattern, and it is the file old.
func (o *Operator) assertKept(old os.FileInfo, pattern string) {
	o.Helper()
	paths := o.glob(pattern)
	require.Len(o.T, paths, 1, pattern)
	assert.True(o.T, os.SameFile(old, o.stat(paths[0])), "%s is not the old data", paths[0])
}

func (o *Operator) stat(path string) os.FileInfo {
	o.Helper()
	info, err := os.Stat(path)
	require.NoError(o.T, err)
	return info
}

func TestOperator_RestoresOnOwnDisks(t *testing.T) {
	t.Parallel()
	if !inOwnMounts(t) {
		return
	}
	for name, tc := range map[string]struct{ isKnown, hasSeparateWAL, hasNewHost bool }{
		"known directory":             {isKnown: true},
		"separate WAL":                {isKnown: true, hasSeparateWAL: true},
		"separate WAL, new host":      {isKnown: true, hasSeparateWAL: true, hasNewHost: true},
		"unknown directory":           {},
		"unknown directory, new host": {hasNewHost: true},
	} {
		t.Run(name, func(t *testing.T) {
			o := startOnDisks(t, tc.hasSeparateWAL)
			here := o.hosts()[0]
			o.MakeLeader(here.Member)
			if tc.isKnown {
				settings := fmt.Sprintf("ETCD_LISTEN_CLIENT_URLS=%s\nETCD_DATA_DIR=%s\n", here.ClientURL, dataDisk)
				if tc.hasSeparateWAL {
					settings += "ETCD_WAL_DIR=" + walDir + "\n"
				}
				require.NoError(t, os.WriteFile(here.path(etcdEnvFile), []byte(settings), 0o600))
			}
			here.receive(o.Snapshot(here.Member), backupFile)
			_, err := o.Put(t.Context(), "/after-backup", "unwanted") // AssertHealthy rejects this key
			require.NoError(t, err)
			if tc.hasNewHost {
				o.hosts()[2].removeDisks()
			}
			oldDB, oldWAL := map[*host]os.FileInfo{}, map[*host]os.FileInfo{}
			for _, h := range o.hostsWith((*host).hasData) {
				oldDB[h] = o.stat(h.DBPath())
				if tc.hasSeparateWAL {
					oldWAL[h] = o.stat(h.path(walDir))
				}
			}

			r, _ := o.Report(here.Member, o.typed("check-snapshot --restore-commands "+strconv.Quote(backupFile)))
			require.Equal(t, tc.isKnown, !strings.Contains(o.StepWith(r, report.ActionRestore).Command, "DATA_DIR"))
			v := &visit{Operator: o, here: here, report: r}
			for _, step := range r.NextSteps {
				if strings.Contains(step.Command, "DATA_DIR") {
					here.assertNeedsDataDir(step.Command)
				}
				v.take(step)
				for h := range oldDB {
					require.FileExists(t, h.DBPath(), "etcd would start empty after: %s", step.Text)
				}
				for h := range oldWAL {
					require.NotEmpty(t, o.glob(h.path(walDir+"/*.wal")), "etcd would start empty after: %s", step.Text)
				}
			}

			o.AssertHealthy()
			for h, old := range oldDB {
				o.assertKept(old, filepath.Join(h.DataDir, "member.~1~/snap/db"))
			}
			for h, old := range oldWAL {
				o.assertKept(old, h.path(walDir+".~1~"))
			}
		})
	}
}

// If the mount came back with the next boot, it would cover the restored WAL with the old one.
func TestOperator_RestoresOverMountedWAL(t *testing.T) {
	t.Parallel()
	if !inOwnMounts(t) {
		return
	}
	o := startOnDisks(t, false)
	here := o.hosts()[0]
	wal := filepath.Join(here.DataDir, "member/wal")
	fstab := map[string]string{wal: here.path(walDisk)}
	reboot := func() {
		require.NoError(t, here.Stop())
		for dir, disk := range fstab {
			require.NoError(t, unix.Mount(disk, dir, "", unix.MS_BIND, ""))
		}
		require.NoError(t, here.Start(t.Context()))
	}
	require.NoError(t, here.Stop())
	require.NoError(t, os.CopyFS(here.path(walDisk), os.DirFS(wal)))
	reboot()

	here.receive(o.Snapshot(here.Member), backupFile)
	r, _ := o.Report(here.Member, o.typed("check-snapshot --restore-commands "+strconv.Quote(backupFile)))
	v := &visit{Operator: o, here: here, report: r}
	for _, step := range r.NextSteps {
		if strings.Contains(step.Text, "unmount it and remove it from /etc/fstab") {
			require.NoError(t, unix.Unmount(wal, 0))
			delete(fstab, wal)
		}
		v.take(step)
	}
	reboot()
	o.AssertHealthy()
}

// removeDisks makes h look like a new host, which has none of etcd's directories.
func (h *host) removeDisks() {
	require.NoError(h.o.T, h.Kill())
	for _, dir := range []string{dataDisk, walDisk} {
		require.NoError(h.o.T, unix.Unmount(h.path(dir), unix.MNT_DETACH))
		require.NoError(h.o.T, os.Remove(h.path(dir)))
	}
}

// assertNeedsDataDir checks that line fails without DATA_DIR, and neither creates nor moves a
// directory.
func (h *host) assertNeedsDataDir(line string) {
	h.o.Helper()
	before := h.o.glob(h.path("/var/lib/*/*"))
	c := h.o.Command(h.Member, "unset DATA_DIR; "+line).Run()
	assert.NotZero(h.o.T, c.ExitCode)
	assert.Contains(h.o.T, c.Output, "DATA_DIR: parameter")
	assert.Equal(h.o.T, before, h.o.glob(h.path("/var/lib/*/*")))
}

func TestOperator_RepairsManuallyOnOwnDisk(t *testing.T) {
	t.Parallel()
	if !inOwnMounts(t) {
		return
	}
	o := startOnDisks(t, false)
	h := o.hosts()[2]
	o.damage(h, changeValue)
	oldDB := o.stat(h.DBPath())

	r, _ := o.Report(h.Member, o.typed("check"))
	line := o.StepWith(r, report.ActionRepair).Command
	require.Contains(t, line, "--manual")
	o.remove(h, line)
	require.FileExists(t, h.DBPath(), "etcd would start empty after the removal")
	o.toRejoin[0].Expect(0, `Rename "member" in the data directory`, "Repair complete")

	o.AssertHealthy()
	o.assertKept(oldDB, filepath.Join(h.DataDir, "member.*/snap/db"))
}
