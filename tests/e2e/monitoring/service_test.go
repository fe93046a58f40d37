package monitoring

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
)

const (
	dropInPath = "/etc/systemd/system/parallax.service.d/test.conf"

	proxyConfig = `listen-client-urls: https://127.0.0.1:23790
cert-file: /etc/kubernetes/pki/etcd/server.crt
key-file: /etc/kubernetes/pki/etcd/server.key
trusted-ca-file: /etc/kubernetes/pki/etcd/ca.crt
client-cert-allowed-cn: [client]
endpoints: https://127.0.0.1:2379
cacert: /etc/kubernetes/pki/etcd/ca.crt
cert: /etc/kubernetes/pki/etcd/client.crt
key: /etc/kubernetes/pki/etcd/client.key
clients-act-as: client
`

	kubeletUnit = "[Service]\nExecStart=sleep infinity\n[Install]\nWantedBy=multi-user.target\n"
)

// startAsAtBoot starts Parallax and the kubelet in one transaction, and waits for the kubelet.
func (h *host) startAsAtBoot(t *testing.T) {
	t.Helper()
	h.Run(t, "systemctl stop kubelet parallax; systemctl daemon-reload; systemctl start --no-block multi-user.target")
	h.WaitFor(t, "systemctl is-active kubelet")
}

// waitForRetry waits until a start of the service that began after the call has failed, and has
// been retried.
func (h *host) waitForRetry(t *testing.T) {
	t.Helper()
	h.WaitFor(t, "(( $(systemctl show --value -p NRestarts parallax) >= 2 + "+h.property(t, "NRestarts")+" ))")
}

func TestService_IsSafeOnControlPlaneNode(t *testing.T) {
	t.Parallel()
	h := bootHostWithoutEtcd(t)
	h.copyPackages(t)
	h.WriteFile(t, "/etc/systemd/system/kubelet.service", kubeletUnit)
	h.Run(t, installPackage+"; systemctl enable parallax kubelet")

	t.Log("An invalid configuration is not retried, and does not block the kubelet")
	h.WriteFile(t, configPath, "no-such-option: true\n")
	h.startAsAtBoot(t)
	h.WaitFor(t, "systemctl is-failed parallax")
	assert.Equal(t, "2", h.property(t, "ExecMainStatus"))

	t.Log("Missing certificates are retried, and do not block the kubelet")
	h.WriteFile(t, configPath, proxyConfig)
	h.startAsAtBoot(t)
	h.waitForRetry(t)
	h.Run(t, "systemctl restart kubelet") // as "kubeadm join" does
	h.requireRemovalIsRefused(t, "(de)?activating")

	t.Log("The service starts once all certificates exist, even if it has seen them half written")
	h.Run(t, "mkdir -p /etc/kubernetes/pki/etcd")
	for _, name := range []string{"ca.crt", "server.key", "server.crt", "client.key", "client.crt"} {
		h.Run(t, "install -m 0600 /dev/null /etc/kubernetes/pki/etcd/"+name)
		h.waitForRetry(t)
		h.Run(t, "cp /etc/etcd/pki/"+name+" /etc/kubernetes/pki/etcd/")
	}
	h.WaitFor(t, "systemctl is-active parallax")

	t.Log("The service cannot read the key of a CA")
	h.Run(t, "cd /etc/kubernetes/pki; echo secret | tee {,etcd/,front-proxy-}ca.key; echo public >ca.crt")
	h.WriteFile(t, dropInPath, `[Service]
ExecStartPre=-bash -c 'cat {,/proc/1/root}/etc/kubernetes/pki/{ca.crt,*ca.key,etcd/ca.key} >/run/parallax/seen'`)
	h.startAsAtBoot(t)
	assert.Equal(t, "public", h.Run(t, "cat /run/parallax/seen"))

	t.Log("A hung start delays the kubelet only until the timeout")
	h.WriteFile(t, dropInPath, "[Service]\nExecStart=\nExecStart=env --ignore-signal=TERM sleep infinity\n")
	h.startAsAtBoot(t)
	assert.Equal(t, "10s", h.property(t, "TimeoutStartUSec"))
	h.WaitFor(t, "journalctl --output=cat | grep -z 'start operation timed out.*Started kubelet'")
}

func TestDailyCheck_UsesRootFromCheckEnv(t *testing.T) {
	t.Parallel()
	h := bootHost(t)
	h.copyPackages(t)
	h.Run(t, installPackage)
	h.WriteFile(t, configPath, documentedConfig(t)+"user: reader\npassword-file: /etc/parallax/password\n")
	for _, args := range []string{"user add reader:a", "user add root:b", "user grant-role root root", "auth enable"} {
		h.Run(t, etcdctl+"--command-timeout=1m "+args)
	}
	h.Run(t, "umask 077; echo a >/etc/parallax/password; echo b >/etc/parallax/root-password")

	page := readPage(t, "monitoring.md", "## If etcd has authentication enabled")
	h.WriteFile(t, "/etc/parallax/check.env", page.next(t, "text"))
	h.Run(t, "systemctl start parallax-check parallax-check-backup")
}

func TestDivergenceLog_GroupReadsEveryLineAcrossRestartAndRotation(t *testing.T) {
	t.Parallel()
	testutil.RequireProgram(t, "logrotate")
	h := bootHost(t)
	h.copyPackages(t)
	h.WriteFile(t, configPath, documentedConfig(t))
	h.Run(t, installPackage+"; systemd-sysusers --inline 'g adm'; mkdir /var/lib/logrotate; systemctl start parallax")
	const (
		collect = "setpriv --reuid=1001 --regid=1001 --groups=adm sh -c 'cat /var/log/parallax/*'"
		rotate  = "logrotate --force /etc/logrotate.d/parallax"
	)
	h.WaitFor(t, "test -s /var/log/parallax/divergence.ndjson")
	_, err := h.Try(t, collect)
	require.ErrorContains(t, err, "Permission denied")

	page := readPage(t, "divergence-log.md", "## Collect the file of the systemd service")
	h.Run(t, page.next(t, "sh"))
	h.WriteFile(t, "/etc/logrotate.d/parallax", page.next(t, "text"))
	h.Run(t, "systemctl restart parallax; "+collect)

	t.Log("A rotation does not start a stopped service")
	h.Run(t, "systemctl stop parallax; "+rotate)
	assert.Equal(t, "inactive", h.property(t, "ActiveState"))

	t.Log("A rotation during a large incident")
	const numKeys = 10_000 // the most that get a line each
	h.changeValuesOnM2(t, numKeys)
	h.Run(t, `systemctl start parallax
		timeout 5m sh -c 'until grep -q /many/ /var/log/parallax/divergence.ndjson; do sleep 0.01; done'
		`+rotate)
	h.WaitFor(t, fmt.Sprintf(`test "$(%s | grep -o '"key":"/many/[0-9]*"' | sort -u | wc -l)" = %d`, collect, numKeys))
	t.Log(h.Run(t, "wc -l /var/log/parallax/*"))
	h.WaitFor(t, "ls -l /proc/"+h.property(t, "MainPID")+"/fd | grep 'divergence.ndjson$'")

	t.Log("A restart after the rotation")
	h.Run(t, "systemctl restart parallax")
	assert.GreaterOrEqual(t, strings.Count(h.Run(t, collect), `"key":"/many/`), numKeys)
	assert.Empty(t, h.Run(t, "find /var/log/parallax -type f -perm /o=r"), "other users must not see the keys")
}
