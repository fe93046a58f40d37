package e2e

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestReadiness_MatchesWhetherClientsAreServed starts a proxy with various wrong credentials.
func TestReadiness_MatchesWhetherClientsAreServed(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{Size: 1, TLS: true, ExtraFlags: cheapLogins})
	enableAuth(t, c)
	otherCA := testutil.NewCA(t.TempDir())
	good, bad := c.ClientPair, otherCA.Issue("client")
	cert := keyPairFlags

	cases := harness.NewSubtests(t, 3)
	defer cases.Wait()
	for _, tc := range []struct {
		name      string
		flags     []string
		wantReady bool
	}{
		{"wrong CA", append(cert("--", good), "--cacert="+otherCA.CertFile), false},
		{"no certificate", nil, false},
		{"wrong certificate", cert("--", bad), false},
		{"wrong certificate for clients", slices.Concat(cert("--", bad), cert("--shadow-", good)), false},
		{"wrong certificate for the shadow", slices.Concat(cert("--", good), cert("--shadow-", bad)), true},
		{"wrong password", append(cert("--", good), "--user=root:wrong"), true},
	} {
		cases.Go(tc.name, func(t *testing.T) {
			p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), SkipReadyWait: true,
				Flags: append([]string{"--cacert=" + c.CA.CertFile, "--allow-unauthenticated-clients"}, tc.flags...)})
			harness.Eventually(t, "the first probe to end", func() bool {
				return harness.SumMetric(t, p, "parallax_member_up")+harness.SumMetric(t, p, outOfRotationMetric) > 0
			})
			if tc.wantReady {
				require.NoError(t, p.WaitReady(t.Context()))
				connectToMember(t, p, c.Members[0])
				return
			}
			for range 2 {
				if _, err := memberIDOfNewConn(t, p); err == nil {
					t.Error("a client was served")
				}
				if out, code := harness.RunParallax(t, "status", "--probe=ready", "--admin="+p.AdminURL); code == 0 {
					t.Errorf("the proxy is ready: %s", out)
				}
			}
		})
	}
}

// TestAuth_ClientsDoNotInheritParallaxUser follows the proxy guide, which says to give --cert
// a common name that is not an etcd user. The first case shows why.
func TestAuth_ClientsDoNotInheritParallaxUser(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{TLS: true, ExtraFlags: cheapLogins})
	passwordFile := enableAuthWithReader(t, c, "/secret")
	for _, tc := range []struct {
		commonName string
		wantErr    error
	}{
		{"reader", nil},
		{"proxy", rpctypes.ErrPermissionDenied},
	} {
		pair := c.CA.Issue(tc.commonName, testutil.WithCommonName(tc.commonName))
		p := parallax.StartT(t, parallax.Options{Endpoints: c.Endpoints(), Flags: []string{
			"--cacert=" + c.CA.CertFile, "--cert=" + pair.CertFile, "--key=" + pair.KeyFile,
			"--user=reader", "--password-file=" + passwordFile, "--allow-unauthenticated-clients",
		}})
		harness.Eventually(t, "the members to be compared", func() bool {
			return harness.StatusReport(t, p).Status == report.StatusConsistent
		})
		client, err := clientv3.New(clientv3.Config{Endpoints: []string{p.ClientURL}, Logger: zap.NewNop()})
		require.NoError(t, err)
		t.Cleanup(func() { _ = client.Close() })
		ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
		t.Cleanup(cancel)
		if _, err := client.Get(ctx, "/secret"); !errors.Is(err, tc.wantErr) {
			t.Errorf("a read without a password, with the name %q: got %v, want %v", tc.commonName, err, tc.wantErr)
		}
	}
}

// TestAuth_OnlyAllowedNamesActAsProxy gives Parallax the certificate of root, and connects
// with certificates from the same CA that have no permissions of their own.
func TestAuth_OnlyAllowedNamesActAsProxy(t *testing.T) {
	t.Parallel()
	c := cluster.StartT(t, cluster.Options{Size: 1, TLS: true, ExtraFlags: cheapLogins})
	enableAuth(t, c)
	canRead := func(url, name string) bool {
		ctx, cancel := context.WithTimeout(t.Context(), harness.RequestTimeout)
		defer cancel()
		pair := c.CA.Issue(name, testutil.WithCommonName(name))
		return rangeWithoutReconnect(ctx, hostPort(url), c.CA.ClientTLS(pair)) == nil
	}
	if canRead(c.Members[0].ClientURL, "tenant") {
		t.Fatal("the tenant can read directly")
	}

	ip, err := parallax.FreeIP()
	require.NoError(t, err)
	pair := c.CA.Issue("listener", testutil.WithHosts(ip))
	flags := append(c.ClientFlags(),
		"--cert-file="+pair.CertFile, "--key-file="+pair.KeyFile, "--trusted-ca-file="+c.CA.CertFile)
	opts := parallax.Options{Endpoints: c.Endpoints(), IP: ip, ClientSchemes: []string{"https"}, Flags: flags}
	p, err := parallax.Start(t.Context(), opts)
	if err == nil {
		require.NoError(t, p.Close())
	}
	if err == nil || !strings.Contains(err.Error(), "--client-cert-allowed-cn") {
		t.Errorf("starting without allowed names: got %v, want an error that names the flag", err)
	}

	for _, allowed := range []string{"app", "*"} {
		opts.Flags = append(slices.Clone(flags), "--client-cert-allowed-cn="+allowed,
			"--clients-act-as="+cluster.ClientCommonName)
		p := parallax.StartT(t, opts)
		for name, want := range map[string]bool{"app": true, "tenant": allowed == "*"} {
			if got := canRead(p.ClientURL, name); got != want {
				t.Errorf("with %s allowed, %s can read = %t, want %t", allowed, name, got, want)
			}
		}
		require.NoError(t, p.Close())
	}
}

