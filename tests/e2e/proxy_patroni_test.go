package e2e

import (
	"context"
	"errors"
	"fmt"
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

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
	"github.com/etcd-parallax/parallax/tests/framework/process"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

const (
	patroniPath = "/usr/bin/patroni"

	// leaderTTL is the lifetime of the lease on Patroni's leader key.
	leaderTTL = 20 * time.Second
	leaderKey = "/service/test/leader"

	postgresPort = 15432
	restPort     = 18008
)

// patroniConfig is the configuration of one node. The arguments are its name,
// its IP address, its directory, the address of its proxy, the etcd password,
// the directory of the PostgreSQL programs, the TTL in seconds, and the ports
// of PostgreSQL and of the REST API.
const patroniConfig = `
scope: test
name: %[1]s
restapi: {listen: "%[2]s:%[9]d", connect_address: "%[2]s:%[9]d"}
etcd3:
  hosts: %[4]s
  use_proxies: true
  protocol: https
  cacert: %[3]s/ca.crt
  cert: %[3]s/client.crt
  key: %[3]s/client.key
  username: app
  password: %[5]s
bootstrap:
  dcs: {ttl: %[7]d, loop_wait: 2, retry_timeout: 9}
  initdb: [no-sync, {locale: C}]
postgresql:
  listen: %[2]s:%[8]d
  connect_address: %[2]s:%[8]d
  bin_dir: %[6]s
  data_dir: %[3]s/data
  pgpass: %[3]s/pgpass
  authentication:
    superuser: {username: postgres, password: %[5]s}
    replication: {username: replicator, password: %[5]s}
  parameters: {unix_socket_directories: %[3]s, fsync: "off"}
  basebackup: {checkpoint: fast}
  pg_hba: [host all all 127.0.0.0/8 md5, host replication all 127.0.0.0/8 md5]
watchdog: {mode: "off"}
`

// TestPatroni_FailsOverThroughParallax runs two Patroni nodes, each with its
// own proxy, on a cluster with mutual TLS and authentication. The primary must
// keep its role while the member that it uses is killed. It is then killed
// itself, and the replica must take over.
func TestPatroni_FailsOverThroughParallax(t *testing.T) {
	harness.SkipUnlessFull(t)
	install := findPatroni(t)
	t.Run("one client URL", func(t *testing.T) { testPatroni(t, install, false) })
	t.Run("separate HTTP URLs", func(t *testing.T) { testPatroni(t, install, true) })
}

func testPatroni(t *testing.T, install installation, hasHTTPURLs bool) {
	opts := cluster.Options{Version: binary.Etcd35, TLS: true, ElectionTimeout: time.Second}
	if hasHTTPURLs {
		opts.Prepare = listenOnHTTPURL
	}
	c := cluster.StartT(t, opts)
	enableGatewayAuth(t, c)
	flags := append(anonymousCertFlags(c), "--user=parallax:"+password, allowAnyNameFlag)
	if hasHTTPURLs {
		flags = append(flags, httpEndpointsFlag(c.Members...))
	}
	primary, replica := startPatroniPair(t, install, c, flags)

	assertSurvivesMemberLoss(t, c, primary)
	_, err := primary.runSQL(t.Context(), "INSERT INTO t VALUES (2)")
	require.NoError(t, err)
	replica.waitForSQL(t, "SELECT count(*) FROM t", "2")

	killedAt := time.Now()
	primary.kill(t)
	replica.waitForSQL(t, "SELECT pg_is_in_recovery()", "f")
	replica.waitForSQL(t, "INSERT INTO t VALUES (3); SELECT count(DISTINCT n) FROM t", "3")
	t.Logf("pg2 accepted a write %.1f s after pg1 was killed (TTL %v)", time.Since(killedAt).Seconds(), leaderTTL)
	if holder, _ := readLeaderKey(t, c); holder != "pg2" {
		t.Errorf("the leader key names %q, want pg2", holder)
	}
	for _, n := range []*patroniNode{primary, replica} {
		harness.AssertNoDivergence(t, n.proxy)
	}
}

// TestPatroni_KeepsOnePrimary restarts each member of a healthy cluster, and then makes the primary's member
// diverge. The cluster has no authentication, because Patroni before 4.1.1 can demote the primary if a
// restarted member rejects its token, with or without Parallax.
func TestPatroni_KeepsOnePrimary(t *testing.T) {
	harness.SkipUnlessFull(t)
	install := findPatroni(t)
	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd35, TLS: true, ElectionTimeout: time.Second})
	primary, replica := startPatroniPair(t, install, c, append(anonymousCertFlags(c), allowAnyNameFlag))
	nodes := []*patroniNode{primary, replica}
	waitForProtection := func(t *testing.T) {
		for _, n := range nodes {
			harness.WaitForMembers(t, n.proxy, len(c.Members))
			require.NoError(t, n.proxy.WaitProtected(t.Context()))
		}
	}
	waitForProtection(t)

	t.Run("rolling restart", func(t *testing.T) {
		assertKeepsRoles(t, c, primary, replica, func() {
			for _, m := range c.Members {
				require.NoError(t, m.Restart(t.Context()))
				waitForProtection(t)
			}
		})
		for _, n := range nodes {
			harness.AssertNoDivergence(t, n.proxy)
			harness.AssertNoViolations(t, n.proxy)
			assertNothingWithheld(t, n.proxy)
			assert.Positive(t, majorityOf(t, n.proxy).Protected, "protected responses")
		}
	})

	// The member misses a change of the configuration. Patroni updates that key only if its revision is
	// unchanged, so the next update succeeds only on this member.
	t.Run("divergence", func(t *testing.T) {
		const configKey = "/service/test/config"
		used := primary.memberInUse(t, c)
		readConfig := func() string {
			resp, err := c.OtherMembers(used)[0].Client().Get(t.Context(), configKey)
			require.NoError(t, err)
			require.Len(t, resp.Kvs, 1)
			return string(resp.Kvs[0].Value)
		}
		assertKeepsRoles(t, c, primary, replica, func() {
			config := strings.Replace(readConfig(), "{", `{"skipped":1,`, 1)
			require.NoError(t, fault.ReproduceIssue18667(t.Context(), used.Client(), "/read", configKey, config))
			waitUntil(t, "Patroni to accept a change", func() error {
				return primary.callAPI(t.Context(), http.MethodPatch, "/config", `{"acknowledged":1}`, new(any))
			})
			for _, n := range nodes {
				waitForRoutingState(t, n.proxy, used, "divergent")
			}
		})
		assert.Contains(t, readConfig(), "acknowledged", "the change that Patroni accepted was lost")
		assert.Contains(t, readConfig(), "skipped", "Patroni overwrote a change that it had not seen")
	})
}

