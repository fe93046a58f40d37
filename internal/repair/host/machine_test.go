package host

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.yaml.in/yaml/v4"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/database"
	"github.com/etcd-parallax/parallax/pkg/launch"
)

const (
	oldID     quorum.MemberID = 0x21ce5b35182b011e // the member that lives on the machine at first
	learnerID quorum.MemberID = 0x8211f1d0f64f3269 // its replacement
	strayID   quorum.MemberID = 0xbad              // the member of a cluster that was bootstrapped by accident
	clusterID                 = 100

	manifestPath  = manifestDir + "/etcd.yaml"
	apiServerPath = manifestDir + "/kube-apiserver.yaml"
	unitPath      = "/lib/systemd/system/etcd.service"
	dropInPath    = "/etc/systemd/system/etcd.service.d/zz-parallax-repair.conf"
	ownPeerURL    = "https://10.0.0.1:2380"
	allPeers      = "cp1=" + ownPeerURL + ",2=https://10.0.0.2:2380,3=https://10.0.0.3:2380"

	apiServerManifest = `metadata: {name: kube-apiserver, labels: {component: kube-apiserver}}
spec: {containers: [{command: [kube-apiserver, --advertise-address=10.0.0.1]}]}
`
)

// A layout is a way of installing etcd.
type layout struct {
	name            string
	isKubeadm       bool
	dataDir, walDir string
	files           map[string]string
}

func (l layout) paths() dataPaths { return dataPaths{l.dataDir + "/member", l.walDir} }

func kubeadm() layout {
	manifest, err := os.ReadFile("testdata/etcd.yaml")
	if err != nil {
		panic(err)
	}
	files := map[string]string{manifestPath: string(manifest), apiServerPath: apiServerManifest}
	return layout{name: "kubeadm", isKubeadm: true, dataDir: "/var/lib/etcd", files: files}
}

const debianEnv = `# ETCD_DATA_DIR=/commented/out
ETCD_DATA_DIR="/var/lib/etcd/default"
ETCD_INITIAL_ADVERTISE_PEER_URLS=https://10.0.0.1:2380
ETCD_INITIAL_CLUSTER=cp1=https://10.0.0.1:2380
ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK=true
DAEMON_ARGS=--name \
cp1
`

func debian() layout {
	return layout{name: "systemd", dataDir: "/var/lib/etcd/default", files: map[string]string{
		unitPath: "[Service]\nExecStart=/usr/bin/etcd $DAEMON_ARGS\n", "/etc/default/etcd": debianEnv,
	}}
}

// configFile has a WAL on another disk.
func configFile() layout {
	return layout{name: "config-file", dataDir: "/data/etcd", walDir: "/wal/etcd", files: map[string]string{
		unitPath: "[Service]\nExecStart=/usr/bin/etcd --config-file /etc/etcd.yaml\n",
		"/etc/etcd.yaml": "name: cp1\ndata-dir: /data/etcd\nwal-dir: /wal/etcd/\n" +
			"experimental-initial-corrupt-check: true\ninitial-advertise-peer-urls: " + ownPeerURL + "\n",
	}}
}

// with returns a layout of the given name, in which one file differs from l.
func (l layout) with(name, path, content string) layout {
	l.name, l.files = name, maps.Clone(l.files)
	l.files[path] = content
	return l
}

// separateWAL is a static Pod whose paths differ from those on the host.
func separateWAL() layout {
	l := kubeadm()
	l.dataDir, l.walDir = "/mnt/disk", "/mnt/disk/log"
	return l.with("separate-wal", manifestPath, strings.NewReplacer(
		" path: /var/lib/etcd", " path: /mnt/disk", "- --name=cp1", "- --wal-dir=/var/lib/etcd/log\n    - --name=cp1",
	).Replace(l.files[manifestPath]))
}

func allLayouts() []layout { return []layout{kubeadm(), separateWAL(), debian(), configFile()} }

// A machine is a directory tree with a simulated kubelet or systemd, which runs
// a simulated etcd. It implements [OS], and fails the test if data is moved
// while etcd could start, or if etcd bootstraps a cluster of its own.
type machine struct {
	layout
	t     *testing.T
	local LocalOS
	host  Host

	// before is called ahead of each operation, which fails if it returns an error.
	before func(operation string) error

	isBroken          bool // etcd exits at once
	isDivergent       bool // etcd fails the corruption check
	isKubeletDown     bool
	canRestartKubelet bool
	loadState         string
	isAPIServerBroken bool
	mayBootstrap      bool
	proxyStatus       string // empty if no proxy responds
	mountPoint        string // a simulated mount, which needs no root

	runningAs quorum.MemberID
	database  *os.File // locked while etcd runs
	numStarts int
	podID     int       // changes whenever the etcd Pod is created
	pod       string    // the manifest of the existing Pod
	changedAt time.Time // when the manifest began to differ from pod
	dropIn    string    // the drop-in that systemd has loaded
	isUnitUp  bool      // systemd restarts etcd
}

