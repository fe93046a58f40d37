package etcdclient

import (
	"cmp"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/testutil"
)

// A printed command must work when pasted into the same shell, so it repeats the
// flags that were passed, but no variables.
func TestCommandLine_PreservesConnectionSettings(t *testing.T) {
	t.Parallel()
	passwordFile := testutil.WriteFile(t, "a password", "secret\n")
	for name, tt := range map[string]struct {
		environ, args []string
		check         string
	}{
		"defaults": {check: "parallax check"},
		"flags": {
			args: []string{"--endpoints=https://a:1,https://b:1", "--cacert=my ca", "--user=root",
				"--password-file=" + passwordFile},
			check: "parallax check --cacert='my ca' --endpoints=https://a:1,https://b:1 --password-file='" +
				passwordFile + "' --user=root",
		},
		"etcdctl's variables": {
			environ: []string{"ETCDCTL_ENDPOINTS=https://a:1", "ETCDCTL_CACERT=ca.crt", "ETCDCTL_USER=root:secret"},
			check:   "parallax check",
		},
		"password from ETCDCTL_PASSWORD": {
			environ: []string{"ETCDCTL_PASSWORD=secret"}, args: []string{"--user=root"},
			check: "parallax check --user=root",
		},
		"password in --user": {
			args:  []string{"--user=root:secret"},
			check: "parallax check --user=root",
		},
		"password flag": {
			args:  []string{"--user=root", "--password=secret"},
			check: "parallax check --user=root",
		},
		"parallax variables": {
			environ: []string{"PARALLAX_ENDPOINTS=https://a:1", "PARALLAX_CACERT=ca.crt"},
			check:   "parallax check",
		},
		"flags and variables": {
			environ: []string{"ETCDCTL_CACERT=other.crt"}, args: []string{"--endpoints=https://a:1", "--cacert=ca.crt"},
			check: "parallax check --cacert=ca.crt --endpoints=https://a:1",
		},
	} {
		target, err := resolveTarget(t, append(tt.environ, "ETCDCTL_ENDPOINTS=a:1"), tt.args...)
		require.NoError(t, err, name)
		if got := target.CommandLine("check"); got != tt.check {
			t.Errorf("%s: got  %s\nwant %s", name, got, tt.check)
		}
	}
}

// newKubeadmRoot returns a root directory with a manifest that has etcdFlags.
func newKubeadmRoot(t *testing.T, etcdFlags ...string) string {
	root := t.TempDir()
	manifest := root + "/etc/kubernetes/manifests/etcd.yaml"
	text := "spec:\n  containers:\n  - command:\n    - etcd\n    - " + strings.Join(etcdFlags, "\n    - ") + "\n"
	err := errors.Join(os.MkdirAll(filepath.Dir(manifest), 0o755),
		os.WriteFile(manifest, []byte(text), 0o600))
	require.NoError(t, err)
	return root
}

// Repair commands are pasted on other hosts, which lack the environment of this
// one, but detect their own etcd.
func TestPortableCommandLine_IncludesSettingsUnlessDetected(t *testing.T) {
	const url = "https://10.0.0.2:2379"
	password := testutil.WriteFile(t, "password", "secret\n")
	root := newKubeadmRoot(t, "--listen-client-urls=https://127.0.0.1:2379,https://10.0.0.1:2379",
		"--trusted-ca-file=/pki/ca.crt", "--cert-file=/pki/server.crt", "--key-file=/pki/server.key")
	for name, tt := range map[string]struct {
		environ []string
		root    string
		want    string
	}{
		"detected on a control plane node": {
			root: root, environ: []string{"PARALLAX_REDACT_KEYS=/app/"}, want: "--redact-keys=/app/",
		},
		"TLS settings from the environment": {
			environ: []string{"ETCDCTL_CACERT=ca.crt", "ETCDCTL_ENDPOINTS=https://a:1"},
			want:    "--cacert=ca.crt --endpoints=" + url,
		},
		"user with a password file": {
			environ: []string{"PARALLAX_ENDPOINTS=a:1", "PARALLAX_USER=u", "PARALLAX_PASSWORD_FILE=" + password},
			want:    "--password-file=" + password + " --user=u --endpoints=" + url,
		},
		"password from the environment": {
			environ: []string{"ETCDCTL_ENDPOINTS=a:1", "ETCDCTL_USER=root:secret"},
			want:    "--user=root --endpoints=" + url,
		},
	} {
		var target Target
		flags := pflag.NewFlagSet("", pflag.ContinueOnError)
		new(cli.RedactionFlags).AddFlags(flags)
		target.AddFlags(flags, System{Environ: tt.environ, RootDir: cmp.Or(tt.root, "/nonexistent")})
		require.NoError(t, target.LoadConnectionSettings(), name)
		if got, want := target.PortableCommandLine([]string{url}, "check"), "parallax check "+tt.want; got != want {
			t.Errorf("%s: got  %s\nwant %s", name, got, want)
		}
	}
}

func TestEtcdctlCommandLine_InheritsOnlyPasswordOfSameUser(t *testing.T) {
	for environ, want := range map[string]string{
		"ETCDCTL_USER=reader ETCDCTL_PASSWORD=other": "ETCDCTL_USER=root ETCDCTL_PASSWORD= etcdctl",
		"ETCDCTL_USER=reader:other":                  "ETCDCTL_USER=root etcdctl",
		"ETCDCTL_USER=root ETCDCTL_PASSWORD=secret":  "etcdctl",
		"ETCDCTL_USER=root:secret":                   "etcdctl",
	} {
		var target Target
		flags := pflag.NewFlagSet("", pflag.ContinueOnError)
		target.AddFlags(flags, System{Environ: strings.Fields(environ), RootDir: t.TempDir()})
		args := []string{"--endpoints=b:1", "--user=root:secret"}
		err := errors.Join(flags.Parse(args), target.LoadConnectionSettings())
		require.NoError(t, err)
		if got := target.EtcdctlCommandLine("a:1"); got != want+" --endpoints=a:1" {
			t.Errorf("%s: got %q, want %q and the endpoint", environ, got, want)
		}
	}
}

// etcdctl has no equivalent of --tls-server-name, and would reject the certificate.
func TestEtcdctlCommandLine_IsEmptyIfServerNameIsNeeded(t *testing.T) {
	target, err := resolveTarget(t, nil, "--endpoints=https://a:1", "--tls-server-name=etcd")
	require.NoError(t, err)
	if got := target.EtcdctlCommandLine("https://a:1"); got != "" {
		t.Errorf("got %q, want no command", got)
	}
	if target.EtcdctlCommandLine("http://b:1") == "" {
		t.Error("got no command for a member without TLS")
	}
}
