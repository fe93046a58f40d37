package operator

import (
	"crypto/rand"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// Like all of /var/lib, these directories are private to each host.
const (
	homeDir          = "/var/lib/home" // the working directory of all commands
	defaultRepairDir = "/var/lib/parallax-repair"
)

// A host is the simulated machine that one member runs on.
type host struct {
	*cluster.Member
	o *Operator
	// root contains the directory that commands see as /var/lib.
	root string
	// variables holds NAME=value pairs that override etcd's environment if Layout.usesVariables is
	// set.
	variables []string
	// shellVariables holds the NAME=value pairs that the operator has set in this host's shell.
	shellVariables []string
	// server is the host that the "server:" setting of k3s names, if any.
	server *host

	// isDamaged is set when a test corrupts the member's data, and cleared when the data is
	// replaced.
	isDamaged bool
	// isUnlisted keeps the member out of --endpoints.
	isUnlisted bool
	// fixAccess is set by a test that has made a running member unreachable for Parallax, for
	// example with an expired certificate. Calling it undoes the fault.
	fixAccess func()
	// fixDisk is set by a test that has slowed down the member's disk. Calling it undoes the fault.
	fixDisk func()
	// isDataLost is true once the operator has tried to start the member, and has found no data.
	isDataLost bool
}

// addHost creates the host for a new member, and configures the member for the layout. It is the
// cluster's Prepare hook.
func (o *Operator) addHost(m *cluster.Member) error {
	h := &host{Member: m, o: o, root: m.DataDir}
	o.hostOf[m] = h
	m.DataDir = h.path("/var/lib/etcd")
	switch {
	case o.layout.isK3s:
		m.DataDir = h.path(k3sDataDir)
		m.Command = h.k3sCommand
	case o.layout.usesVariables:
		m.Command = h.commandWithVariables
	case o.layout.hasHostileNames:
		m.Name += hostileText
	case o.layout.Prepare != nil:
		require.NoError(o.T, o.layout.Prepare(m))
	}
	return os.MkdirAll(h.path(homeDir), 0o700)
}

func (o *Operator) hosts() []*host { return o.hostsWith(func(*host) bool { return true }) }

func (o *Operator) hostsWith(matches func(*host) bool) (hosts []*host) {
	for _, m := range o.Members {
		if matches(o.hostOf[m]) {
			hosts = append(hosts, o.hostOf[m])
		}
	}
	return hosts
}

// hostAt returns the host, possibly a lost one, whose peer URL is in peerURLs, or nil.
func (o *Operator) hostAt(peerURLs []string) *host {
	for _, h := range append(o.hosts(), o.gone...) {
		if slices.Contains(peerURLs, h.PeerURL) {
			return h
		}
	}
	return nil
}

func (h *host) others() []*host { return h.o.hostsWith(func(other *host) bool { return other != h }) }

func (h *host) hasWrongData() bool { return h.isDamaged }

// mustRun runs line on h and returns its output. It fails the test unless the exit code is 0.
func (h *host) mustRun(line string) string {
	h.o.Helper()
	return h.o.Command(h.Member, line).Expect(0).Output
}

// path translates a file name as commands on h see it into a path that the test can open. Relative
// names are resolved against homeDir.
func (h *host) path(name string) string {
	if !filepath.IsAbs(name) {
		name = filepath.Join(homeDir, name)
	}
	return filepath.Join(h.root, name)
}

// receive copies the test's file source to name on h.
func (h *host) receive(source, name string) {
	content, err := os.ReadFile(source)
	require.NoError(h.o.T, err)
	require.NoError(h.o.T, os.MkdirAll(filepath.Dir(h.path(name)), 0o700))
	require.NoError(h.o.T, os.WriteFile(h.path(name), content, 0o600))
}

// commandWithVariables is a [cluster.Member.Command] that configures etcd through the environment.
// For example, --data-dir=x becomes ETCD_DATA_DIR=x. Only h.Flags stay on the command line.
func (h *host) commandWithVariables(etcd string, flags []string) ([]string, error) {
	command := []string{"env"}
	for _, flag := range flags[:len(flags)-len(h.Flags)] {
		name, value, hasValue := strings.Cut(strings.TrimPrefix(flag, "--"), "=")
		if !hasValue {
			value = "true"
		}
		command = append(command, "ETCD_"+strings.ToUpper(strings.ReplaceAll(name, "-", "_"))+"="+value)
	}
	return slices.Concat(command, h.variables, []string{etcd}, h.Flags), nil
}

// launch replaces h.Flags and starts etcd without waiting for it. The member may come up with a new
// ID, so launch clears the ID for WaitReady to rediscover.
func (h *host) launch(flags ...string) {
	h.ID = 0
	h.Flags = flags
	require.NoError(h.o.T, h.Launch(h.o.Context()))
}

func (h *host) awaitLog(text string) {
	harness.Eventually(h.o.T, h.Name+" to log "+text, func() bool { return strings.Contains(h.log(), text) })
}

func (h *host) log() string {
	log, err := os.ReadFile(h.LogPath)
	require.NoError(h.o.T, err)
	return string(log)
}

func (h *host) hasData() bool {
	_, err := os.Stat(h.DBPath())
	return err == nil
}

// moveDataAside renames "member" in the data directory, and any separate WAL directory, so that etcd
// starts empty.
func (h *host) moveDataAside() {
	h.isDamaged = false
	for _, dir := range []string{filepath.Join(h.DataDir, "member"), h.DataDir + "-wal"} {
		if err := os.Rename(dir, dir+"."+rand.Text()); !os.IsNotExist(err) {
			require.NoError(h.o.T, err)
		}
	}
}

// forceNewCluster runs a stopped member once with --force-new-cluster, which drops all other
// members from its member list, and stops it again.
func (h *host) forceNewCluster() {
	h.launch("--force-new-cluster")
	require.NoError(h.o.T, h.o.WaitReady(h.o.Context()))
	require.NoError(h.o.T, h.o.WaitApplied(h.o.Context()))
	require.NoError(h.o.T, h.Stop())
}
