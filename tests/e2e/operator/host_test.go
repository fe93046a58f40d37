package operator

import (
	"crypto/rand"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// homeDir is the working directory of all commands. Like all of /var/lib, it is private
// to each host.
const homeDir = "/var/lib/home"

// A host is the machine of one member.
type host struct {
	*cluster.Member
	site *site
	// root contains the directory that commands see as /var/lib.
	root string
	// variables overrides the ETCD_* variables of a layout that uses them.
	variables []string
	// server is the host that the "server:" setting of k3s names, if any.
	server *host
}

func (s *site) addHost(m *cluster.Member) error {
	h := &host{Member: m, site: s, root: m.DataDir}
	s.hosts = append(s.hosts, h)
	m.DataDir = h.path("/var/lib/etcd")
	switch {
	case s.layout.isK3s:
		m.DataDir = h.path(k3sDataDir)
		m.Command = h.k3sCommand
	case s.layout.usesVariables:
		m.Command = h.commandWithVariables
	case s.layout.hasHostileNames:
		m.Name += hostileText
	}
	return os.MkdirAll(h.path(homeDir), 0o700)
}

func (s *site) hostOf(name string) *host {
	i := slices.IndexFunc(s.hosts, func(h *host) bool { return h.Name == name })
	if i < 0 {
		s.Fatalf("there is no member %q", name)
	}
	return s.hosts[i]
}

func (h *host) others() []*host {
	return slices.DeleteFunc(slices.Clone(h.site.hosts), func(other *host) bool { return other == h })
}

// path returns where the test finds the file that commands on h call name.
func (h *host) path(name string) string {
	if !filepath.IsAbs(name) {
		name = filepath.Join(homeDir, name)
	}
	return filepath.Join(h.root, name)
}

// receive copies a file to h.
func (h *host) receive(source, name string) {
	content, err := os.ReadFile(source)
	h.site.must(err, os.MkdirAll(filepath.Dir(h.path(name)), 0o700), os.WriteFile(h.path(name), content, 0o600))
}

// commandWithVariables turns all flags except h.Flags into variables.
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

// launch starts etcd, which may come up with another member ID.
func (h *host) launch(flags ...string) {
	h.ID = 0
	h.Flags = flags
	h.site.must(h.Launch(h.site.Context()))
}

func (h *host) awaitLog(text string) {
	harness.Eventually(h.site.T, h.Name+" to log "+text, func() bool {
		log, err := os.ReadFile(h.LogPath)
		return err == nil && strings.Contains(string(log), text)
	})
}

func (h *host) hasData() bool {
	_, err := os.Stat(h.DBPath())
	return err == nil
}

func (h *host) moveDataAside() {
	if h.hasData() {
		h.site.must(os.Rename(h.DataDir, h.DataDir+"."+rand.Text()))
	}
}

func (h *host) wipe() { h.site.must(h.Kill(), os.RemoveAll(h.DataDir)) }

// forceNewCluster makes a stopped member the only one, and leaves it stopped.
func (h *host) forceNewCluster() {
	h.launch("--force-new-cluster")
	h.site.must(h.site.WaitReady(h.site.Context()), h.site.WaitApplied(h.site.Context()), h.Stop())
}
