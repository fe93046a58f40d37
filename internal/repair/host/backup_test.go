package host

import (
	"os"
	"strings"
	"testing"

	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
)

func TestBackUpMember_RefusesSymbolicLink(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		m.crash()
		m.write("/root/secret", "secret")
		m.must(os.Symlink(m.local.pathUnderRoot("/root/secret"),
			m.local.pathUnderRoot(m.paths().memberDir+"/snap/link")))
		m.refuses(backUpOld, errUnsafeSource)
	}, debian())
}

func TestBackUpMember_RefusesFileReplacedDuringCopy(t *testing.T) {
	forEach(t, func(_ *testing.T, m *machine) {
		m.crash()
		m.write("/root/secret", "secret")
		file := m.paths().memberDir + "/snap/file"
		m.write(file, "data")
		m.before = func(operation string) error {
			if operation == "open "+file {
				m.must(os.Remove(m.local.pathUnderRoot(file)))
				m.must(os.Symlink(m.local.pathUnderRoot("/root/secret"), m.local.pathUnderRoot(file)))
			}
			return nil
		}
		m.fails(backUpOld, errUnsafeSource)
	}, debian())
}

func TestBackUpMember_WritesOnlyInsideDataDir(t *testing.T) {
	if os.Geteuid() != 0 {
		testkit.MissingPrerequisite(t, "only root can give the data directory to another user")
	}
	forEach(t, func(_ *testing.T, m *machine) {
		const etcdUser = 1234
		m.crash()
		m.must(os.Chown(m.local.pathUnderRoot(m.dataDir), etcdUser, etcdUser))
		m.write("/etc/cron.d/job", "")
		before := m.tree("/etc")
		snapDir := m.dataDir + "/copy." + oldID.String() + ".part/snap"
		m.before = func(operation string) error {
			if strings.HasPrefix(operation, "write "+snapDir) {
				m.must(os.Remove(m.local.pathUnderRoot(snapDir)))
				m.must(os.Symlink(m.local.pathUnderRoot("/etc/cron.d"), m.local.pathUnderRoot(snapDir)))
			}
			return nil
		}
		m.fails(backUpOld, nil)
		m.hasTree("/etc", before)
	}, debian())
}

func TestBackUpMember_PreservesSignOfUncleanShutdown(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		m.crash()
		m.write(m.paths().walDir()+"/0.tmp", "preallocated")
		m.run(backUpOld)
		info, err := m.local.Stat(m.dataDir + "/copy." + oldID.String() + "/wal/0.tmp")
		if err != nil || info.Size() != 0 {
			t.Errorf("Stat() = %v, %v; want an empty file", info, err)
		}
		m.changesNothing(func() { m.run(backUpOld) })
	}, debian(), configFile())
}