// assertKeepsRoles verifies that the primary stays writable and the replica stays read-only, during disrupt and
// afterward, for longer than the leader key would last without renewal.
func assertKeepsRoles(t *testing.T, c *cluster.Cluster, primary, replica *patroniNode, disrupt func()) {
	t.Helper()
	_, revision := readLeaderKey(t, c)
	applications := harness.NewStrictClients(t)
	applications.Go(func(int) error {
		if _, err := primary.runSQL(t.Context(), "UPDATE t SET n = n"); err != nil {
			return err
		}
		got, err := replica.runSQL(t.Context(), "SELECT pg_is_in_recovery()")
		if err == nil && got != "t" {
			return errors.New("the replica has become a second primary")
		}
		return err
	})

	disrupt()
	endedAt := time.Now()
	for _, n := range []*patroniNode{primary, replica} {
		waitUntil(t, "Patroni to use etcd for longer than the TTL", func() error {
			seenAt, err := n.etcdLastSeenAt(t.Context())
			if err == nil && seenAt.Sub(endedAt) <= leaderTTL {
				return fmt.Errorf("etcd was last reached at %v", seenAt)
			}
			return err
		})
	}
	applications.Stop(t)
	if holder, got := readLeaderKey(t, c); holder != "pg1" || got != revision {
		t.Errorf("the leader key names %q at revision %d, want pg1 at revision %d", holder, got, revision)
	}
}

// startPatroniPair starts the primary pg1 and its replica pg2. Both have the table t, with one row.
func startPatroniPair(
	t *testing.T, install installation, c *cluster.Cluster, proxyFlags []string,
) (primary, replica *patroniNode) {
	t.Helper()
	primary = startPatroniNode(t, install, c, "pg1", proxyFlags)
	primary.waitForSQL(t, "SELECT 1", "1")
	replica = startPatroniNode(t, install, c, "pg2", proxyFlags)
	_, err := primary.runSQL(t.Context(), "CREATE TABLE t (n int); INSERT INTO t VALUES (1)")
	require.NoError(t, err)
	replica.waitForSQL(t, "SELECT count(*) FROM t", "1")
	return primary, replica
}

