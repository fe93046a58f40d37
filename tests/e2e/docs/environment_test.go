package docs

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/fault"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
)

// These ports replace the documented ports, which the host's own Parallax may occupy.
var clientPort, adminPort, metricsPort = loopback.Port(23790), loopback.Port(23791), loopback.Port(23794)

// testEnv is the environment that the documented commands run in: a working
// directory, the programs, and the clusters that the documents assume.
type testEnv struct {
	dir     string   // the working directory, which contains bin/parallax
	environ []string // the environment variables of commands
	ip      string   // the address that Parallax listens on

	// tlsCluster replaces the kubeadm cluster at https://127.0.0.1:2379, and
	// the cluster at https://etcd-N.example.com:2379.
	tlsCluster *cluster.Cluster
	// clientCert replaces the client certificate of kube-apiserver, whose
	// common name is not an etcd user.
	clientCert testutil.KeyPair

	// plainCluster has no TLS, and replaces every other cluster in the
	// documents.
	plainCluster *cluster.Cluster
	// target is the member of plainCluster that placeholders such as ID and
	// NAME refer to. It is normally the last one.
	target *cluster.Member
	// isDivergent is set from when a member is corrupted until the cluster is
	// repaired or restored.
	isDivergent bool
}

// substitutions returns pairs of an address or path in the documents and its
// equivalent in the test environment, for strings.NewReplacer. Everything else
// is run as printed.
func (e *testEnv) substitutions() []string {
	inDir := func(name string) string { return e.dir + "/" + name }
	endpoints := func(c *cluster.Cluster) string { return strings.Join(c.Endpoints(), ",") }
	pairs := []string{
		"http://127.0.0.1:2379,http://10.0.0.2:2379,http://10.0.0.3:2379", endpoints(e.plainCluster),
		"http://10.0.0.2:2379", e.plainCluster.Members[1].ClientURL,
		"http://127.0.0.1:23790", loopback.URL("http", e.ip, clientPort),
		"https://127.0.0.1:23790", loopback.URL("https", e.ip, clientPort),
		"http://127.0.0.1:23791", loopback.URL("http", e.ip, adminPort),

		"https://10.0.0.1:2379", e.plainCluster.Members[0].ClientURL,
		"https://10.0.0.2:2379", e.plainCluster.Members[1].ClientURL,
		"https://10.0.0.3:2379", e.target.ClientURL,

		"/etc/kubernetes/pki/apiserver-etcd-client.crt", e.clientCert.CertFile,
		"/etc/kubernetes/pki/apiserver-etcd-client.key", e.clientCert.KeyFile,
		"/etc/parallax/", inDir(""),
		"/usr/local/bin/", inDir(""),
		"/var/lib/parallax", inDir("data"),
		"~/.local/state/parallax", inDir("home/.local/state/parallax"),
		"/var/lib/etcd", e.target.DataDir,
		"N1=URL1,N2=URL2,N3=URL3", e.initialCluster(),
	}
	if e.tlsCluster != nil {
		for i, m := range e.tlsCluster.Members {
			pairs = append(pairs, fmt.Sprintf("https://etcd-%d.example.com:2379", i+1), m.ClientURL)
		}
		pairs = append(pairs, "https://127.0.0.1:2379", e.tlsCluster.Members[0].ClientURL,
			"/etc/kubernetes/pki/etcd/ca.crt", e.tlsCluster.CA.CertFile)
	}
	return pairs
}

// With the default cost, a login can time out on a busy machine.
var cheapLogins = []string{"--bcrypt-cost=4"}

// placeholderPattern matches an upper-case word, which readers replace with a
// value from the output of an earlier command. It includes a leading $ or ${, so
// that shell variables are left alone.
var placeholderPattern = regexp.MustCompile(`(\$\{?)?\b[A-Z][A-Z_]+\b`)

// substitute replaces the addresses, paths and placeholders in a command.
func (r *docRunner) substitute(text string) string {
	r.Helper()
	text = strings.NewReplacer(r.substitutions()...).Replace(text)
	return placeholderPattern.ReplaceAllStringFunc(text, func(word string) string {
		switch word {
		case "REVISION":
			status, err := r.plainCluster.Members[0].Status(r.Context())
			require.NoError(r.T, err)
			return fmt.Sprint(status.Header.Revision - 1)
		case "BUMP":
			return "1000000000"
		case "ID":
			return fmt.Sprintf("%x", r.target.ID)
		case "MEMBER_URL":
			return r.target.ClientURL
		case "NAME":
			return r.target.Name
		case "DATA_DIR":
			return r.target.DataDir
		case "PEER_URL":
			return r.target.PeerURL
		case "FILE":
			snapshots, err := filepath.Glob(filepath.Join(r.dir, "evidence", "*.db"))
			require.NoError(r.T, err)
			return snapshots[0]
		}
		return word
	})
}

