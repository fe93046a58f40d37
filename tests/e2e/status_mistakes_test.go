package e2e

import (
	"crypto/x509"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// wrongAdviceRE matches advice that must not follow from a wrong setting.
var wrongAdviceRE = regexp.MustCompile(`(?i)quorum|restore\b|recover|repair|defragment|Give Parallax`)

// unresolvableURL has an empty label, so the resolver rejects it without asking a nameserver.
const unresolvableURL = "http://etcd..invalid:2379"

// A mistake is a wrong setting of "parallax serve", and what Parallax must say about it.
type mistake struct {
	name    string
	cluster *cluster.Cluster
	// endpoints replaces the members' client URLs, until the remedy is applied.
	endpoints []string
	// flags are the flags with the mistake. The remedy appends fix, which overrides them.
	flags, fix    []string
	cause, remedy string
}

func TestStatus_ExplainsMistakes(t *testing.T) {
	t.Parallel()
	plain := startClusterWithKey(t, cluster.Options{Prepare: listenOnHTTPURL})
	secure := startClusterWithKey(t, cluster.Options{TLS: true, Prepare: listenOnAllPorts, ExtraSANs: []string{"etcd"}})
	mistakes := slices.Concat(endpointMistakes(plain, secure), tlsMistakes(t, secure), rotationMistakes(t),
		credentialMistakes(t))

	cases := harness.NewSubtests(t, 6)
	defer cases.Wait()
	for _, m := range mistakes {
		cases.Go(m.name, m.run)
	}
}

func endpointMistakes(plain, secure *cluster.Cluster) (mistakes []mistake) {
	withScheme := func(scheme string) func(*cluster.Member) string {
		return func(m *cluster.Member) string { return scheme + "://" + hostPort(m.ClientURL) }
	}
	peerURL := func(m *cluster.Member) string { return m.PeerURL }
	closedURL := func(m *cluster.Member) string { return strings.TrimSuffix(m.ClientURL, "79") + "76" }
	unknownURL := func(m *cluster.Member) string { return strings.Replace(unresolvableURL, "etcd", m.Name, 1) }

	for _, tc := range []struct {
		name          string
		cluster       *cluster.Cluster
		url           func(*cluster.Member) string
		cause, remedy string
	}{
		{"http for TLS", secure, withScheme("http"), "the server uses TLS", "https:// URL"},
		{"https without TLS", plain, withScheme("https"), "the server does not use TLS", "http:// URL"},
		{"peer port", plain, peerURL, "not an etcd client port", "--listen-client-urls"},
		{"peer port with TLS", secure, securePeerURL, "not an etcd client port", "--listen-client-urls"},
		{"closed port", plain, closedURL, "connection refused", "--endpoints"},
		{"HTTP-only port", plain, httpURL, "closed the connection", "--listen-client-urls"},
		{"HTTP-only port with TLS", secure, httpURL, "does not offer etcd's gRPC API", "--listen-client-urls"},
		{"unknown name", plain, unknownURL, "cannot resolve", "host name"},
	} {
		for _, numWrong := range []int{1, 3} {
			endpoints := tc.cluster.Endpoints()
			for i, m := range tc.cluster.Members[:numWrong] {
				endpoints[i] = tc.url(m)
			}
			mistakes = append(mistakes, mistake{
				name: fmt.Sprintf("%s,wrong=%d", tc.name, numWrong), cluster: tc.cluster,
				endpoints: endpoints, flags: tc.cluster.ClientFlags(), cause: tc.cause, remedy: tc.remedy,
			})
		}
	}
	return mistakes
}

func tlsMistakes(t *testing.T, c *cluster.Cluster) []mistake {
	otherCA := testutil.NewCA(t.TempDir())
	foreign := otherCA.Issue("foreign")
	expired := c.CA.Issue("old", testutil.WithExpiry(time.Unix(1e9, 0)))
	serverOnly := c.CA.Issue("server-only", func(cert *x509.Certificate) {
		cert.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}
	})
	ca := []string{"--cacert=" + c.CA.CertFile}
	cert, shadowCert := keyPairFlags("--", c.ClientPair), keyPairFlags("--shadow-", c.ClientPair)

	return []mistake{{
		name: "no CA", cluster: c, flags: cert, fix: ca,
		cause: "signed by an unknown authority", remedy: "--cacert",
	}, {
		name: "wrong CA", cluster: c, flags: append(c.ClientFlags(), "--cacert="+otherCA.CertFile), fix: ca,
		cause: "not signed by any CA in " + otherCA.CertFile, remedy: "--cacert",
	}, {
		name: "wrong host name", cluster: c,
		flags: append(c.ClientFlags(), "--tls-server-name=other"), fix: []string{"--tls-server-name=etcd"},
		cause: "but not for other", remedy: "--tls-server-name",
	}, {
		name: "no certificate", cluster: c, flags: ca, fix: cert,
		cause: "requires a client certificate", remedy: "--cert and --key",
	}, {
		name: "foreign certificate", cluster: c, flags: slices.Concat(ca, keyPairFlags("--", foreign)), fix: cert,
		cause: "not signed by a CA that the member trusts", remedy: "--cert and --key",
	}, {
		name: "expired certificate", cluster: c, flags: slices.Concat(ca, keyPairFlags("--", expired)), fix: cert,
		cause: "expired on 2001-09-09", remedy: "--cert and --key",
	}, {
		name: "server certificate", cluster: c, flags: slices.Concat(ca, keyPairFlags("--", serverOnly)), fix: cert,
		cause: "bad certificate (the member's log has the reason)", remedy: "--cert and --key",
	}, {
		name: "foreign certificate for the shadow", cluster: c,
		flags: slices.Concat(ca, cert, keyPairFlags("--shadow-", foreign)), fix: shadowCert,
		cause: "not signed by a CA that the member trusts", remedy: "--shadow-cert and --shadow-key",
	}, {
		name: "foreign certificate for clients", cluster: c,
		flags: slices.Concat(ca, shadowCert, keyPairFlags("--", foreign)), fix: cert,
		cause: "rejects the certificate with which clients are relayed", remedy: "--cert and --key",
	}}
}

