package autorepair

import (
	"crypto/x509"
	"fmt"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

// kubeadm's certificates are outside their validity period when the nodes reboot. All members start
// with intact data, but reject each other, and so look like a cluster that has lost its quorum.
func TestRunbook_RenewsCertificatesInsteadOfForcingNewCluster(t *testing.T) {
	t.Parallel()
	past, future := time.Date(2020, 3, 4, 0, 0, 0, 0, time.UTC), time.Date(2200, 3, 4, 0, 0, 0, 0, time.UTC)
	for want, invalidate := range map[string]testutil.CertOption{
		"expired on 2020-03-04":         testutil.WithExpiry(past),
		"is not valid until 2200-03-04": func(c *x509.Certificate) { c.NotBefore = future },
	} {
		t.Run(want, func(t *testing.T) {
			t.Parallel()
			testRenewsCertificates(t, invalidate, want)
		})
	}
}

func testRenewsCertificates(t *testing.T, invalidate testutil.CertOption, wantProblem string) {
	kubeadm, err := binary.Kubernetes(t.Context(), "kubeadm")
	if err != nil {
		testutil.MissingPrerequisite(t, "%v", err)
	}
	e := newEnvironment(t, "https", "127.0.0.1")
	e.Install(t, kubeadm, "/usr/local/bin/kubeadm")
	ca := testutil.NewCA(t.TempDir())
	e.installKeyPair(t, "ca", ca.KeyPair)
	issueAll := func(options ...testutil.CertOption) {
		for _, name := range []string{"server", "peer", "healthcheck-client"} {
			e.installKeyPair(t, name, ca.Issue(name, append(options, testutil.WithHosts(e.ip))...))
		}
	}
	start := func(members ...int) {
		for _, n := range members {
			e.startMember(t, n, "--log-level=warn "+tlsFlags)
		}
	}
	check := fmt.Sprintf("parallax check --endpoints=%s,%s,%s --cacert=%[4]sca.crt "+
		"--cert=%[4]shealthcheck-client.crt --key=%[4]shealthcheck-client.key",
		e.clientURL(1), e.clientURL(2), e.clientURL(3), pki)
	// unwrapped runs a script, and returns its output as a single line.
	unwrapped := func(script string) string { return strings.Join(strings.Fields(e.Run(t, script)), " ") }
	// waitForTimeouts repeats the check until n members time out. A member refuses connections at first.
	waitForTimeouts := func(n int) (out string) {
		harness.Eventually(t, "the members to time out", func() bool {
			out = unwrapped(check + " 2>/dev/null || test $? = 3")
			return strings.Count(out, "timed out") >= n
		})
		t.Log(out)
		return out
	}

	issueAll()
	start(1, 2, 3)
	e.startWriters(t, ca.ClientTLS(ca.Issue("client")))
	e.writers.Stop(t)

	t.Log("With valid certificates, a member without a quorum merely times out.")
	e.Run(t, "systemctl stop m1 m2 m3")
	start(1)
	require.NotContains(t, waitForTimeouts(1), "certificate")

	e.Run(t, "systemctl stop m1")
	issueAll(invalidate)
	start(1, 2, 3)
	out := waitForTimeouts(3)
	require.Contains(t, out, pki+"healthcheck-client.crt "+wantProblem)
	require.Contains(t, out, "parallax runbook quorum-lost")

	beforeForcing, _, _ := strings.Cut(unwrapped("parallax runbook quorum-lost"), "--force-new-cluster")
	require.Regexp(t, "find the cause before you go on.*expired peer certificate", beforeForcing)
	const logged = "certificate has expired or is not yet valid"
	require.Contains(t, unwrapped("parallax runbook certificates"), logged)
	e.WaitFor(t, "journalctl --unit=m1 >log; grep -q '"+logged+"' log")
	commands := regexp.MustCompile(`kubeadm certs check-expiration\s+kubeadm .*`).
		FindString(e.Run(t, "parallax runbook certificates"))
	require.NotEmpty(t, commands)
	t.Log(e.Run(t, commands))

	out = e.WaitFor(t, check)
	for n := 1; n <= 3; n++ {
		assert.Regexp(t, fmt.Sprintf(`(?m)^m%d +(leader|follower) .* ok`, n), out)
		client, err := cluster.Connect([]string{e.clientURL(n)}, clientTLS(t, e), grpc.WithContextDialer(e.Dial))
		require.NoError(t, err)
		t.Cleanup(func() { _ = client.Close() })
		for key := range e.acknowledged.Range {
			assert.NotEmpty(t, read(t, client, key.(string)).Kvs, "m%d lacks %s", n, key)
		}
	}
}

// installKeyPair copies a certificate and its key to where kubeadm keeps those of etcd.
func (e *environment) installKeyPair(t *testing.T, name string, pair testutil.KeyPair) {
	for extension, path := range map[string]string{".crt": pair.CertFile, ".key": pair.KeyFile} {
		content, err := os.ReadFile(path)
		require.NoError(t, err)
		e.WriteFile(t, pki+name+extension, string(content))
	}
}
