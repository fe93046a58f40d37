package autorepair

import (
	"crypto/tls"
	"crypto/x509"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
)

const (
	// nodeIP exists only on the machine's loopback interface, in a network that
	// has no other. kubeadm rejects an address in 127.0.0.0/8.
	nodeIP = "192.0.2.1"

	pki = "/etc/kubernetes/pki/etcd/"

	// tlsFlags give m2 and m3 the certificates of m1, whose IP address they share.
	tlsFlags = "--client-cert-auth --trusted-ca-file=" + pki + "ca.crt " +
		"--cert-file=" + pki + "server.crt --key-file=" + pki + "server.key " +
		"--peer-client-cert-auth --peer-trusted-ca-file=" + pki + "ca.crt " +
		"--peer-cert-file=" + pki + "peer.crt --peer-key-file=" + pki + "peer.key"

	kubectl = "kubectl --kubeconfig=/etc/kubernetes/super-admin.conf --request-timeout=30s "
)

// startUnderKubelet starts a cluster whose member m1 is kubeadm's static Pod, and starts the writers.
// assertNodeRestored fails the test unless both static Pods run from their original manifests.
func startUnderKubelet(t *testing.T) (e *environment, assertNodeRestored func()) {
	require.Regexp(t, `^TestRepair_.*UnderKubelet$`, t.Name(),
		"the workflows skip these tests by name, because GitHub's runners lack cgroups v1")
	if _, err := os.Stat("/sys/fs/cgroup/cpuacct"); err != nil {
		testutil.MissingPrerequisite(t, "the kubelet needs cgroups v1: %v", err)
	}
	testutil.RequireProgram(t, "ip")
	e = newEnvironment(t, "https", nodeIP)
	installKubernetes(t, e)
	e.Run(t, "./node.sh "+nodeIP+" "+e.initialCluster())
	e.startHealthyMembers(t, tlsFlags)
	e.startWriters(t, clientTLS(t, e))
	e.WaitFor(t, kubectl+"get --raw=/readyz; "+kubectl+"get node m1")
	e.Run(t, kubectl+"create namespace before")
	assertManifestsUnchanged := e.remember(t, "find /etc/kubernetes | sort; cat /etc/kubernetes/manifests/*")

	return e, func() {
		assertManifestsUnchanged()
		// The repair has waited for kube-apiserver, and for etcd to run from its original manifest.
		e.Run(t, kubectl+"get namespace before; "+kubectl+"create namespace after")
		e.Run(t, `id=$(crictl ps --quiet --name=etcd); crictl inspect "$id" >etcd.json
			! grep initial-cluster-state=existing etcd.json`)
	}
}

func TestRepair_UnderKubelet(t *testing.T) {
	t.Parallel()
	e, assertNodeRestored := startUnderKubelet(t)

	e.diverge(t)
	rejoin := e.remove(t)
	if running := e.Run(t, "crictl ps --quiet; ls -A /etc/kubernetes/manifests"); running != "" {
		t.Fatalf("etcd or kube-apiserver is not stopped:\n%s", running)
	}
	e.Run(t, "test ! -e /var/lib/etcd/member")
	require.Regexp(t, rejoinCommand, e.nextRepairCommand(t), "a check without flags must lead to the rejoin")

	e.runInTerminal(t, rejoin, "y")
	assertNodeRestored()
	e.assertRepaired(t)
}

// breakStaticPod keeps m1 from starting.
func (e *environment) breakStaticPod(t *testing.T) {
	// etcd cannot start without the meta pages of its database.
	e.Run(t, `systemctl kill --signal=STOP kubelet
		crictl stop "$(crictl ps --quiet --name=etcd)"
		dd if=/dev/zero of=/var/lib/etcd/member/snap/db bs="$(getconf PAGESIZE)" count=2 conv=notrunc
		systemctl kill --signal=CONT kubelet`)
	e.waitForWrites(t)
}

func installKubernetes(t *testing.T, e *environment) {
	crictl, err := binary.Crictl(t.Context())
	require.NoError(t, err)
	paths := []string{crictl}

	dir, err := binary.Containerd(t.Context())
	if err != nil {
		testutil.MissingPrerequisite(t, "%v", err)
	}
	for _, name := range []string{"containerd", "containerd-shim-runc-v2", "ctr", "runc"} {
		paths = append(paths, filepath.Join(dir, name))
	}
	for _, name := range []string{"kube-apiserver", "kubeadm", "kubectl", "kubelet"} {
		path, err := binary.Kubernetes(t.Context(), name)
		if err != nil {
			testutil.MissingPrerequisite(t, "%v", err)
		}
		paths = append(paths, path)
	}
	for _, path := range paths {
		e.Install(t, path, "/usr/local/bin/"+filepath.Base(path))
	}
	e.Install(t, "testdata/node.sh", "/root/node.sh")
}

func clientTLS(t *testing.T, e *environment) *tls.Config {
	readPEM := func(name string) []byte { return []byte(e.Run(t, "cat "+pki+name)) }
	certificate, err := tls.X509KeyPair(readPEM("healthcheck-client.crt"), readPEM("healthcheck-client.key"))
	require.NoError(t, err)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(readPEM("ca.crt"))
	return &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{certificate}}
}