func (r *docRunner) leader() *cluster.Member {
	r.Helper()
	leader, err := r.plainCluster.Leader(r.Context())
	require.NoError(r.T, err)
	return leader
}

// manualSteps returns the actions that a reader takes before and after a
// command, because the surrounding text describes or assumes them.
func (r *docRunner) manualSteps(text string) (before, after func()) {
	before, after = func() {}, func() {}
	text = strings.TrimSpace(text)
	switch {
	case strings.Contains(text, "check-snapshot /var/lib/etcd"):
		// This command reads the data directory of a stopped member, which has
		// no checksum.
		original := r.target
		before = func() {
			r.target, r.allowInconclusive = r.tlsCluster.Members[1], true
			require.NoError(r.T, r.target.Stop())
		}
		after = func() {
			require.NoError(r.T, r.target.Start(r.Context()))
			r.target, r.allowInconclusive = original, false
		}
	case strings.HasPrefix(text, "etcdctl user grant-role "):
		// The user must not be able to write. The document's next command
		// checks that it can read.
		after = func() {
			put := "ETCDCTL_USER=parallax etcdctl put /registry/x y" // both users have the same password
			r.runToCompletion("(" + put + " 2>&1 || true) | grep 'permission denied'")
		}
	case strings.HasPrefix(text, "export ETCDCTL_USER="):
		before = func() { require.NoError(r.T, r.enableAuth(r.Context())) }
	case strings.HasPrefix(text, "parallax status") && !strings.Contains(text, "--probe"):
		// The status is inconclusive until the first full scan has finished.
		before = func() {
			if r.server == nil {
				r.startServer(r.substitute("parallax serve --endpoints https://etcd-1.example.com:2379 " +
					"--cacert ca.crt --cert client.crt --key client.key"))
			}
			r.runToCompletion("until parallax status >/dev/null; [ $? -ne 3 ]; do sleep 0.2; done")
		}
	case strings.HasPrefix(text, "bin/parallax serve"):
		// The README promises that clients need only this address.
		put := r.substitute("etcdctl --endpoints http://127.0.0.1:23790 put /hello world")
		after = func() { r.runToCompletion(put) }
	case text == "bin/parallax log --follow":
		// The README promises that the log names the key.
		after = func() {
			r.runToCompletion("until parallax log | grep 'web-1: the key is missing'; do sleep 0.2; done")
		}
	case r.server == nil && (strings.Contains(text, "parallax log") || strings.Contains(text, ":23791/")):
		before = func() { r.startServer("parallax serve --endpoints " + r.target.ClientURL) }
	}
	return before, after
}

// initialCluster returns the value of --initial-cluster for plainCluster.
func (e *testEnv) initialCluster() string {
	var peers []string
	for _, m := range e.plainCluster.Members {
		peers = append(peers, m.Name+"="+m.PeerURL)
	}
	return strings.Join(peers, ",")
}

// runOnEachHost runs a command once for each member, with DATA_DIR set to the
// member's data directory.
func (r *docRunner) runOnEachHost(text string) {
	r.Helper()
	original := r.target
	for _, r.target = range r.plainCluster.Members {
		r.runToCompletion("DATA_DIR=" + r.target.DataDir + "\n" + r.substitute(text))
	}
	r.target = original
}

// restoreMembers runs a snapshot restore command for each member, while the
// cluster is still running.
func (r *docRunner) restoreMembers(text string) {
	r.Helper()
	highest := int64(0)
	for _, m := range r.plainCluster.Members {
		status, err := m.Status(r.Context())
		require.NoError(r.T, err)
		highest = max(highest, status.Header.Revision)
	}
	r.runOnEachHost(strings.ReplaceAll(text, "BUMP", fmt.Sprint(highest+1_000_000_000)))
}

// replaceData stops the cluster, runs the command that puts the restored data
// in place, starts the cluster, and checks that it is consistent.
func (r *docRunner) replaceData(text string) {
	r.Helper()
	require.NoError(r.T, r.plainCluster.StopAll())
	r.runOnEachHost(text)
	for _, m := range r.plainCluster.Members {
		assert.FileExists(r.T, filepath.Join(m.DataDir, "member.~1~/snap/db"), "the old data is gone")
		m.ID = 0
	}

	require.NoError(r.T, r.plainCluster.StartAll(r.Context()))
	r.isDivergent = false
	r.runToCompletion("parallax check --endpoints $ALL")
}

