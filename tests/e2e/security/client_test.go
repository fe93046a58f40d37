package security

import (
	"errors"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// cheapLogins makes etcd hash passwords quickly.
var cheapLogins = []string{"--bcrypt-cost=4"}

// An authSite is a cluster with TLS and authentication, and a client with a valid
// certificate but without a password.
type authSite struct {
	*cluster.Cluster
	bob testutil.KeyPair
}

func newAuthSite(t *testing.T) authSite {
	t.Helper()
	c := cluster.StartT(t, cluster.Options{Size: 1, TLS: true, ExtraFlags: cheapLogins})
	_, putErr := c.Put(t.Context(), secretKey, secretValue)
	_, userErr := c.Client().UserAdd(t.Context(), "bob", "bob-password")
	require.NoError(t, putErr)
	require.NoError(t, userErr)
	require.NoError(t, c.EnableAuth(t.Context()))
	return authSite{Cluster: c, bob: c.CA.Issue("bob")}
}

// options returns the options of a proxy that verifies its clients.
func (s authSite) options(t *testing.T, flags ...string) parallax.Options {
	t.Helper()
	ip, err := loopback.Address()
	require.NoError(t, err)
	server := s.CA.Issue("server-"+ip, testutil.WithHosts(ip))
	return parallax.Options{
		IP: ip, Endpoints: s.Endpoints(), ClientSchemes: []string{"https"},
		Flags: slices.Concat(flags, []string{
			"--cacert=" + s.CA.CertFile, "--trusted-ca-file=" + s.CA.CertFile,
			"--cert-file=" + server.CertFile, "--key-file=" + server.KeyFile,
		}),
	}
}

// read reads the secret through p, on a new connection.
func (s authSite) read(t *testing.T, p *parallax.Process, pair testutil.KeyPair) error {
	t.Helper()
	client, err := cluster.Connect([]string{p.ClientURL}, s.CA.ClientTLS(pair))
	require.NoError(t, err)
	defer func() { _ = client.Close() }()
	_, err = client.Get(t.Context(), secretKey)
	return err
}

func certFlags(pair testutil.KeyPair, more ...string) []string {
	return append(more, "--cert="+pair.CertFile, "--key="+pair.KeyFile)
}

func TestClient_BecomesAnotherUserOnlyIfGranted(t *testing.T) {
	requireIsolation(t)
	t.Parallel()
	s := newAuthSite(t)
	root := s.ClientPair

	for name, tc := range map[string]struct{ flags, env []string }{
		"one other name": {flags: certFlags(root, "--client-cert-allowed-cn=bob")},
		"one more name":  {flags: certFlags(root, "--client-cert-allowed-cn=root,bob")},
		"other grant":    {flags: certFlags(root, "--client-cert-allowed-cn=bob", "--clients-act-as=bob")},
		"variables": {
			flags: []string{"--client-cert-allowed-cn=bob"},
			env:   []string{"ETCDCTL_CERT=" + root.CertFile, "ETCDCTL_KEY=" + root.KeyFile},
		},
	} {
		t.Run("refused with "+name, func(t *testing.T) {
			opts := s.options(t, tc.flags...)
			opts.Env = tc.env
			p, err := parallax.Start(t.Context(), opts)
			if err == nil {
				t.Errorf("Parallax has started, and bob's read returned the error %v", s.read(t, p, s.bob))
				require.NoError(t, p.Close())
			} else if !strings.Contains(err.Error(), "--clients-act-as") {
				t.Errorf("the error does not name --clients-act-as: %v", err)
			}
		})
	}

	nameless := s.CA.Issue("nameless", testutil.WithCommonName(""))
	for name, tc := range map[string]struct {
		flags   []string
		client  testutil.KeyPair
		wantErr error
	}{
		"no common name": {certFlags(nameless, "--client-cert-allowed-cn=bob"), s.bob, rpctypes.ErrPermissionDenied},
		"the same name":  {certFlags(root, "--client-cert-allowed-cn=root"), root, nil},
		"a grant":        {certFlags(root, "--client-cert-allowed-cn=bob", "--clients-act-as=root"), s.bob, nil},
	} {
		t.Run("starts with "+name, func(t *testing.T) {
			p := parallax.StartT(t, s.options(t, tc.flags...))
			if err := s.read(t, p, tc.client); !errors.Is(err, tc.wantErr) {
				t.Errorf("the read returned %v, want %v", err, tc.wantErr)
			}
		})
	}
}

func TestClient_GainsNothingFromReloadedCertificate(t *testing.T) {
	requireIsolation(t)
	t.Parallel()
	s := newAuthSite(t)
	pair := s.CA.Issue("proxy", testutil.WithCommonName(""))
	opts := s.options(t, certFlags(pair, "--client-cert-allowed-cn=bob")...)
	opts.Env = []string{"PARALLAX_USER=" + cluster.RootUser, "PARALLAX_PASSWORD=" + cluster.RootPassword}
	p := parallax.StartT(t, opts)

	reload := func(commonName string, wantSuccess float64) {
		s.CA.Issue("proxy", testutil.WithCommonName(commonName))
		require.NoError(t, p.Signal(syscall.SIGHUP))
		harness.Eventually(t, "the metric and the status to show the result of the reload", func() bool {
			if err := s.read(t, p, s.bob); !errors.Is(err, rpctypes.ErrPermissionDenied) {
				t.Fatalf("bob's read returned %v, want %v", err, rpctypes.ErrPermissionDenied)
			}
			success := harness.SumMetric(t, p, "parallax_tls_last_reload_successful", `role="etcd_client"`)
			warns := harness.StatusReport(t, p).HasNotice("certificate_not_reloaded")
			return success == wantSuccess && warns == (wantSuccess == 0)
		})
		if err := s.read(t, p, s.bob); !errors.Is(err, rpctypes.ErrPermissionDenied) {
			t.Fatalf("after the reload, bob's read returned %v, want %v", err, rpctypes.ErrPermissionDenied)
		}
	}
	reload(cluster.RootUser, 0)
	reload("", 1)
}
