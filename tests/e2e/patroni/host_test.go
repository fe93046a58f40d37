package patroni

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/process"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	proxyConfigPath   = "/etc/parallax/parallax.yaml"
	patroniConfigPath = "/etc/patroni/config.yml"
)

var (
	proxyPort    = loopback.Port(23790)
	adminPort    = loopback.Port(23791)
	metricsPort  = loopback.Port(23794)
	postgresPort = loopback.Port(5432)
	restPort     = loopback.Port(8008)
)

// patroniConfig is what the reader of the guide already has, apart from the etcd3 section. It leaves Patroni's timeouts
// at their defaults. The arguments are the host's name, address and directory, the directory of PostgreSQL's programs,
// and the ports of PostgreSQL and of the REST API.
const patroniConfig = `
scope: test
name: %[1]s
restapi: {listen: "%[2]s:%[6]d", connect_address: "%[2]s:%[6]d"}
bootstrap:
  dcs: {ttl: 30, loop_wait: 10, retry_timeout: 10}
  initdb: [no-sync, {locale: C}]
postgresql:
  listen: %[2]s:%[5]d
  connect_address: %[2]s:%[5]d
  bin_dir: %[4]s
  data_dir: %[3]s/data
  pgpass: %[3]s/pgpass
  authentication:
    superuser: {username: postgres, password: secret}
    replication: {username: replicator, password: secret}
  parameters: {unix_socket_directories: %[3]s, fsync: "off", shared_buffers: 16MB}
  basebackup: [no-sync, {checkpoint: fast}]
  pg_hba: [local all all trust, host all all 127.0.0.0/8 md5, host replication all 127.0.0.0/8 md5]
watchdog: {mode: "off"}
`

// An installation describes how to run Patroni and PostgreSQL.
type installation struct {
	binDir     string              // contains PostgreSQL's programs
	credential *syscall.Credential // nil unless the test runs as root, which PostgreSQL refuses
}

func findInstallation(t *testing.T) installation {
	t.Helper()
	for _, program := range []string{"patroni", "patronictl", "curl", "openssl"} {
		testutil.RequireProgram(t, program)
	}
	servers := testutil.Must(filepath.Glob("/usr/lib/postgresql/*/bin/postgres"))
	if len(servers) == 0 {
		testutil.MissingPrerequisite(t, "the package postgresql is not installed")
	}
	if err := exec.CommandContext(t.Context(), "/usr/bin/python3", "-c", "import etcd").Run(); err != nil {
		testutil.MissingPrerequisite(t, "the package python3-etcd is not installed: %v", err)
	}

	install := installation{binDir: filepath.Dir(servers[len(servers)-1])}
	if os.Geteuid() == 0 {
		account, err := user.Lookup("postgres")
		require.NoError(t, err)
		install.credential = &syscall.Credential{
			Uid: uint32(testutil.Must(strconv.ParseUint(account.Uid, 10, 32))),
			Gid: uint32(testutil.Must(strconv.ParseUint(account.Gid, 10, 32))),
		}
	}
	return install
}

// A host is one of the guide's database hosts. The test takes the place of systemd, so that a proxy that it kills
// stays down.
type host struct {
	installation
	name, ip string
	dir      string // stands in for the root directory

	// localize turns the addresses and paths of the guide's first host into those of this host.
	localize *strings.Replacer

	proxy, patroni *process.Process // nil before the first start
}

// newHost returns a host with Patroni's certificate, on which nothing runs yet.
func newHost(t *testing.T, install installation, ca *testutil.CA, name string) *host {
	t.Helper()
	h := &host{installation: install, name: name}
	var err error
	h.ip, err = loopback.Address(proxyPort, adminPort, metricsPort, postgresPort, restPort)
	require.NoError(t, err)
	h.dir, err = os.MkdirTemp("", "patroni-") //nolint:usetesting // other users cannot enter the parent of t.TempDir
	require.NoError(t, err)
	t.Cleanup(func() { h.shutDown(t) })

	require.NoError(t, os.MkdirAll(h.path("/etc/parallax"), 0o755))
	require.NoError(t, os.MkdirAll(h.path("/etc/patroni"), 0o755))
	require.NoError(t, os.Mkdir(h.postgresDir(), 0o700))
	require.NoError(t, os.Chmod(h.dir, 0o755))
	h.giveToPostgres(t, h.postgresDir())
	client := ca.Issue(name, testutil.WithCommonName("patroni"))
	for name, source := range map[string]string{
		"ca.crt": ca.CertFile, "client.crt": client.CertFile, "client.key": client.KeyFile,
	} {
		h.writePatroniFile(t, "/etc/patroni/"+name, string(testutil.Must(os.ReadFile(source))))
	}
	return h
}