// testPassword is the password of the etcd users root and parallax.
const testPassword = "secret"

// enableAuth enables authentication on tlsCluster and writes the password file
// that the documents use.
func (e *testEnv) enableAuth(ctx context.Context) error {
	c := e.tlsCluster.Client()
	_, err := c.UserAdd(ctx, "root", testPassword)
	_, grantErr := c.UserGrantRole(ctx, "root", "root")
	_, enableErr := c.AuthEnable(ctx)
	return errors.Join(err, grantErr, enableErr,
		os.WriteFile(filepath.Join(e.dir, "root-password"), []byte(testPassword+"\n"), 0o600),
		os.WriteFile(filepath.Join(e.dir, "etcd-password"), []byte(testPassword+"\n"), 0o600))
}

// newEnvWithClusters returns an environment with both clusters running, in
// which the target member has diverged.
func newEnvWithClusters(t *testing.T) *testEnv {
	t.Helper()
	e := newEnv(t)
	e.tlsCluster = cluster.StartT(t, cluster.Options{TLS: true, ExtraFlags: cheapLogins})
	serverCert := e.tlsCluster.CA.Issue("server", testutil.WithHosts(e.ip))
	e.clientCert = e.tlsCluster.CA.Issue("apiserver-etcd-client",
		testutil.WithCommonName("kube-apiserver-etcd-client"))
	for name, path := range map[string]string{
		"ca.crt": e.tlsCluster.CA.CertFile, "client.crt": e.clientCert.CertFile, "client.key": e.clientCert.KeyFile,
		"server.crt": serverCert.CertFile, "server.key": serverCert.KeyFile,
	} {
		require.NoError(t, os.Symlink(path, filepath.Join(e.dir, name)))
	}
	e.plainCluster = cluster.StartT(t, cluster.Options{})
	e.target = e.plainCluster.Members[2]
	for i := range 10 {
		_, err := e.tlsCluster.Put(t.Context(), configMapKey(i), "v")
		require.NoError(t, err)
	}
	require.NoError(t, e.injectDivergence(t.Context()))
	return e
}

// newEnv returns an environment that has the programs but no clusters.
func newEnv(t *testing.T) *testEnv {
	t.Helper()
	testutil.RequireProgram(t, "curl")
	testutil.RequireProgram(t, "jq")
	e := &testEnv{}
	var err error

	// t.TempDir is too long for Unix socket paths, which are limited to 107
	// bytes.
	e.dir, err = os.MkdirTemp("", "docs-")
	require.NoError(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(e.dir) })
	if e.ip, err = loopback.Address(clientPort, adminPort); err == nil {
		err = e.installPrograms(t.Context())
	}
	require.NoError(t, err)
	return e
}

// injectDivergence makes the target member skip a write (etcd issue 18667). The
// next write advances it to the revision at which all other members have the
// skipped key.
func (e *testEnv) injectDivergence(ctx context.Context) error {
	e.isDivergent = true
	_, beforeErr := e.plainCluster.Put(ctx, "/registry/pods/default/web-0", "v")
	skipErr := fault.ReproduceIssue18667(ctx, e.target.Client(),
		"/registry/pods/default/web-0", "/registry/pods/default/web-1", "v")
	_, afterErr := e.plainCluster.Put(ctx, "/registry/pods/default/web-0", "v")
	return errors.Join(beforeErr, skipErr, afterErr)
}

// installPrograms builds parallax, etcdctl and etcdutl, and adds them to the
// PATH in e.environ.
func (e *testEnv) installPrograms(ctx context.Context) error {
	parallaxPath, err := binary.Parallax(ctx, false)
	if err != nil {
		return err
	}
	etcdctl, err := binary.Etcdctl(ctx)
	if err != nil {
		return err
	}
	etcdutl, err := binary.Etcdutl(ctx)
	if err != nil {
		return err
	}
	absRoot, err := filepath.Abs(repoRoot)
	if err != nil {
		return err
	}

	bin := filepath.Join(e.dir, "bin")
	e.environ = append(os.Environ(), "PATH="+bin+":"+os.Getenv("PATH"), "ROOT="+absRoot, "TMPDIR="+e.dir,
		"PARALLAX_LISTEN_ADMIN_URLS="+loopback.URL("http", e.ip, adminPort))
	err = os.Mkdir(bin, 0o700)
	for name, path := range map[string]string{"parallax": parallaxPath, "etcdctl": etcdctl, "etcdutl": etcdutl} {
		err = errors.Join(err, os.Symlink(path, filepath.Join(bin, name)))
	}
	return err
}
