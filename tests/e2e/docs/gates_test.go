package docs

import (
	"context"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
)

// The tests in this file cause the faults that the guides' "continue only if" steps guard against.

var linkToChecks = regexp.MustCompile(`\]\(checks\.md#([a-z-]+)\)`)

// linkedCheck follows the first link from a section to checks.md, and returns the check that it finds there.
func linkedCheck(t *testing.T, document, anchor string) string {
	t.Helper()
	body, _ := guideSection(t, document, anchor)
	link := linkToChecks.FindStringSubmatch(body)
	require.NotNil(t, link, "%s#%s does not link to a check", document, anchor)
	_, commands := guideSection(t, "docs/checks.md", link[1])
	i := slices.IndexFunc(commands, func(c docCommand) bool { return strings.HasPrefix(c.text, "parallax check") })
	require.GreaterOrEqual(t, i, 0, "checks.md#%s has no check", link[1])
	return commands[i].text
}

// succeeds runs a command without pipefail, as a reader's shell does.
func (r *docRunner) succeeds(text string) bool {
	r.Helper()
	ctx, cancel := context.WithTimeout(r.Context(), commandTimeout)
	defer cancel()
	out, err := r.shellCommand(ctx, "set +e +o pipefail\n"+text).CombinedOutput()
	require.NoError(r.T, ctx.Err())
	r.Logf("$ %s\n%s", strings.TrimSpace(text), out)
	return err == nil
}

// TestMaintenance_KeepsQuorum follows "Maintain a member" in each state that an interrupted repair can
// leave behind. It stops a voter whenever the guide's check allows that.
func TestMaintenance_KeepsQuorum(t *testing.T) {
	t.Parallel()
	r := newRunnerWithCluster(t, cluster.Options{ExtraFlags: []string{"--strict-reconfig-check=false"}})
	c := r.plainCluster
	gate := linkedCheck(t, "docs/operations.md", "maintain-a-member")
	maintain := func() (isAllowed bool) {
		if !r.succeeds(gate) {
			return false
		}
		require.NoError(t, c.Members[1].Stop())
		_, err := c.Put(t.Context(), "/during", "v")
		require.NoError(t, err, "the check passed, and the quorum was lost")
		return true
	}
	waitForPlainCheck := func() {
		harness.Eventually(t, "a plain check to pass", func() bool { return r.succeeds("parallax check") })
	}

	// jq 1.6 succeeds on empty input, unless it is made to read the input itself.
	r.variables = "parallax() { return 2; }\n"
	require.False(t, maintain(), "with a check that prints no report")
	r.variables = "export PARALLAX_ENDPOINTS=" + c.Members[0].ClientURL + "\n"

	require.NoError(t, c.Remove(t.Context(), r.target))
	require.NoError(t, c.WaitReady(t.Context()))
	waitForPlainCheck()
	require.False(t, maintain(), "with a removed member")

	learner, err := c.Add(t.Context(), true)
	require.NoError(t, err)
	waitForPlainCheck()
	require.False(t, maintain(), "with a learner")
	_, err = c.Put(t.Context(), "/after", "v")
	require.NoError(t, err)

	require.NoError(t, c.Promote(t.Context(), learner))
	harness.Eventually(t, "the check to pass with three voters", maintain)
	require.False(t, r.succeeds(gate), "with a stopped member")

	require.NoError(t, c.Members[1].Start(t.Context()))
	r.corruptMember(learner)
	require.False(t, maintain(), "with a divergent member")
}

// A single member has nothing to be compared with, so its check reports "intact" instead of "consistent".
func TestMaintenance_CheckPassesForSingleMember(t *testing.T) {
	t.Parallel()
	r := newRunnerWithCluster(t, cluster.Options{Size: 1})
	r.variables = "export PARALLAX_ENDPOINTS=" + r.target.ClientURL + "\n"
	gate := linkedCheck(t, "docs/operations.md", "maintain-a-member")
	require.True(t, r.succeeds(strings.Replace(gate, "== 3", "== 1", 1)))
	require.False(t, r.succeeds(gate), "with one of three expected members")
}

