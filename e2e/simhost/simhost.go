// Package simhost simulates the hosts on which etcd members run, so that
// commands that manage a member can be tested without modification.
//
// A host is a directory tree. Every process on the host, including etcd, runs
// in a mount namespace in which that tree replaces /etc/kubernetes,
// /etc/systemd, /run, /var/lib and a few other directories. The rest of the
// file system, the process table and the network are shared with the test.
// Creating the namespace requires root.
//
// The test process plays the parts of systemd and the kubelet. The programs
// systemctl, journalctl and crictl on a host are the test binary, which
// forwards its arguments to the test process. TestMain must therefore call
// [RunFakeProgram] first.
package simhost

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/etcd-parallax/parallax/e2e/binary"
	"github.com/etcd-parallax/parallax/e2e/cluster"
	"github.com/etcd-parallax/parallax/e2e/internal/loopback"
	"github.com/etcd-parallax/parallax/internal/testutil/testkit"
)

// A Platform is the way in which etcd is installed on a host.
type Platform int

const (
	// Systemd runs etcd as the unit etcd.service.
	Systemd Platform = iota
	// Kubeadm runs etcd and the Kubernetes control plane as static Pods.
	Kubeadm
)

// DataDir is etcd's data directory on every host.
const DataDir = "/var/lib/etcd"

const binDir = "/usr/local/bin"

// configDirs lists the private directories that hold configuration.
var configDirs = []string{"/etc/etcd", "/etc/kubernetes", "/etc/systemd", "/run"}

// privateDirs lists the directories of which each host has its own.
var privateDirs = append([]string{"/root", binDir, "/var/lib", "/var/log", "/var/tmp"}, configDirs...)

// A Host is a simulated host with at most one etcd member. Its methods are safe
// for concurrent use.
type Host struct {
	// Name is the host name.
	Name string
	// Address is the host's own loopback address.
	Address string
	// Member is the host's etcd member, or nil if it has none. Start and stop
	// it through the Host, which otherwise mistakes a stop for a crash.
	Member *cluster.Member

	t        testing.TB
	root     string
	platform Platform

	mu    sync.Mutex
	flags []string // etcd's flags as the test has configured them
	// isBroken makes etcd exit with an error as soon as it starts.
	isBroken bool
	systemd  systemdState
	kubelet  kubeletState
	// restarts counts the restarts of each Pod or its container.
	restarts map[string]int
}

// New creates a host without a member, and removes it when the test finishes.
// The host has parallax in its PATH, but not etcdctl.
func New(t testing.TB, name string, platform Platform) *Host {
	t.Helper()
	testkit.RequireProgram(t, "unshare")
	if out, err := exec.CommandContext(t.Context(), "unshare", "--mount", "true").CombinedOutput(); err != nil {
		testkit.MissingPrerequisite(t, "cannot create a mount namespace: %v: %s", err, out)
	}

	// t.TempDir is too long for Unix socket paths, which are limited to 107
	// bytes.
	root, err := os.MkdirTemp("", "host-")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(root) })

	h := &Host{Name: name, t: t, root: root, platform: platform, restarts: map[string]int{}}
	h.Address, err = loopback.Address(2379, 2380)
	if err != nil {
		t.Fatal(err)
	}
	if err := h.createFiles(t.Context()); err != nil {
		t.Fatal(err)
	}
	return h
}

