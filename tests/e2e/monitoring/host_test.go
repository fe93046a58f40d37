package monitoring

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/systemd"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// etcdUnit is a template whose instance is the number of the member.
const etcdUnit = `[Service]
Type=notify
TimeoutStartSec=infinity
User=etcd
StateDirectory=etcd/m%i
ExecStart=/usr/local/bin/etcd --name=m%i --data-dir=/var/lib/etcd/m%i --log-level=error \
  --listen-client-urls=https://10.0.0.%i:2379 --advertise-client-urls=https://10.0.0.%i:2379 \
  --listen-peer-urls=http://10.0.0.%i:2380 --initial-advertise-peer-urls=http://10.0.0.%i:2380 \
  --initial-cluster=m1=http://10.0.0.1:2380,m2=http://10.0.0.2:2380,m3=http://10.0.0.3:2380 \
  --cert-file=/etc/etcd/pki/server.crt --key-file=/etc/etcd/pki/server.key \
  --trusted-ca-file=/etc/etcd/pki/ca.crt --client-cert-auth
`

const (
	backupPath = "/var/backups/etcd/snapshot.db"
	etcdctl    = "etcdctl --endpoints=https://10.0.0.1:2379 --dial-timeout=1m --cacert=/etc/etcd/pki/ca.crt " +
		"--cert=/etc/etcd/pki/client.crt --key=/etc/etcd/pki/client.key "
)

// A host is what the reader of the page begins with: a cluster with TLS, a
// backup, and copies of bin and deploy. The addresses of all three members are
// on the loopback interface of the machine's own network.
type host struct {
	*systemd.Machine
	ca     *testutil.CA
	client testutil.KeyPair
}

func bootHost(t *testing.T) *host {
	testutil.RequireProgram(t, "ip")
	h := bootHostWithoutEtcd(t)
	h.startEtcd(t)
	h.saveBackup(t)
	return h
}

// bootHostWithoutEtcd is like bootHost, but creates only the certificates of the cluster.
func bootHostWithoutEtcd(t *testing.T) *host {
	h := &host{Machine: systemd.Boot(t)}
	h.Install(t, harness.ParallaxPath(t), "/root/bin/parallax")
	for _, dir := range []string{"/deploy/systemd", "/deploy/prometheus"} {
		h.installAll(t, repoRoot+dir, "/root"+dir)
	}

	pki := t.TempDir()
	h.ca = testutil.NewCA(pki)
	h.ca.Issue("server", testutil.WithHosts("10.0.0.1", "10.0.0.2", "10.0.0.3"))
	h.client = h.ca.Issue("client")
	h.installAll(t, pki, "/etc/etcd/pki")
	return h
}

// installAll copies the files of a directory to the machine.
func (h *host) installAll(t *testing.T, from, to string) {
	paths, err := filepath.Glob(from + "/*")
	require.NoError(t, err)
	for _, path := range paths {
		h.Install(t, path, filepath.Join(to, filepath.Base(path)))
	}
}

func (h *host) startEtcd(t *testing.T) {
	path, err := binary.Etcd(t.Context(), binary.Etcd36)
	require.NoError(t, err)
	h.Install(t, path, "/usr/local/bin/etcd")
	path, err = binary.Etcdctl(t.Context())
	require.NoError(t, err)
	h.Install(t, path, "/usr/local/bin/etcdctl")

	h.WriteFile(t, "/etc/systemd/system/etcd@.service", etcdUnit)
	// The units must be able to read keys that belong to another user.
	h.Run(t, `systemd-sysusers --inline 'u etcd'; chown -R etcd: /etc/etcd/pki; chmod -R go= /etc/etcd/pki
		for n in 1 2 3; do ip address add 10.0.0.$n/32 dev lo; done
		systemctl start etcd@{1,2,3}`)
	h.WaitFor(t, etcdctl+"put /key value")
}

func (h *host) saveBackup(t *testing.T) {
	h.Run(t, "mkdir -p "+filepath.Dir(backupPath)+"; "+etcdctl+"snapshot save "+backupPath)
}

// runCheck starts a unit as its timer would, and verifies the state that it ends in.
func (h *host) runCheck(t *testing.T, unit, wantState string) {
	t.Helper()
	// Without reset-failed, systemd allows only five starts in ten seconds.
	out := h.Run(t, fmt.Sprintf(`systemctl reset-failed %[1]s; systemctl start %[1]s || true
		systemctl show --property=ActiveState %[1]s`, unit))
	if !strings.HasSuffix(out, "ActiveState="+wantState) {
		t.Fatalf("want %s to be %s, got: %s", unit, wantState, out)
	}
}

func (h *host) connectToM2(t *testing.T) *clientv3.Client {
	client, err := cluster.Connect([]string{"https://10.0.0.2:2379"}, h.ca.ClientTLS(h.client),
		grpc.WithContextDialer(h.Dial))
	require.NoError(t, err)
	t.Cleanup(func() { _ = client.Close() })
	return client
}

// changeValuesOnM2 writes keys with the prefix /many/, and changes their values in m2's database.
func (h *host) changeValuesOnM2(t *testing.T, numKeys int) {
	client := h.connectToM2(t)
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	puts := make([]clientv3.Op, numKeys)
	for i := range puts {
		puts[i] = clientv3.OpPut(fmt.Sprint("/many/", i), "right-value")
	}
	for batch := range slices.Chunk(puts, 128) { // etcd's --max-txn-ops
		require.NoError(t, wait.Until(ctx, "a write to succeed", func() error {
			_, err := client.Txn(ctx).Then(batch...).Commit()
			return err
		}))
	}
	h.Run(t, `systemctl stop etcd@2
		sed -i s/right-value/wrong-value/g /var/lib/etcd/m2/member/snap/db
		systemctl start etcd@2`)
}

// divergeM2 makes m2 skip a write.
func (h *host) divergeM2(t *testing.T) {
	client := h.connectToM2(t)
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	// An election may fail the request.
	require.NoError(t, wait.Until(ctx, "m2 to skip a write", func() error {
		return fault.ReproduceIssue18667(ctx, client, "/key", "/missing", "value")
	}))
}