func TestMaintenance_GuidesShareOneCheck(t *testing.T) {
	t.Parallel()
	gate := linkedCheck(t, "docs/operations.md", "maintain-a-member")
	assert.Equal(t, gate, linkedCheck(t, "docs/install.md", "uninstall"))
	assert.Equal(t, gate, linkedCheck(t, "docs/kubeadm.md", "upgrade-kubernetes-or-reboot-the-nodes"))
	assert.Equal(t, gate, linkedCheck(t, "docs/kubeadm.md", "the-way-out"))
}

// TestWayOut_StopsOnlyUnusedProxy runs the last step of the way out in a scratch directory.
func TestWayOut_StopsOnlyUnusedProxy(t *testing.T) {
	t.Parallel()
	const direct, proxied = "--etcd-servers=https://127.0.0.1:2379", "--etcd-servers=https://127.0.0.1:23790"
	_, commands := guideSection(t, "docs/kubeadm.md", "the-way-out")
	stop := strings.ReplaceAll(commands[len(commands)-1].text, "/etc/kubernetes", ".")

	for name, c := range map[string]struct {
		process, manifest string
		wantStop          bool
	}{
		"the proxy is unused":                     {direct, direct, true},
		"the old kube-apiserver is still running": {proxied, direct, false},
		"kube-apiserver is between two starts":    {"", proxied, false},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			require.NoError(t, os.CopyFS(dir, fstest.MapFS{
				"process":                       {Data: []byte(c.process)},
				"manifests/kube-apiserver.yaml": {Data: []byte(c.manifest)},
			}))
			r := &docRunner{T: t, testEnv: &testEnv{dir: dir}}
			r.succeeds("pgrep() { grep . process; }; systemctl() { touch stopped; }\n" + stop)
			_, err := os.Stat(filepath.Join(dir, "stopped"))
			assert.Equal(t, c.wantStop, err == nil, "whether the service was stopped")
		})
	}
}

// TestProxyTest_NeedsReadWithAuthentication runs the test of docs/tls.md against a proxy that has the
// identity of kubeadm's configuration, on a cluster that has a user only for kube-apiserver.
func TestProxyTest_NeedsReadWithAuthentication(t *testing.T) {
	t.Parallel()
	const apiServer, healthCheck = "kube-apiserver-etcd-client", "kube-etcd-healthcheck-client"
	r := newRunnerWithCluster(t, cluster.Options{Size: 1, TLS: true, ExtraFlags: cheapLogins})
	c := r.plainCluster
	r.clientCert = c.CA.Issue(apiServer)
	addUser := func(name string) {
		_, err := c.Client().UserAdd(t.Context(), name, testPassword)
		require.NoError(t, err)
		_, err = c.Client().UserGrantRole(t.Context(), name, "root")
		require.NoError(t, err)
	}
	addUser(apiServer)
	require.NoError(t, c.EnableAuth(t.Context()))

	server, own := c.CA.Issue("server", testutil.WithHosts(r.ip)), c.CA.Issue(healthCheck)
	proxyURL := loopback.URL("https", r.ip, clientPort)
	r.startServer(strings.Join([]string{
		"parallax serve --listen-client-urls", proxyURL, "--endpoints", r.target.ClientURL,
		"--cert-file", server.CertFile, "--key-file", server.KeyFile, "--trusted-ca-file", c.CA.CertFile,
		"--cacert", c.CA.CertFile, "--cert", own.CertFile, "--key", own.KeyFile,
		"--client-cert-allowed-cn", apiServer, "--clients-act-as", healthCheck,
	}, " "))

	commands := parseCommands(t, "docs/tls.md")
	i := slices.IndexFunc(commands, func(c docCommand) bool { return strings.Contains(c.text, "endpoint health") })
	require.GreaterOrEqual(t, i, 0)
	health := strings.NewReplacer("https://127.0.0.1:23790", proxyURL, "/etc/kubernetes/pki/etcd/ca.crt", c.CA.CertFile,
		"/etc/kubernetes/pki/apiserver-etcd-client.crt", r.clientCert.CertFile,
		"/etc/kubernetes/pki/apiserver-etcd-client.key", r.clientCert.KeyFile).Replace(commands[i].text)
	get := strings.Replace(health, "endpoint health", "get "+configMapKey(0), 1)
	require.True(t, r.succeeds(health))
	require.False(t, r.succeeds(get))

	addUser(healthCheck)
	require.True(t, r.succeeds(get))
}