// Without a login, etcd takes the user from the certificate, which may be root, an unknown
// user or nobody.
func TestAuth_EveryCommandReportsFailedLogin(t *testing.T) {
	t.Parallel()
	for _, version := range binary.EtcdVersions() {
		t.Run(version, func(t *testing.T) { testEveryCommandReportsFailedLogin(t, version) })
	}
}

func testEveryCommandReportsFailedLogin(t *testing.T, version string) {
	c := cluster.StartT(t, cluster.Options{Version: version, TLS: true, ExtraFlags: cheapLogins})
	populateKeys(t, c, "/k/", 1, 1)
	backup := filepath.Join(t.TempDir(), "backup.db")
	require.NoError(t, c.Members[0].SaveSnapshot(t.Context(), backup))
	enableAuth(t, c)
	endpoints := "--endpoints=" + strings.Join(c.Endpoints(), ",")
	const failure = "authentication as user root failed"
	expectLoginStep := func(name string, r *report.Report) {
		t.Helper()
		details := fmt.Sprintf("certificate of %q: %s", name, report.JSONLine(r))
		assert.Equal(t, report.StatusInconclusive, r.Status, details)
		assert.True(t, r.HasNotice(report.CodeLoginFailed), details)
		require.NotEmpty(t, r.NextSteps, details)
		assert.Contains(t, r.NextSteps[0].Text, "password", details)
		for _, text := range []string{"quorum", "etcd log"} {
			if line := string(report.JSONLine(r)); strings.Contains(line, text) {
				t.Errorf("certificate of %q: %q misleads in %s", name, text, line)
			}
		}
	}

	for _, name := range []string{cluster.RootUser, "stranger", ""} {
		flags := append(certificateFlags(c, name), "--user=root:wrong")
		for _, command := range [][]string{
			{"check"}, {"check", "--read-keys"}, {"check-snapshot", backup, "--cluster"},
		} {
			r, _ := harness.RunReport(t, slices.Concat(command, flags, []string{endpoints})...)
			expectLoginStep(name, r)
		}
		for _, command := range [][]string{
			{"repair", "remove", "--manual", "--member=m2", "--yes", "--repair-dir=" + t.TempDir() + "/new"},
			{"repair", "lost-writes", "--file=" + backup, "--keep=m1"},
		} {
			out, code := harness.RunParallax(t, slices.Concat(command, flags, []string{endpoints})...)
			assert.Equal(t, 3, code, "%s with the certificate of %q:\n%s", command, name, out)
			assert.Contains(t, out, failure, "%s with the certificate of %q", command, name)
			assert.NotContains(t, out, "quorum", "%s with the certificate of %q", command, name)
		}
		if name == cluster.RootUser {
			continue // serve has no need to log in
		}
		p := parallax.StartT(t, parallax.Options{
			Endpoints: c.Endpoints(), Flags: append(flags, "--allow-unauthenticated-clients"),
		})
		waitForStatusText(t, p, failure)
		expectLoginStep(name, harness.StatusReport(t, p))
		require.NoError(t, p.Close())
	}
}

func TestAuth_CertificateOfUnknownUserLeadsToRoot(t *testing.T) {
	t.Parallel()
	for _, version := range binary.EtcdVersions() {
		t.Run(version, func(t *testing.T) { testCertificateOfUnknownUserLeadsToRoot(t, version) })
	}
}

func testCertificateOfUnknownUserLeadsToRoot(t *testing.T, version string) {
	c := cluster.StartT(t, cluster.Options{Version: version, TLS: true, ExtraFlags: cheapLogins})
	populateKeys(t, c, "/k/", 1, 1)
	enableAuth(t, c)
	flags := append(certificateFlags(c, "stranger"), "--endpoints="+strings.Join(c.Endpoints(), ","))
	for _, command := range [][]string{{"check"}, {"check", "--read-keys"}} {
		r, _ := harness.RunReport(t, slices.Concat(command, flags)...)
		line := string(report.JSONLine(r))
		require.True(t, r.HasNotice(report.CodePermissionDenied), "%s: want a denied permission, got %s", command, line)
		require.Contains(t, line, "set --user", "%s", command)
		require.Len(t, r.NextSteps, 1, "%s: %s", command, line)
		args := strings.Fields(r.NextSteps[0].Command + " --password=" + cluster.RootPassword)[1:]
		if out, code := harness.RunParallax(t, args...); code != 0 {
			t.Errorf("%s: exit code %d:\n%s", args, code, out)
		}
	}
}

func certificateFlags(c *cluster.Cluster, commonName string) []string {
	pair := c.CA.Issue("user-"+commonName, testutil.WithCommonName(commonName))
	return []string{"--cacert=" + c.CA.CertFile, "--cert=" + pair.CertFile, "--key=" + pair.KeyFile}
}
