package autorepair

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// These scripts create /var/lib/disk. A bind mount of a plain directory has the same device number
// as its parent, so only the mount table reveals it.
const (
	separateFileSystem = "mkdir /var/lib/disk; mount -t tmpfs none /var/lib/disk"
	sameFileSystem     = "mkdir /var/lib/disk"
)

var disks = map[string]string{"separate file system": separateFileSystem, "bind mount": sameFileSystem}

// moveToDisk stops m1, moves the content of dir to a new disk, and mounts the disk on dir.
func (e *environment) moveToDisk(t *testing.T, createDisk, dir string) {
	e.Run(t, fmt.Sprintf(`systemctl stop etcd
		%[1]s
		cp -aT %[2]s /var/lib/disk
		find %[2]s -mindepth 1 -delete
		mount --bind /var/lib/disk %[2]s`, createDisk, dir))
}

func TestRepair_RefusesMountedWALBeforeStop(t *testing.T) {
	t.Parallel()
	for name, createDisk := range disks {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			e := startUnderSystemd(t)
			e.moveToDisk(t, createDisk, "/var/lib/etcd/member/wal")
			e.Run(t, "systemctl start etcd")
			e.diverge(t)
			e.assertMountIsRefused(t, "/var/lib/etcd/member/wal")

			e.Run(t, `systemctl stop etcd
				umount /var/lib/etcd/member/wal
				mv /var/lib/etcd/member/wal /var/lib/wal
				mount --bind /var/lib/disk /var/lib/wal
				echo ETCD_WAL_DIR=/var/lib/wal >>/etc/etcd.env
				systemctl start etcd`)
			e.assertMountIsRefused(t, "/var/lib/wal")
		})
	}
}

func (e *environment) assertMountIsRefused(t *testing.T, mountPoint string) {
	assertUnchanged := e.remember(t, `systemctl show etcd --property=MainPID,ActiveState,DropInPaths
		ls /var/lib/etcd; find /var/lib -maxdepth 2 -path '/var/lib/parallax-repair/*'`)
	out := strings.Join(strings.Fields(e.Run(t, "parallax repair remove --yes 2>&1 || test $? = 3")), " ")
	require.Contains(t, out, mountPoint+" is a mount point")
	require.Contains(t, out, "parallax runbook repair-manual")
	assertUnchanged()

	require.Contains(t, e.nextRepairCommand(t), "--manual", "the check prints the command that is refused")
}

func TestRepair_ReplacesDataOnItsOwnDisk(t *testing.T) {
	t.Parallel()
	for name, createDisk := range disks {
		t.Run(name, func(t *testing.T) {
			if createDisk == sameFileSystem {
				harness.SkipUnlessFull(t)
			}
			t.Parallel()
			e := startUnderSystemd(t)
			e.moveToDisk(t, createDisk, "/var/lib/etcd")
			e.Run(t, "systemctl start etcd")
			e.diverge(t)

			e.runInTerminal(t, e.remove(t), "y")

			// Simulate a reboot, which mounts the disk at its original path.
			e.Run(t, `systemctl stop etcd
				umount /var/lib/etcd
				mount --bind /var/lib/disk /var/lib/etcd
				systemctl start etcd`)
			e.assertRepaired(t)
		})
	}
}
