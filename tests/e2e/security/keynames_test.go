package security

import (
	"fmt"
	"os/exec"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/process"
	"github.com/etcd-parallax/parallax/tests/framework/systemd"
)

const (
	// privateWord is the first directory of the divergent keys, so it also shows if only a prefix leaks.
	privateWord = "payroll"
	sudoHint    = "with sudo"

	imageID         = 65532 // the user of the container image
	systemAccountID = 33    // www-data on Debian
)

// keyNamePaths are the paths of the admin API that name keys.
var keyNamePaths = []string{"/v1/status", "/v1/log", "/readyz?verbose"}

// A visitor runs programs as one user.
type visitor struct {
	uid      uint32
	parallax string // a copy of the binary that every user can run
}

func (v visitor) run(t *testing.T, path string, args ...string) (out string, exitCode int) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), path, args...)
	cmd.Dir = "/"
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: v.uid, Gid: v.uid}}
	return run(t, cmd)
}

func (v visitor) get(t *testing.T, args ...string) (body string, ok bool) {
	t.Helper()
	body, code := v.run(t, "curl", append([]string{"--silent", "--fail", "--noproxy", "*"}, args...)...)
	return body, code == 0
}

// assertAccess verifies that v gets the verdict and the exit codes of a divergent cluster, and gets key
// names only if wantsKeys is true.
func (v visitor) assertAccess(t *testing.T, admin string, wantsKeys bool) {
	t.Helper()
	for args, wantCode := range map[string]int{
		"status": 1, "status --verbose": 1, "status -o json": 1, "log": 0, "log -o json": 0,
	} {
		out, code := v.run(t, v.parallax, strings.Fields(args+" --admin="+admin)...)
		assert.Equal(t, wantCode, code, "%s:\n%s", args, out)
		assert.Equal(t, wantsKeys, strings.Contains(out, privateWord), "%s names a key:\n%s", args, out)
		if wantsKeys {
			assert.NotContains(t, out, sudoHint, args)
		} else {
			assert.Equal(t, 1, strings.Count(out, "Key names are hidden"), "%s:\n%s", args, out)
		}
	}
	for _, probe := range []string{"ready", "live"} {
		out, code := v.run(t, v.parallax, "status", "--probe="+probe, "--admin="+admin)
		assert.Zero(t, code, out)
	}

	var options []string
	if socket, ok := strings.CutPrefix(admin, "unix://"); ok {
		admin, options = "http://localhost", []string{"--unix-socket", socket}
	}
	for _, path := range keyNamePaths {
		body, _ := v.get(t, append(options, admin+path)...)
		assert.Contains(t, body, "divergent", path)
		assert.Equal(t, wantsKeys, strings.Contains(body, privateWord), "%s names a key:\n%s", path, body)
	}
	for _, path := range []string{"/", "/livez", "/readyz", "/metrics"} {
		body, ok := v.get(t, append(options, admin+path)...)
		assert.True(t, ok, path)
		assert.NotContains(t, body, privateWord, path)
	}
	_, ok := v.get(t, append(options, admin+"/debug/pprof/heap")...)
	assert.Equal(t, wantsKeys, ok, "a profile is served")
}

func TestLocalUser_GetsVerdictWithoutKeyNames(t *testing.T) {
	requireIsolation(t)
	testutil.RequireProgram(t, "curl")
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{ExtraFlags: cheapLogins})
	keys := []string{"/" + privateWord + "/alice", "/" + privateWord + "/bob"}
	for _, key := range keys {
		_, err := c.Put(t.Context(), key, "v")
		require.NoError(t, err)
	}
	harness.EditDB(t, c, c.Members[1], func(db string) error {
		require.NoError(t, fault.DeleteKey(db, keys[0]))
		return fault.DeleteKey(db, keys[1])
	})

	dir := newDir(t, imageID)
	program := dir + "/parallax"
	require.NoError(t, exec.Command("install", harness.ParallaxPath(t), program).Run())
	as := func(uid uint32) visitor { return visitor{uid, program} }

	// serve runs Parallax as uid until it has found both keys, and returns its admin URL.
	serve := func(t *testing.T, uid uint32, admin string, flags ...string) string {
		var stdout testutil.LogBuffer
		p, err := process.Start(process.Spec{
			Path: program, Stdout: &stdout, Credential: &syscall.Credential{Uid: uid, Gid: uid},
			Args: append([]string{
				"serve", "--endpoints=" + strings.Join(c.Endpoints(), ","), "--listen-admin-urls=" + admin,
				"--log-level=debug", // enables profiles
			}, flags...),
		})
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, p.Kill()) })
		harness.Eventually(t, "both keys to be reported", func() bool {
			return stdout.Count(keys[0]) > 0 && stdout.Count(keys[1]) > 0
		})
		harness.Eventually(t, "Parallax to be ready", func() bool {
			_, code := as(0).run(t, program, "status", "--probe=ready", "--admin="+admin)
			return code == 0
		})
		return admin
	}

	t.Run("without a credential", func(t *testing.T) {
		as(userID).assertAccess(t, serve(t, 0, "http://127.0.0.1:13801"), true)
	})

	require.NoError(t, c.EnableAuth(t.Context()))
	login := "--user=" + cluster.RootUser + ":" + cluster.RootPassword
	refusal, _ := fetchAsUser(t, c.Members[0].ClientURL+rangePath)
	require.Contains(t, refusal, "user name is empty", "etcd itself must refuse the user")

	t.Run("as root", func(t *testing.T) {
		t.Parallel()
		admin := serve(t, 0, "http://127.0.0.1:13802", login)
		as(0).assertAccess(t, admin, true)
		as(userID).assertAccess(t, admin, false)
		as(systemAccountID).assertAccess(t, admin, false)
	})

	// "kubectl exec" runs as the image's user, and the container runtime forwards a port as root.
	t.Run("as the image's user on IPv6", func(t *testing.T) {
		t.Parallel()
		metrics := "http://" + nodeIP + ":13804"
		admin := serve(t, imageID, "http://[::1]:13803", login, "--listen-metrics-urls="+metrics)
		as(imageID).assertAccess(t, admin, true)
		as(0).assertAccess(t, admin, true)
		as(userID).assertAccess(t, admin, false)
		for _, path := range []string{"/livez", "/readyz", "/metrics"} {
			_, ok := as(userID).get(t, metrics+path)
			assert.True(t, ok, path)
		}
	})

	t.Run("on a socket that the operator has opened", func(t *testing.T) {
		t.Parallel()
		admin := serve(t, imageID, "unix://"+dir+"/admin.sock", login, "--unix-socket-mode=0660")
		require.NoError(t, syscall.Chown(dir+"/admin.sock", imageID, systemAccountID))
		as(systemAccountID).assertAccess(t, admin, true)
		out, _ := as(userID).run(t, program, "status", "--admin="+admin)
		assert.Contains(t, out, "permission denied")
	})
}