// createFiles creates the host's directories and the script that enters its
// namespace.
func (h *Host) createFiles(ctx context.Context) error {
	parallax, err := binary.Parallax(ctx, false)
	if err != nil {
		return err
	}
	self, err := os.Executable()
	if err != nil {
		return err
	}
	programs := map[string]string{"parallax": parallax, "systemctl": self, "journalctl": self}
	if h.platform == Kubeadm {
		programs["crictl"] = self
	}

	var errs []error
	var script strings.Builder
	// The programs are mounted first, because a private directory may hide
	// their real location.
	for name, source := range programs {
		errs = append(errs, h.WriteFile(binDir+"/"+name, ""))
		fmt.Fprintf(&script, "mount --bind %q %q\n", source, h.Path(binDir+"/"+name))
	}
	// An overlay adds the mount points that the real /etc may not have.
	fmt.Fprintf(&script, "mount -t overlay overlay -o ro,lowerdir=%q:/etc /etc\n", h.Path("/mountpoints/etc"))
	for _, dir := range privateDirs {
		errs = append(errs, os.MkdirAll(h.Path(dir), 0o755), os.MkdirAll(h.Path("/mountpoints"+dir), 0o755))
		fmt.Fprintf(&script, "mount --rbind %q %s\n", h.Path(dir), dir)
	}
	errs = append(errs, os.MkdirAll(h.Path(runtimeUnitDir), 0o755))
	fmt.Fprintf(&script, `test ! -e /usr/bin/etcdctl || mount --bind /dev/null /usr/bin/etcdctl
echo %s >/proc/sys/kernel/hostname
cd /root
exec env -i HOME=/root USER=root TERM="${TERM:-dumb}" PATH=%s:/usr/bin:/bin "$@"`, h.Name, binDir)

	text := "#!/bin/sh\nexec unshare --mount --uts sh -ec '\n" + script.String() + "\n' sh \"$@\"\n"
	return errors.Join(append(errs, os.WriteFile(h.EnterScript(), []byte(text), 0o700))...)
}

// Serve starts the host's systemd and kubelet, which run until the test
// finishes. Call it after the cluster has been started, so that they stop
// before the cluster does.
func (h *Host) Serve() {
	h.t.Helper()
	listener, err := new(net.ListenConfig).Listen(h.t.Context(), "unix", h.Path(socketPath))
	if err != nil {
		h.t.Fatal(err)
	}
	var group sync.WaitGroup
	group.Go(func() { h.serveFakePrograms(listener) })
	if h.platform == Kubeadm && h.Member != nil {
		group.Go(func() { h.runKubelet(h.t.Context()) })
	}
	h.t.Cleanup(func() {
		_ = listener.Close()
		group.Wait()
	})
}

// Path returns the path under which the test can access a file in one of the
// host's private directories.
func (h *Host) Path(path string) string { return filepath.Join(h.root, path) }

// WriteFile creates or replaces a file on the host, along with its directory.
func (h *Host) WriteFile(path, content string) error {
	return errors.Join(
		os.MkdirAll(filepath.Dir(h.Path(path)), 0o755),
		os.WriteFile(h.Path(path), []byte(content), 0o600))
}

// EnterScript returns the path of a script that runs its arguments as a command
// on the host. The script replaces itself with the command, so signals and the
// terminal work as usual.
func (h *Host) EnterScript() string { return h.Path("enter") }

// ConfigFiles returns the mode and the contents of every file in the host's
// configuration directories, by its path on the host.
func (h *Host) ConfigFiles() (map[string]string, error) {
	files := map[string]string{}
	read := func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() || entry.Type() == fs.ModeSocket {
			return err
		}
		info, err := entry.Info()
		if err != nil {
			return err
		}
		var content []byte
		if info.Mode().IsRegular() {
			content, err = os.ReadFile(path)
		}
		files[strings.TrimPrefix(path, h.root)] = info.Mode().String() + "\n" + string(content)
		return err
	}
	for _, dir := range configDirs {
		if err := filepath.WalkDir(h.Path(dir), read); err != nil {
			return nil, err
		}
	}
	return files, nil
}

// Install places m on the host. Call it from [cluster.Options.Prepare], and add
// the host's address to [cluster.Options.ExtraSANs]. The manifest or unit is
// written when the member first starts, and determines its flags from then on.
func (h *Host) Install(m *cluster.Member) {
	h.Member = m
	m.ClientURL = loopback.URL("https", h.Address, 2379)
	m.PeerURL = loopback.URL("http", h.Address, 2380)
	m.DataDir = h.Path(DataDir)
	m.Command = h.etcdCommand
}

// PKIDir returns the directory on the host that holds etcd's certificates.
func (h *Host) PKIDir() string {
	if h.platform == Kubeadm {
		return "/etc/kubernetes/pki/etcd"
	}
	return "/etc/etcd/pki"
}

