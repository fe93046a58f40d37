package host

import (
	"maps"
	"strings"
	"testing"
)

func TestLoadEtcd_FindsData(t *testing.T) {
	manifest := kubeadm().files[manifestPath]
	withFile := func(l layout, name, path, content string) layout {
		l.name, l.files = name, maps.Clone(l.files)
		l.files[path] = content
		return l
	}
	mounted := withFile(kubeadm(), "volume", manifestPath, strings.NewReplacer(
		" path: /var/lib/etcd", " path: /mnt/disk", "- --name=cp1", "- --wal-dir=/var/lib/etcd/log\n    - --name=cp1",
	).Replace(manifest))
	mounted.dataDir, mounted.walDir = "/mnt/disk", "/mnt/disk/log"

	defaultDir := withFile(debian(), "default", "/etc/default/etcd", "ETCD_NAME=cp1\n")
	defaultDir.dataDir = "/cp1.etcd"

	shell := withFile(debian(), "shell", unitPath,
		`ExecStart=/bin/bash -c GOMAXPROCS=$(nproc) /usr/bin/etcd --wal-dir="${ETCD_DATA_DIR}/log"`)
	shell.walDir = shell.dataDir + "/log"

	forEach(t, func(t *testing.T, m *machine) {
		etcd, err := m.host.loadEtcd(t.Context())
		m.must(err)
		if etcd.data.livePaths != m.paths() || etcd.data.liveWALIdentity != (walIdentity{oldID, clusterID}) {
			t.Errorf("found %v in %v, want %s in %v", etcd.data.liveWALIdentity, etcd.data.livePaths, oldID, m.paths())
		}
		if isManual := m.name == "shell" || m.name == "wrapper"; isManual != (etcd.manualReason != "") {
			t.Errorf("manualReason = %q", etcd.manualReason)
		}
	}, mounted, defaultDir, shell, wrapper(), withFile(wrapper(), "wrapper", "/etc/default/etcd", ""))
}

func TestReadExecStart_PreservesQuotesAndSpecifiers(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		m.write("/override.conf", "[Service]\nExecStart=\nExecStart=/usr/bin/etcd\\\n--name \"a %H\" \\\n"+
			"# --old\n--last \\\n\nRestart=always\n")
		u := &systemdUnit{sys: m, properties: map[string][]string{
			"FragmentPath": {unitPath}, "DropInPaths": {"/override.conf /deleted.conf"},
		}}
		m.must(u.readExecStart())
		if want := `/usr/bin/etcd --name "a %H"  --last`; u.execStart != want || u.manualReason != "" {
			t.Errorf("got %q (%s), want %q", u.execStart, u.manualReason, want)
		}
	}, debian())
}