// assertSurvivesMemberLoss kills the member that primary is using, and checks
// that primary keeps the leader key and stays writable for longer than the key
// would last without renewal.
//
// The other members must not have restarted, or they would reject Patroni's token.
// Patroni before 4.1.1 then demotes the primary, unless its watch happens to log in
// again before the next renewal of the lease.
func assertSurvivesMemberLoss(t *testing.T, c *cluster.Cluster, primary *patroniNode) {
	t.Helper()
	_, revision := readLeaderKey(t, c)
	used := primary.memberInUse(t, c)
	require.NoError(t, used.Kill())
	killedAt := time.Now()
	numWrites := 0
	waitUntil(t, "Patroni to use etcd for longer than the TTL", func() error {
		if _, err := primary.runSQL(t.Context(), "UPDATE t SET n = n"); err != nil {
			return wait.Permanent(err)
		}
		numWrites++
		seenAt, err := primary.etcdLastSeenAt(t.Context())
		if err == nil && seenAt.Sub(killedAt) <= leaderTTL {
			return fmt.Errorf("etcd was last reached at %v", seenAt)
		}
		return err
	})
	if holder, got := readLeaderKey(t, c); holder != "pg1" || got != revision {
		t.Fatalf("the leader key names %q at revision %d, want pg1 at revision %d", holder, got, revision)
	}
	t.Logf("pg1 kept the leader key after %s was killed, and accepted all %d writes", used.Name, numWrites)
}

// readLeaderKey returns the name of the node that holds the leader key, and the
// revision at which the key was last written.
func readLeaderKey(t *testing.T, c *cluster.Cluster) (holder string, revision int64) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	got, err := c.Client().Get(ctx, leaderKey)
	require.NoError(t, err)
	if len(got.Kvs) == 0 {
		t.Fatal("the leader key does not exist")
	}
	return string(got.Kvs[0].Value), got.Kvs[0].ModRevision
}

// An installation describes how to run Debian's Patroni and PostgreSQL.
type installation struct {
	binDir     string              // contains the PostgreSQL programs
	credential *syscall.Credential // nil unless the test runs as root, which PostgreSQL refuses
}

// findPatroni fails the test if a prerequisite is missing.
func findPatroni(t *testing.T) (install installation) {
	t.Helper()
	const advice = "see the section on Patroni in tests/README.md"
	servers, _ := filepath.Glob("/usr/lib/postgresql/*/bin/postgres") // the pattern is valid
	if len(servers) == 0 {
		t.Fatalf("PostgreSQL is not installed; %s", advice)
	}
	server := servers[len(servers)-1]
	install.binDir = filepath.Dir(server)
	for _, args := range [][]string{
		{server, "--version"},
		{filepath.Join(install.binDir, "psql"), "--version"},
		{patroniPath, "--version"},
		{"/usr/bin/python3", "-c", "import patroni.dcs.etcd3; print('the etcd3 module is available')"},
	} {
		out, err := exec.CommandContext(t.Context(), args[0], args[1:]...).CombinedOutput()
		require.NoError(t, err, "%q failed; %s\n%s", args, advice, out)
		t.Log(strings.TrimSpace(string(out)))
	}

	if os.Geteuid() == 0 {
		account, err := user.Lookup("postgres")
		require.NoError(t, err)
		uid, err := strconv.ParseUint(account.Uid, 10, 32)
		require.NoError(t, err)
		gid, err := strconv.ParseUint(account.Gid, 10, 32)
		require.NoError(t, err)
		install.credential = &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}
	}
	return install
}

// A patroniNode is one Patroni process, with its PostgreSQL server and its proxy.
type patroniNode struct {
	installation
	ip, dir string
	proxy   *parallax.Process
	patroni *process.Process // nil after kill
}

func startPatroniNode(
	t *testing.T, install installation, c *cluster.Cluster, name string, proxyFlags []string,
) *patroniNode {
	t.Helper()
	n := &patroniNode{installation: install, proxy: startGatewayProxy(t, c, c.Endpoints(), proxyFlags...)}
	var err error
	n.ip, err = loopback.Address(postgresPort, restPort)
	require.NoError(t, err)

	// The parent of t.TempDir is not accessible to other users.
	n.dir, err = os.MkdirTemp("", "patroni-")
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, os.RemoveAll(n.dir)) })
	n.chown(t, n.dir)

	pair := c.CA.Issue(name, testutil.WithCommonName(""))
	for file, source := range map[string]string{
		"ca.crt": c.CA.CertFile, "client.crt": pair.CertFile, "client.key": pair.KeyFile,
	} {
		content, err := os.ReadFile(source)
		require.NoError(t, err)
		n.writeFile(t, file, content)
	}
	config := n.writeFile(t, "patroni.yml", fmt.Appendf(nil, patroniConfig, name, n.ip, n.dir,
		strings.TrimPrefix(n.proxy.ClientURL, "https://"), password, n.binDir, int(leaderTTL.Seconds()),
		postgresPort, restPort))

	log, err := os.Create(filepath.Join(t.TempDir(), "patroni.log"))
	require.NoError(t, err)
	defer func() { _ = log.Close() }()
	// Patroni and PostgreSQL need a working directory that they can access.
	n.patroni, err = process.Start(process.Spec{
		Path: "/usr/bin/env", Args: []string{"--chdir=" + n.dir, patroniPath, config},
		Env: []string{"HOME=" + n.dir}, DropEnvPrefixes: []string{"PATRONI", "PG"},
		Stdout: log, Stderr: log, Credential: n.credential,
	})
	require.NoError(t, err)
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("last log lines of %s:\n%s", name, cluster.TailLog(log.Name(), 80))
		}
		n.kill(t)
	})
	return n
}