func (h *host) path(name string) string { return filepath.Join(h.dir, name) }

func (h *host) postgresDir() string { return h.path("postgres") }

func (h *host) giveToPostgres(t *testing.T, path string) {
	t.Helper()
	if h.credential != nil {
		require.NoError(t, os.Chown(path, int(h.credential.Uid), int(h.credential.Gid)))
	}
}

func (h *host) writePatroniFile(t *testing.T, name, content string) {
	t.Helper()
	require.NoError(t, os.WriteFile(h.path(name), []byte(content), 0o600))
	h.giveToPostgres(t, h.path(name))
}

// configurePatroni writes Patroni's configuration, with an etcd3 section in the guide's terms.
func (h *host) configurePatroni(t *testing.T, etcdSection string) {
	t.Helper()
	config := fmt.Sprintf(patroniConfig, h.name, h.ip, h.postgresDir(), h.binDir, postgresPort, restPort)
	h.writePatroniFile(t, patroniConfigPath, config+h.localize.Replace(etcdSection))
}

// shutDown stops all of the host's processes, and deletes its files.
func (h *host) shutDown(t *testing.T) {
	t.Helper()
	if t.Failed() {
		for _, name := range []string{"patroni.log", "parallax.log"} {
			t.Logf("the end of %s on %s:\n%s", name, h.name, cluster.TailLog(h.path(name), 60))
		}
	}
	var errs []error
	if h.patroni != nil {
		errs = append(errs, h.patroni.Kill())
	}
	if h.proxy != nil {
		errs = append(errs, h.proxy.Kill(), testutil.CheckNoCrash(testutil.Must(os.ReadFile(h.path("parallax.log")))))
	}

	// PostgreSQL outlives Patroni.
	dataDir := filepath.Join(h.postgresDir(), "data")
	if _, err := os.Stat(filepath.Join(dataDir, "postmaster.pid")); err == nil {
		stop := exec.CommandContext(context.WithoutCancel(t.Context()),
			filepath.Join(h.binDir, "pg_ctl"), "stop", "--mode=immediate", "--pgdata="+dataDir)
		stop.Dir = h.dir
		stop.SysProcAttr = &syscall.SysProcAttr{Credential: h.credential}
		if out, err := stop.CombinedOutput(); err != nil {
			t.Logf("failed to stop PostgreSQL, which may have been stopping already: %v\n%s", err, out)
		}
	}
	errs = append(errs, os.RemoveAll(h.dir))
	require.NoError(t, errors.Join(errs...))
}

// run runs a block of the guide, and returns its output.
func (h *host) run(t *testing.T, script string) string {
	t.Helper()
	return h.runIn(t, h.dir, script)
}

// runIn is like run, in the directory dir. If the script calls systemctl, the unit is started afterward.
func (h *host) runIn(t *testing.T, dir, script string) string {
	t.Helper()
	out, err := h.try(t, dir, script)
	require.NoError(t, err, "on %s:\n%s\n%s", h.name, script, out)
	for line := range strings.Lines(out) {
		switch args, isSystemctl := strings.CutPrefix(strings.TrimSpace(line), "systemctl "); {
		case !isSystemctl:
		case args == "enable --now parallax":
			h.startProxy(t)
		case args == "restart patroni":
			require.NoError(t, h.patroni.Terminate(harness.WaitTimeout))
			h.startPatroni(t)
		default:
			t.Fatalf("the test cannot run systemctl %s", args)
		}
	}
	return out
}

// shellPrelude adapts programs to the test. systemctl only prints its command, curl ignores the user's configuration,
// and "parallax status" asks this host's proxy.
const shellPrelude = `systemctl() { echo systemctl "$@"; }
curl() { command curl --disable --noproxy '*' "$@"; }
parallax() { if [ "$1" = status ]; then set -- "$@" --admin="$ADMIN_URL"; fi; "$BINARY" "$@"; }
`

func (h *host) try(t *testing.T, dir, script string) (string, error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, "bash", "-eo", "pipefail", "-c", shellPrelude+h.localize.Replace(script))
	cmd.Dir = dir
	cmd.Env = []string{
		"PATH=" + os.Getenv("PATH"), "HOME=" + h.dir, "LC_ALL=C.UTF-8",
		"BINARY=" + harness.ParallaxPath(t), "ADMIN_URL=" + h.adminURL(),
	}
	cmd.WaitDelay = time.Second
	out, err := cmd.CombinedOutput()
	return string(out), err
}

