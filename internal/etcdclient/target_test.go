package etcdclient

import (
	"strings"
	"testing"
	"time"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
)

// resolveTarget returns a Target for the given environment and flags, and the
// result of its LoadConnectionSettings method.
func resolveTarget(t *testing.T, environ []string, args ...string) (*Target, error) {
	t.Helper()
	var target Target
	fs := pflag.NewFlagSet("", pflag.ContinueOnError)
	target.AddFlags(fs, System{Environ: environ, RootDir: "/nonexistent", Dial: etcdtest.Dial})
	require.NoError(t, fs.Parse(args))
	return &target, target.LoadConnectionSettings()
}

// Flags take precedence over PARALLAX_ variables, which take precedence over
// etcdctl's variables.
func TestResolve_ReadsEnvironment(t *testing.T) {
	passwordFile := testutil.WriteFile(t, "password", "secret\n")
	for name, tt := range map[string]struct {
		environ, args  []string
		endpoint       string
		user, password string
		cacert         string
	}{
		"etcdctl variables": {
			environ:  []string{"ETCDCTL_ENDPOINTS=a:1", "ETCDCTL_CACERT=ca.crt", "ETCDCTL_USER=root:a:b"},
			endpoint: "https://a:1",
			user:     "root",
			password: "a:b",
			cacert:   "ca.crt",
		},
		"separate user and password variables": {
			environ:  []string{"ETCDCTL_ENDPOINTS=http://a:1", "ETCDCTL_USER=root", "ETCDCTL_PASSWORD=p"},
			endpoint: "http://a:1",
			user:     "root",
			password: "p",
		},
		"parallax variables override etcdctl variables": {
			environ:  []string{"ETCDCTL_ENDPOINTS=a:1", "PARALLAX_ENDPOINTS=b:1,c:1"},
			endpoint: "http://b:1",
		},
		"flag overrides all variables": {
			environ:  []string{"ETCDCTL_ENDPOINTS=a:1", "PARALLAX_ENDPOINTS=b:1"},
			args:     []string{"--endpoints=d:1"},
			endpoint: "http://d:1",
		},
		"parallax user variables": {
			environ:  []string{"PARALLAX_USER=shadow", "PARALLAX_PASSWORD_FILE=" + passwordFile},
			args:     []string{"--endpoints=a:1"},
			endpoint: "http://a:1",
			user:     "shadow",
		},
		"secure transport": {
			args:     []string{"--endpoints=a:1", "--insecure-transport=false"},
			endpoint: "https://a:1",
		},
		"configuration file": {
			args:     []string{"--config=" + testutil.WriteFile(t, "p.yaml", "endpoints: e:1")},
			endpoint: "http://e:1",
		},
		"empty etcdctl variable is ignored": {
			environ:  []string{"ETCDCTL_ENDPOINTS="},
			endpoint: "http://127.0.0.1:2379",
		},
		"CA with an http endpoint": {
			environ:  []string{"ETCDCTL_CACERT=ca.crt"},
			args:     []string{"--endpoints=http://a:1"},
			endpoint: "http://a:1",
			cacert:   "ca.crt",
		},
	} {
		target, err := resolveTarget(t, tt.environ, tt.args...)
		require.NoError(t, err, name)
		assert.Equal(t, tt.endpoint, target.Seeds[0].String(), name)
		assert.Equal(t, tt.user, target.settings.User, name)
		assert.Equal(t, tt.password, target.settings.Password, name)
		assert.Equal(t, tt.cacert, target.TLSOptions.CACert, name)
	}
	if _, err := resolveTarget(t, []string{"ETCDCTL_INSECURE_SKIP_TLS_VERIFY=perhaps"}); clitest.ExitCode(err) != 2 ||
		!strings.Contains(err.Error(), "ETCDCTL_INSECURE_SKIP_TLS_VERIFY") {
		t.Errorf("got %v, want a usage error that names the variable", err)
	}
}

func TestResolve_AppliesEtcdctlTimeouts(t *testing.T) {
	for _, tt := range []struct {
		args, environ string
		wait, dial    time.Duration
	}{
		{"", "", 5 * time.Second, 2 * time.Second},
		{"--command-timeout=1s", "", time.Second, 2 * time.Second},
		{"--dial-timeout=1m", "", time.Minute, time.Minute},
		{"--dial-timeout=1m --command-timeout=1m --wait=1s", "", time.Second, time.Minute},
		{"", "ETCDCTL_COMMAND_TIMEOUT=1m ETCDCTL_DIAL_TIMEOUT=1s", time.Minute, time.Second},
	} {
		target, err := resolveTarget(t, strings.Fields(tt.environ), strings.Fields(tt.args)...)
		require.NoError(t, err, "%+v", tt)
		assert.Equal(t, tt.wait, target.WaitTimeout, "%+v", tt)
		assert.Equal(t, tt.dial, target.settings.DialTimeout, "%+v", tt)
	}
}