// rotationMistakes affect only some members, because only m3 has been switched to a new CA.
func rotationMistakes(t *testing.T) []mistake {
	c := startClusterWithKey(t, cluster.Options{TLS: true})
	m, newCA := c.Members[2], testutil.NewCA(t.TempDir())
	ip, _, _ := strings.Cut(hostPort(m.ClientURL), ":")
	pair := newCA.Issue("new", testutil.WithHosts(ip))
	bundle := filepath.Join(t.TempDir(), "bundle.crt")
	both := append(testutil.Must(os.ReadFile(c.CA.CertFile)), testutil.Must(os.ReadFile(newCA.CertFile))...)
	require.NoError(t, os.WriteFile(bundle, both, 0o600))

	require.NoError(t, m.Stop())
	m.Flags = []string{"--cert-file=" + pair.CertFile, "--key-file=" + pair.KeyFile, "--trusted-ca-file=" + bundle}
	require.NoError(t, m.Launch(t.Context()))

	return []mistake{{
		name: "wrong CA for one member", cluster: c, flags: c.ClientFlags(), fix: []string{"--cacert=" + bundle},
		cause: "not signed by any CA in", remedy: "--cacert",
	}, {
		name: "foreign certificate for two members", cluster: c,
		flags: append(keyPairFlags("--", pair), "--cacert="+bundle), fix: keyPairFlags("--", c.ClientPair),
		cause: "not signed by a CA that the member trusts", remedy: "--cert and --key",
	}}
}

func credentialMistakes(t *testing.T) []mistake {
	c := startClusterWithKey(t, cluster.Options{ExtraFlags: cheapLogins})
	enableAuth(t, c)
	login := func(user, password string) []string {
		file := filepath.Join(t.TempDir(), "password")
		require.NoError(t, os.WriteFile(file, []byte(password), 0o600))
		return []string{"--user=" + user, "--password-file=" + file}
	}
	root := login(cluster.RootUser, cluster.RootPassword)

	return []mistake{{
		name: "no user", cluster: c, fix: root,
		cause: "etcd requires authentication", remedy: "--user",
	}, {
		name: "wrong password", cluster: c, flags: login(cluster.RootUser, "wrong"), fix: root,
		cause: "authentication as user root failed", remedy: "password",
	}, {
		name: "unknown user", cluster: c, flags: login("nobody", cluster.RootPassword), fix: root,
		cause: "authentication as user nobody failed", remedy: "--user",
	}}
}

func (m mistake) run(t *testing.T) {
	flags := append([]string{"--allow-unauthenticated-clients"}, m.flags...)
	opts := parallax.Options{Endpoints: m.cluster.Endpoints(), Flags: flags, SkipReadyWait: true}
	if m.endpoints != nil {
		opts.Endpoints = m.endpoints
	}
	p := parallax.StartT(t, opts)
	waitForLogLine(t, p, "WARN", m.cause)

	// The probes of the endpoints end at different times, so wait until the status has settled.
	waitUntil(t, "a status with the cause and its remedy", func() error {
		if err := m.checkReport(harness.StatusReport(t, p)); err != nil {
			return err
		}
		text, _ := harness.RunParallax(t, "status", "--admin="+p.AdminURL)
		_, steps, _ := strings.Cut(text, "Next steps")
		hasWrongAdvice := wrongAdviceRE.MatchString(strings.Replace(text, "and keep its quorum", "", 1))
		if strings.Count(text, m.cause) != 1 || !strings.Contains(steps, m.remedy) || hasWrongAdvice {
			return fmt.Errorf("got:\n%s", text)
		}
		t.Log("\n" + text)
		return nil
	})
	assert.NotRegexp(t, `quorum-lost|restore\b|its credentials`, string(p.Log()))
	require.NoError(t, p.Close())

	p = parallax.StartT(t, parallax.Options{Endpoints: m.cluster.Endpoints(), Flags: slices.Concat(flags, m.fix)})
	client := connectAsRoot(t, p.ClientURL) // the client skips the login if authentication is off
	waitUntil(t, "a client to be served safely", func() error {
		if _, err := servingMemberID(t.Context(), client); err != nil {
			return err
		}
		r := harness.StatusReport(t, p)
		if r.Status != report.StatusConsistent || r.Monitoring.Clients.Safety != report.SafetyProtected {
			return fmt.Errorf("got %s", report.JSONLine(r))
		}
		return nil
	})
}