// start starts a process that appends its output to the file logName.
func (h *host) start(t *testing.T, logName string, spec process.Spec) *process.Process {
	t.Helper()
	log, err := os.OpenFile(h.path(logName), os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o644)
	require.NoError(t, err)
	defer log.Close()
	spec.Stdout, spec.Stderr = log, log
	p, err := process.Start(spec)
	require.NoError(t, err)
	return p
}

// startProxy starts Parallax with a state directory, as parallax.service does.
func (h *host) startProxy(t *testing.T) {
	t.Helper()
	h.proxy = h.start(t, "parallax.log", process.Spec{
		Path: harness.ParallaxPath(t),
		Args: []string{"serve", "--config", h.path(proxyConfigPath), "--listen-admin-urls", h.adminURL()},
		Env:  []string{"PARALLAX_STATE_DIR=" + h.path("state")},
	})
}

func (h *host) startPatroni(t *testing.T) {
	t.Helper()
	require.NoError(t, os.RemoveAll(h.path("patroni.log")))
	// Patroni and PostgreSQL need a working directory that they can enter.
	h.patroni = h.start(t, "patroni.log", process.Spec{
		Path: "/usr/bin/env", Args: []string{"--chdir=" + h.postgresDir(), "patroni", h.path(patroniConfigPath)},
		Env: []string{"HOME=" + h.postgresDir()}, DropEnvPrefixes: []string{"PATRONI", "PG"}, Credential: h.credential,
	})
}

// patroniLog returns what Patroni has logged since its latest start.
func (h *host) patroniLog() string { return string(testutil.Must(os.ReadFile(h.path("patroni.log")))) }

func (h *host) waitForLog(t *testing.T, text string) {
	t.Helper()
	harness.Eventually(t, fmt.Sprintf("Patroni on %s to log %q", h.name, text), slowly(t, func() bool {
		require.True(t, h.patroni.Running(), "Patroni has exited on %s", h.name)
		return strings.Contains(h.patroniLog(), text)
	}))
}

func (h *host) adminURL() string { return loopback.URL("http", h.ip, adminPort) }

// request returns the body of a successful response.
func request(ctx context.Context, method, url, body string) ([]byte, error) {
	req, err := http.NewRequestWithContext(ctx, method, url, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: harness.WaitTimeout}
	resp, err := client.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	content, err := io.ReadAll(resp.Body)
	if err == nil && resp.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s %s: %s", method, url, resp.Status)
	}
	return content, err
}

// metric returns the sum of the proxy's series that have the given labels. It returns 0 if the proxy does not listen.
func (h *host) metric(t *testing.T, name string, labels ...string) float64 {
	t.Helper()
	text, err := request(t.Context(), http.MethodGet, loopback.URL("http", h.ip, metricsPort)+"/metrics", "")
	if err != nil {
		return 0
	}
	samples, err := parallax.ParseMetrics(text)
	require.NoError(t, err)
	return parallax.Sum(samples, name, labels...)
}

// waitForProtection waits until the proxy makes responses wait for a majority.
func (h *host) waitForProtection(t *testing.T) {
	t.Helper()
	require.NoError(t, (&parallax.Process{Process: h.proxy, AdminURL: h.adminURL()}).WaitProtected(t.Context()))
}

func (h *host) restURL(path string) string { return loopback.URL("http", h.ip, restPort) + path }

// sql runs statements on the host's PostgreSQL, and returns the rows that they produce.
func (h *host) sql(ctx context.Context, statements string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, harness.WaitTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, filepath.Join(h.binDir, "psql"), "--no-psqlrc", "--quiet", "--tuples-only",
		"--no-align", "--host="+h.postgresDir(), "--port="+strconv.Itoa(postgresPort), "--username=postgres",
		"--command="+statements)
	cmd.Env = []string{}
	out, err := cmd.CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("psql on %s: %w: %s", h.name, err, out)
	}
	return strings.TrimSpace(string(out)), nil
}

// pollInterval is long, because many polls start a process.
const pollInterval = 500 * time.Millisecond

// slowly wraps cond, so that [harness.Eventually] calls it only once per pollInterval.
func slowly(t *testing.T, cond func() bool) func() bool {
	return func() bool {
		if cond() {
			return true
		}
		wait.Sleep(t.Context(), pollInterval)
		return false
	}
}