// InstallCertificate copies a file of the test to the given name in
// [Host.PKIDir], and returns its path on the host.
func (h *Host) InstallCertificate(source, name string) (string, error) {
	content, err := os.ReadFile(source)
	if err != nil {
		return "", err
	}
	path := h.PKIDir() + "/" + name
	return path, h.WriteFile(path, string(content))
}

// etcdCommand implements [cluster.Member.Command]. Except at the first start,
// h.mu is held.
func (h *Host) etcdCommand(etcdPath string, defaultFlags []string) ([]string, error) {
	if h.flags == nil {
		if err := h.installEtcd(etcdPath, defaultFlags); err != nil {
			return nil, err
		}
	}
	if h.isBroken {
		message := "listen tcp " + h.Address + ":2380: bind: address already in use"
		return []string{"sh", "-c", "echo " + message + "; exit 1"}, nil
	}
	configuredCommand := h.unitCommand
	if h.platform == Kubeadm {
		configuredCommand = h.podCommand
	}
	command, err := configuredCommand()
	return append([]string{h.EnterScript(), "env"}, command...), err
}

// installEtcd installs the etcd binary, its certificates and its configuration.
func (h *Host) installEtcd(etcdPath string, flags []string) error {
	script, err := os.ReadFile(h.EnterScript())
	if err != nil {
		return err
	}
	mount := fmt.Sprintf("'\nmount --bind %q %q\n", etcdPath, h.Path(binDir+"/etcd"))
	errs := []error{
		h.WriteFile(binDir+"/etcd", ""),
		os.WriteFile(h.EnterScript(), []byte(strings.Replace(string(script), "'\n", mount, 1)), 0o700),
	}

	certificates := map[string]string{
		"--cert-file": "server.crt", "--key-file": "server.key", "--trusted-ca-file": "ca.crt",
	}
	for _, flag := range flags {
		name, value, hasValue := strings.Cut(flag, "=")
		if !hasValue {
			value = "true"
		}
		if file, ok := certificates[name]; ok {
			value, err = h.InstallCertificate(value, file)
			errs = append(errs, err)
		}
		h.flags = append(h.flags, name+"="+strings.TrimPrefix(value, h.root))
	}

	if h.platform == Kubeadm {
		h.kubelet.wantsRunning = true
		errs = append(errs, h.writeControlPlaneManifests(), h.linkPodLog())
	}
	return errors.Join(append(errs, h.writeConfig())...)
}

// SetFlags adds flags of the form "--name=value" to the manifest or unit, or
// replaces those of the same name. They take effect when etcd next starts.
func (h *Host) SetFlags(flags ...string) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, flag := range flags {
		name, _, _ := strings.Cut(flag, "=")
		h.flags = slices.DeleteFunc(h.flags, func(old string) bool { return strings.HasPrefix(old, name+"=") })
		h.flags = append(h.flags, flag)
	}
	return h.writeConfig()
}

// writeConfig writes the manifest or unit for h.flags. h.mu must be held.
func (h *Host) writeConfig() error {
	slices.Sort(h.flags)
	if h.platform == Kubeadm {
		return h.writeEtcdManifest()
	}
	return h.writeUnit()
}

// SetBroken determines whether etcd fails when it is started.
func (h *Host) SetBroken(isBroken bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.isBroken = isBroken
}

// Start launches etcd with the host's configuration, unless it is running.
func (h *Host) Start() error {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.kubelet.wantsRunning = true
	return h.launch()
}

// launch starts etcd unless it is running. h.mu must be held.
func (h *Host) launch() error {
	if h.Member.Running() {
		return nil
	}
	return h.Member.Launch(context.Background())
}

// Stop stops etcd gracefully. It stays down until it is started, or until its
// manifest changes.
func (h *Host) Stop() error {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.kubelet.wantsRunning = false
	return h.Member.Stop()
}

// Kill is like [Host.Stop], but sends SIGKILL.
func (h *Host) Kill() error {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.kubelet.wantsRunning = false
	return h.Member.Kill()
}

// isEtcdRunning reports whether the host has a member, and that member runs.
func (h *Host) isEtcdRunning() bool { return h.Member != nil && h.Member.Running() }