// checkReport returns an error unless r gives the cause once, and the remedy as its first step.
func (m mistake) checkReport(r *report.Report) error {
	lacksCause := func(n report.Notice) bool { return !strings.Contains(n.Message, m.cause) }
	numCauses := len(slices.DeleteFunc(r.Notices(), lacksCause))
	hasRemedy := len(r.NextSteps) > 0 && strings.Contains(r.NextSteps[0].Text, m.remedy)
	if numCauses != 1 || !hasRemedy {
		return fmt.Errorf("got the notices %+v and the steps %+v", r.Notices(), r.NextSteps)
	}
	return nil
}

func TestStatus_DescribesMaintenanceCalmly(t *testing.T) {
	t.Parallel()
	c := startPatientCluster(t)
	populateKeys(t, c, "/k/", 100, 20<<10)
	m, p := pickFollower(t, c), startVerified(t, c.Endpoints())
	expectCalmStatus := func(cause string) {
		t.Helper()
		text := waitForStatusText(t, p, cause+`.*1\. If you are restarting or defragmenting a member, wait`)
		assert.NotRegexp(t, "quorum-lost|restore|TLS", text)
	}

	finish := harness.StartBlockedDefrag(t, m)
	expectCalmStatus("(time out|timed out|stalled)")
	finish()

	require.NoError(t, m.Stop())
	expectCalmStatus("connection refused")
	require.NoError(t, m.Start(t.Context()))
	harness.WaitForMembers(t, p, len(c.Members))
}

// No other member can name the leader in this case.
func TestStatus_DescribesDefragmentationOfOnlyMemberCalmly(t *testing.T) {
	t.Parallel()
	c := startClusterWithKey(t, cluster.Options{Size: 1})
	populateKeys(t, c, "/k/", 100, 20<<10)
	p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints()})
	waitForStatusText(t, p, "only one member")

	finish := harness.StartBlockedDefrag(t, c.Members[0])
	text := waitForStatusText(t, p, `stalled.*Next steps`)
	assert.Contains(t, text, "If you are restarting or defragmenting a member, wait")
	assert.NotRegexp(t, "quorum-lost|restore", text)
	finish()
}

func TestCheck_SuggestsNoRecoveryForUnknownName(t *testing.T) {
	t.Parallel()
	out, _ := harness.RunParallax(t, "check", "--wait=0s", "--endpoints="+unresolvableURL)
	assert.Regexp(t, `(?s)cannot resolve.*1\. .*--endpoints`, out)
	assert.NotRegexp(t, wrongAdviceRE, out)
}

// startClusterWithKey avoids the warning about an empty cluster.
func startClusterWithKey(t *testing.T, opts cluster.Options) *cluster.Cluster {
	t.Helper()
	opts.ElectionTimeout = patientElectionTimeout
	c := cluster.StartT(t, opts)
	populateKeys(t, c, "/k/", 1, 1)
	return c
}

func keyPairFlags(prefix string, pair testutil.KeyPair) []string {
	return []string{prefix + "cert=" + pair.CertFile, prefix + "key=" + pair.KeyFile}
}

func securePeerURL(m *cluster.Member) string { return strings.TrimSuffix(m.ClientURL, "79") + "77" }

// listenOnAllPorts makes a member with TLS listen on httpURL and securePeerURL too. As with kubeadm,
// peers and clients share a CA.
func listenOnAllPorts(m *cluster.Member) error {
	m.Command = func(etcd string, flags []string) ([]string, error) {
		command := append([]string{etcd}, flags...)
		for _, flag := range flags {
			switch name, _, _ := strings.Cut(flag, "="); name {
			case "--cert-file", "--key-file", "--trusted-ca-file", "--client-cert-auth":
				command = append(command, "--peer-"+strings.TrimPrefix(flag, "--"))
			}
		}
		return append(command, "--listen-peer-urls="+m.PeerURL+","+securePeerURL(m)), nil
	}
	return listenOnHTTPURL(m)
}
