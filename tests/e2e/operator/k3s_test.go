package operator

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// This file models how k3s manages etcd (pkg/etcd/etcd.go in k3s-io/k3s). k3s itself is
// never run.

const (
	k3sDataDir = "/var/lib/rancher/k3s/server/db/etcd"
	k3sTLSDir  = "/var/lib/rancher/k3s/server/tls/etcd"
	k3sConfig  = `data-dir: %[1]s
listen-client-urls: %[2]s
client-transport-security:
  cert-file: %[3]s/server-client.crt
  key-file: %[3]s/server-client.key
  trusted-ca-file: %[3]s/server-ca.crt
`
)

// installK3s leaves the first server without a "server:" setting.
func (s *site) installK3s() {
	for _, h := range s.hosts {
		h.receive(s.certificates["cacert"], k3sTLSDir+"/server-ca.crt")
		h.receive(s.certificates["cert"], k3sTLSDir+"/client.crt")
		h.receive(s.certificates["key"], k3sTLSDir+"/client.key")
	}
	for _, h := range s.hosts[1:] {
		h.server = s.hosts[0]
	}
}

// k3sCommand writes etcd's configuration into the data directory, and moves /metrics off
// the client port.
func (h *host) k3sCommand(etcd string, flags []string) ([]string, error) {
	config := fmt.Appendf(nil, k3sConfig, k3sDataDir, h.ClientURL, k3sTLSDir)
	err := errors.Join(os.MkdirAll(h.DataDir, 0o700), os.WriteFile(filepath.Join(h.DataDir, "config"), config, 0o600))
	httpURL := strings.TrimSuffix(h.ClientURL, "79") + "78"
	return append([]string{etcd, "--listen-client-http-urls=" + httpURL}, flags...), err
}

// perform has the effect of a call that [fakeProgram] has recorded.
func (h *host) perform(call string) {
	command, snapshot, _ := strings.Cut(call, " --cluster-reset-restore-path=")
	switch {
	case !h.site.layout.isK3s:
		h.site.Fatalf("%s: the host has neither k3s nor a unit for etcd", call)
	case command == "systemctl disable --now k3s":
		h.site.must(h.Stop())
	case command == "systemctl enable --now k3s":
		h.startK3s()
	case command == "k3s server --cluster-reset":
		h.resetK3s(snapshot)
	default:
		h.site.Fatalf("%s: unknown command", call)
	}
}

func (h *host) startK3s() {
	if h.hasData() {
		h.launch()
		return
	}
	h.Name += "-" + strings.ToLower(rand.Text()[:8])
	if h.server == nil {
		h.site.must(h.BootstrapNewCluster(h.site.Context(), ""))
		return
	}

	s := h.site
	var added *clientv3.MemberAddResponse
	s.retry("the addition of "+h.Name, func(ctx context.Context) (err error) {
		added, err = h.server.Client().MemberAddAsLearner(ctx, []string{h.PeerURL})
		return err
	})
	var peers []string
	for _, m := range added.Members {
		peers = append(peers, cmp.Or(m.Name, h.Name)+"="+m.PeerURLs[0])
	}
	s.must(s.WaitApplied(s.Context())) // etcd exits unless the peer that it asks lists it
	h.launch("--initial-cluster="+strings.Join(peers, ","), "--initial-cluster-state=existing")
	s.must(s.WaitReady(s.Context()))
	// k3s promotes a learner that has caught up, whatever Parallax is doing.
	s.must(s.Promote(s.Context(), h.Member))
}

func (h *host) resetK3s(snapshot string) {
	s := h.site
	switch {
	case h.Running() || h.server != nil:
		s.Fatal(`k3s cannot reset a server that is running, or has a "server:" setting`)
	case snapshot == "":
		h.forceNewCluster()
	default:
		h.ID = 0
		s.must(h.BootstrapNewCluster(s.Context(), h.path(snapshot)), s.WaitReady(s.Context()), h.Stop())
	}
}