func (n *patroniNode) writeFile(t *testing.T, name string, content []byte) (path string) {
	t.Helper()
	path = filepath.Join(n.dir, name)
	require.NoError(t, os.WriteFile(path, content, 0o600))
	n.chown(t, path)
	return path
}

// chown gives path to the user that runs Patroni.
func (n *patroniNode) chown(t *testing.T, path string) {
	t.Helper()
	if n.credential != nil {
		require.NoError(t, os.Chown(path, int(n.credential.Uid), int(n.credential.Gid)))
	}
}

// kill stops the node as a failure of its host would, so Patroni cannot release
// the leader key. PostgreSQL outlives Patroni, and is stopped separately.
func (n *patroniNode) kill(t *testing.T) {
	t.Helper()
	if n.patroni == nil {
		return
	}
	require.NoError(t, n.patroni.Kill())
	n.patroni = nil

	dataDir := filepath.Join(n.dir, "data")
	if _, err := os.Stat(filepath.Join(dataDir, "postmaster.pid")); err != nil {
		return // PostgreSQL is not running
	}
	// The context of t is already canceled during cleanup.
	stop := exec.CommandContext(context.WithoutCancel(t.Context()),
		filepath.Join(n.binDir, "pg_ctl"), "stop", "--mode=immediate", "--pgdata="+dataDir)
	stop.Dir = n.dir
	stop.SysProcAttr = &syscall.SysProcAttr{Credential: n.credential}
	if out, err := stop.CombinedOutput(); err != nil {
		t.Errorf("failed to stop PostgreSQL: %v\n%s", err, out)
	}
}

// runSQL runs statements on the node's PostgreSQL server, and returns the rows
// that they produce.
func (n *patroniNode) runSQL(ctx context.Context, statements string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, harness.WaitTimeout)
	defer cancel()
	// Callers poll, and starting psql in a tight loop would occupy a whole core.
	wait.Sleep(ctx, 200*time.Millisecond)
	url := fmt.Sprintf("postgresql://postgres:%s@%s:%d/postgres?sslmode=disable", password, n.ip, postgresPort)
	out, err := exec.CommandContext(ctx, filepath.Join(n.binDir, "psql"),
		"--no-psqlrc", "--quiet", "--tuples-only", "--no-align", "--command="+statements, url).CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("psql: %w: %s", err, out)
	}
	return strings.TrimSpace(string(out)), nil
}

// waitForSQL runs statements repeatedly until they produce want.
func (n *patroniNode) waitForSQL(t *testing.T, statements, want string) {
	t.Helper()
	waitUntil(t, statements, func() error {
		got, err := n.runSQL(t.Context(), statements)
		if err == nil && got != want {
			return fmt.Errorf("got %q, want %q", got, want)
		}
		return err
	})
}

// etcdLastSeenAt returns when Patroni last communicated with etcd.
func (n *patroniNode) etcdLastSeenAt(ctx context.Context) (time.Time, error) {
	var status struct {
		LastSeen int64 `json:"dcs_last_seen"`
	}
	err := n.callAPI(ctx, http.MethodGet, "/patroni", "", &status)
	return time.Unix(status.LastSeen, 0), err
}

// callAPI sends a request to Patroni's REST API, and decodes the response into result.
func (n *patroniNode) callAPI(ctx context.Context, method, path, body string, result any) error {
	url := loopback.URL("http", n.ip, restPort) + path
	req, err := http.NewRequestWithContext(ctx, method, url, strings.NewReader(body))
	if err != nil {
		return err
	}
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: harness.WaitTimeout}
	return doJSON(client, req, result)
}

// memberInUse returns the member to which the node's proxy is relaying
// connections. It fails the test unless there is exactly one.
func (n *patroniNode) memberInUse(t *testing.T, c *cluster.Cluster) *cluster.Member {
	t.Helper()
	samples := harness.Metrics(t, n.proxy)
	var used []*cluster.Member
	for _, m := range c.Members {
		if parallax.Sum(samples, "parallax_proxy_member_connections", endpointLabel(m)) > 0 {
			used = append(used, m)
		}
	}
	if len(used) != 1 {
		t.Fatalf("Patroni is connected to %d members, want 1", len(used))
	}
	return used[0]
}