// The sandbox of the unit must not keep Parallax from finding out who has connected.
func TestLocalUser_GetsVerdictWithoutKeyNamesFromService(t *testing.T) {
	requireIsolation(t)
	testutil.RequireProgram(t, "curl")
	t.Parallel()
	m := systemd.Boot(t)
	m.Install(t, harness.ParallaxPath(t), "/usr/local/bin/parallax")
	m.Install(t, testutil.Must(binary.Etcd(t.Context(), binary.Etcd36)), "/usr/local/bin/etcd")
	m.Install(t, testutil.Must(binary.Etcdctl(t.Context())), "/usr/local/bin/etcdctl")
	m.Install(t, "../../../deploy/systemd/parallax.service", "/etc/systemd/system/parallax.service")
	m.WriteFile(t, "/etc/parallax/parallax.yaml",
		"endpoints: http://127.0.0.1:2379,http://127.0.0.2:2379,http://127.0.0.3:2379\n"+
			"user: root\npassword-file: /etc/parallax/password\n")
	m.WriteFile(t, "/etc/parallax/password", "password")
	m.WriteFile(t, "/etc/systemd/system/etcd@.service", `[Service]
Type=notify
TimeoutStartSec=infinity
ExecStart=/usr/local/bin/etcd --name=m%i --data-dir=/var/lib/m%i --bcrypt-cost=4 --log-level=error \
  --listen-client-urls=http://127.0.0.%i:2379 --advertise-client-urls=http://127.0.0.%i:2379 \
  --listen-peer-urls=http://127.0.0.%i:2380 --initial-advertise-peer-urls=http://127.0.0.%i:2380 \
  --initial-cluster=m1=http://127.0.0.1:2380,m2=http://127.0.0.2:2380,m3=http://127.0.0.3:2380
`)
	m.Run(t, "chmod a+rx /etc/parallax /usr/local/bin/parallax; chmod 644 /etc/parallax/parallax.yaml; "+
		"chmod 600 /etc/parallax/password; systemctl start etcd@{1,2,3}")

	// An election can fail any of these requests.
	for _, args := range []string{
		"put /" + privateWord + "/alice right-value", "--endpoints=127.0.0.2:2379 get /" + privateWord + "/alice",
		"user add root:password || etcdctl user get root", "user grant-role root root",
		"--user=root:password auth enable",
	} {
		m.WaitFor(t, "etcdctl "+args)
	}
	m.Run(t, `systemctl stop etcd@2
		sed -i s/right-value/wrong-value/g /var/lib/m2/member/snap/db
		systemctl start etcd@2`)

	asUser := fmt.Sprintf("setpriv --reuid=%[1]d --regid=%[1]d --clear-groups ", userID)
	// The unit's CAP_DAC_READ_SEARCH lets the dynamic user read the password.
	const hardened = "DynamicUser=yes\nAmbientCapabilities=CAP_DAC_READ_SEARCH\nProtectProc=invisible\nProcSubset=pid\n"
	for _, dropIn := range []string{"", hardened} {
		t.Logf("With the additional settings %q", dropIn)
		m.WriteFile(t, "/etc/systemd/system/parallax.service.d/test.conf", "[Service]\n"+dropIn)
		m.Run(t, "systemctl daemon-reload; systemctl restart parallax")
		m.WaitFor(t, "parallax log | grep "+privateWord)

		out := m.Run(t, asUser+`parallax status --verbose || echo "exit code $?"`)
		assert.Contains(t, out, "DIVERGENT")
		assert.Contains(t, out, "exit code 1")
		assert.Contains(t, out, "Key names are hidden")
		assert.NotContains(t, out+m.Run(t, asUser+"parallax log"), privateWord)
		m.Run(t, asUser+"parallax status --probe=ready")
		m.Run(t, asUser+"curl --silent --fail --noproxy '*' http://127.0.0.1:23791/metrics")
	}
}