// forEach runs test on a new machine of each layout, with a fake clock.
func forEach(t *testing.T, test func(*testing.T, *machine), layouts ...layout) {
	t.Helper()
	if layouts == nil {
		layouts = allLayouts()
	}
	for _, l := range layouts {
		t.Run(l.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { test(t, newMachine(t, l)) })
		})
	}
}

// newMachine returns a machine that runs oldID.
func newMachine(t *testing.T, l layout) *machine {
	m := &machine{layout: l, t: t, local: LocalOS{fastTempDir(t)}, loadState: "loaded"}
	m.host = Host{OS: m, StartTimeout: 2 * time.Minute}
	require.NoError(m.t, os.MkdirAll(m.local.pathUnderRoot("/etc/systemd/system"), 0o755))
	for path, content := range l.files {
		m.write(path, content)
	}
	m.writeData(database.WALIdentity{MemberID: oldID, ClusterID: clusterID})
	m.reboot()
	t.Cleanup(m.kill)
	return m
}

// fastTempDir returns a directory in memory if possible, because the tests call
// fsync many thousands of times.
func fastTempDir(t *testing.T) string {
	dir, err := os.MkdirTemp("/dev/shm", "parallax-test-")
	if err != nil {
		return t.TempDir()
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	return dir
}

// write creates a file with an unusual mode, so that a change of mode shows.
func (m *machine) write(path, content string) {
	m.t.Helper()
	require.NoError(m.t, os.MkdirAll(filepath.Dir(m.local.pathUnderRoot(path)), 0o750))
	require.NoError(m.t, os.WriteFile(m.local.pathUnderRoot(path), []byte(content), 0o640))
}

// replaceWithLink moves a file or directory elsewhere, and leaves a symbolic link to it.
func (m *machine) replaceWithLink(path string) {
	link, target := m.local.pathUnderRoot(path), m.local.pathUnderRoot("/elsewhere")
	require.NoError(m.t, errors.Join(os.Rename(link, target), os.Symlink(target, link)))
}

// read returns the content of a file, or "" if it does not exist.
func (m *machine) read(path string) string {
	content, _ := os.ReadFile(m.local.pathUnderRoot(path))
	return string(content)
}

func walSegment(id database.WALIdentity) string {
	metadata := protowire.AppendVarint([]byte{0x08}, uint64(id.MemberID))
	metadata = protowire.AppendVarint(append(metadata, 0x10), id.ClusterID)
	record := protowire.AppendBytes([]byte("\x08\x01\x10\x07\x1a"), metadata)
	segment := []byte("\x04\x00\x00\x00\x00\x00\x00\x84\x08\x04\x10\x00\x00\x00\x00\x00")
	return string(append(binary.LittleEndian.AppendUint64(segment, uint64(len(record))), record...))
}

func (m *machine) writeData(id database.WALIdentity) {
	m.write(m.paths().walDir()+"/0-0.wal", walSegment(id))
	m.write(m.paths().databasePath(), `"peerURLs" of `+id.MemberID.String())
}

// tree returns the mode and content of everything below dir.
func (m *machine) tree(dir string) map[string]string {
	files := map[string]string{}
	err := filepath.Walk(m.local.pathUnderRoot(dir), func(path string, info fs.FileInfo, err error) error {
		if err == nil {
			path = strings.TrimPrefix(path, m.local.RootDir)
			files[path] = info.Mode().String() + " " + m.read(path)
		}
		return err
	})
	require.NoError(m.t, err)
	return files
}

// crash makes etcd exit, and keeps it from starting until isBroken is reset.
func (m *machine) crash() {
	m.isBroken = true
	m.kill()
}

func (m *machine) kill() {
	if m.runningAs != 0 {
		require.NoError(m.t, m.database.Close())
		m.runningAs = 0
	}
}

func (m *machine) reboot() {
	m.kill()
	m.pod, m.dropIn = m.read(manifestPath), m.read(dropInPath)
	m.podID++
	m.isUnitUp = !m.isKubeadm && m.loadState == "loaded" && !strings.Contains(m.dropIn, "AssertPathExists=!")
	m.tick()
}

// tick does the work of the kubelet, which takes a while to notice a changed
// manifest, or of systemd. Both restart an etcd that has exited.
func (m *machine) tick() {
	if m.isKubeadm && !m.isKubeletDown {
		if manifest := m.read(manifestPath); manifest == m.pod {
			m.changedAt = time.Time{}
		} else if m.changedAt.IsZero() {
			m.changedAt = time.Now()
		} else if time.Since(m.changedAt) >= pollInterval {
			m.kill()
			m.pod, m.changedAt = manifest, time.Time{}
			m.podID++
		}
	}
	if m.runningAs == 0 && !m.isBroken && (m.pod != "" || m.isUnitUp) {
		m.startEtcd()
	}
}

// execStart returns the command that systemd has loaded.
func (m *machine) execStart() string {
	text := m.read(unitPath) + m.dropIn
	return strings.Join(strings.Fields(text[strings.LastIndex(text, "ExecStart=")+len("ExecStart="):]), " ")
}

// directive returns the value of a line in the loaded drop-in.
func (m *machine) directive(name string) string {
	_, value, _ := strings.Cut(m.dropIn, "\n"+name+"=")
	value, _, _ = strings.Cut(value, "\n")
	return value
}

// process returns the arguments and the environment that etcd would get.
func (m *machine) process() (args []string, env map[string]string) {
	if m.isKubeadm {
		process, err := launch.ParseContainer([]byte(m.pod), "etcd")
		require.NoError(m.t, err)
		return process.Args, process.Env
	}
	env = launch.ParseEnvFile([]byte(m.read("/etc/default/etcd") + "\n" + unquote(m.directive("Environment"))))
	for _, name := range strings.Fields(m.directive("UnsetEnvironment")) {
		delete(env, name)
	}
	return strings.Fields(os.Expand(m.execStart(), func(name string) string { return env[name] })), env
}

func (m *machine) startEtcd() {
	args, env := m.process()
	for name := range (launch.Process{Args: args}).EtcdSettings() {
		if env[envVarForFlag(name)] != "" {
			m.t.Errorf("etcd would refuse --%s, because its variable is set", name)
		}
	}
	s := etcdSettings(launch.Process{Args: args, Env: env}.EtcdSettings())
	if path := s["config-file"]; path != "" {
		s = etcdSettings{}
		require.NoError(m.t, yaml.Unmarshal([]byte(m.read(path)), &s))
	}

	id, err := readWALIdentity(m.local, m.paths().walDir())
	require.NoError(m.t, err)
	switch {
	case id.MemberID == oldID && m.isDivergent &&
		(s["experimental-initial-corrupt-check"] == "true" || s["feature-gates"] == "InitialCorruptCheck=true"):
		return
	case id.MemberID != 0:
	case s["initial-cluster-state"] == "existing" && s["initial-cluster"] == allPeers:
		id = database.WALIdentity{MemberID: learnerID, ClusterID: clusterID}
		m.writeData(id)
	default:
		if !m.mayBootstrap {
			m.t.Error("etcd started without data, and bootstrapped a new cluster")
		}
		id = database.WALIdentity{MemberID: strayID, ClusterID: clusterID + 1}
		m.writeData(id)
	}
	m.database, err = m.local.Open(m.paths().databasePath())
	require.NoError(m.t, err)
	require.NoError(m.t, syscall.Flock(int(m.database.Fd()), syscall.LOCK_EX|syscall.LOCK_NB))
	m.runningAs = id.MemberID
	m.numStarts++
}

func (m *machine) MountPointsIn(dir string) ([]string, error) {
	if strings.HasPrefix(m.mountPoint+"/", dir+"/") {
		return []string{m.mountPoint}, nil
	}
	return m.local.MountPointsIn(dir)
}

func (m *machine) Get(_ context.Context, url string) ([]byte, error) {
	if err := m.begin("get " + url); err != nil {
		return nil, err
	}
	isReady := m.read(apiServerPath) != "" && m.runningAs != 0 && !m.isAPIServerBroken
	switch {
	case url == "https://10.0.0.1:6443/readyz" && isReady:
		return []byte("ok"), nil
	case url == "http://127.0.0.1:23791/v1/status" && m.proxyStatus != "":
		return []byte(m.proxyStatus), nil
	}
	return nil, syscall.ECONNREFUSED
}

func (m *machine) begin(operation string) error {
	m.tick()
	if m.before == nil {
		return nil
	}
	return m.before(operation)
}

func (m *machine) Run(ctx context.Context, program string, args ...string) (string, error) {
	command := program + " " + strings.Join(args, " ")
	if err := errors.Join(m.begin(command), ctx.Err()); err != nil {
		return "", err
	}
	if component, ok := strings.CutPrefix(command,
		"crictl pods -q --state ready --namespace kube-system --label component="); ok {
		hasManifest := m.read(manifestDir+"/"+component+".yaml") != ""
		if (component == "etcd" && m.pod != "") || (component != "etcd" && hasManifest) {
			return fmt.Sprintf("pod%03d\n", m.podID), nil
		}
		return "", nil
	}

	switch command {
	case "systemctl show etcd.service --property=" + unitProperties:
		return m.showUnit(), nil
	case "systemctl try-restart kubelet":
		if !m.canRestartKubelet {
			return "", errTimeout
		}
	case fmt.Sprintf("crictl ps -q --pod pod%03d", m.podID):
		return "container\n", nil
	case "crictl stop --timeout 30 container":
		m.crash()
	case fmt.Sprintf("crictl stopp pod%03d", m.podID):
		if m.runningAs != 0 {
			m.t.Error("etcd was killed with its sandbox")
		}
		m.pod = ""
	case "systemctl daemon-reload":
		m.dropIn = m.read(dropInPath)
	case "systemctl stop etcd.service":
		m.isUnitUp = false
		m.kill()
	case "systemctl start --no-block etcd.service":
		m.isUnitUp = m.directive("AssertPathExists") != "!"+dropInPath || m.read(dropInPath) == ""
	default:
		m.t.Fatalf("unexpected command: %s", command)
	}
	return "", nil
}

func (m *machine) showUnit() string {
	if m.loadState != "loaded" {
		return "LoadState=" + m.loadState + "\nActiveState=inactive\n"
	}
	state := "inactive"
	if m.isUnitUp {
		state = "active"
	}
	return fmt.Sprintf("LoadState=loaded\nActiveState=%s\nFragmentPath=%s\n"+
		"DropInPaths=%s\nExecStart={ path=%s ; argv[]=%s ; ignore_errors=no ; pid=0 }\nEnvironment=%s\n"+
		"EnvironmentFiles=/etc/default/etcd (ignore_errors=yes)\n",
		state, unitPath, dropInPath, strings.Fields(m.execStart())[0], m.execStart(), m.directive("Environment"))
}

func query[T any](m *machine, name, path string, f func(string) (T, error)) (result T, err error) {
	if err := m.begin(name + " " + path); err != nil {
		return result, err
	}
	return f(path)
}

func (m *machine) modify(name, path string, f func() error) error {
	if err := m.begin(name + " " + path); err != nil {
		return err
	}
	return f()
}

func (m *machine) Stat(path string) (fs.FileInfo, error) { return query(m, "stat", path, m.local.Stat) }
func (m *machine) Open(path string) (*os.File, error)    { return query(m, "open", path, m.local.Open) }

func (m *machine) ReadDir(path string) ([]fs.DirEntry, error) {
	return query(m, "readdir", path, m.local.ReadDir)
}

// WriteFile leaves a partial file if it fails, as on a full disk.
func (m *machine) WriteFile(path string, content io.Reader, like fs.FileInfo) error {
	if filepath.Dir(path) == manifestDir {
		m.t.Errorf("the kubelet could read a part of %s", path)
	}
	if err := m.begin("write " + path); err != nil {
		return errors.Join(err, m.local.WriteFile(path, io.LimitReader(content, 3), like))
	}
	return m.local.WriteFile(path, content, like)
}

func (m *machine) Mkdir(path string) error {
	return m.modify("mkdir", path, func() error { return m.local.Mkdir(path) })
}

func (m *machine) Rename(from, to string) error {
	return m.modify("rename", from, func() error {
		isLive := func(path string) bool { return path == m.paths().memberDir || path == m.walDir }
		if isLive(from) || isLive(to) {
			assert.Empty(m.t, m.pod, "%s was moved to %s while etcd could start", from, to)
			assert.False(m.t, m.isUnitUp, "%s was moved to %s while etcd could start", from, to)
		}
		if strings.HasPrefix(from, "/wal/") != strings.HasPrefix(to, "/wal/") {
			return syscall.EXDEV
		}
		return m.local.Rename(from, to)
	})
}

func (m *machine) Remove(path string) error {
	return m.modify("remove", path, func() error { return m.local.Remove(path) })
}
