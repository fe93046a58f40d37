package config

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// etcdctl's variables have lower precedence than flags, PARALLAX_* variables
// and the configuration file.
func TestLoad_FallsBackToEtcdctlEnvVars(t *testing.T) {
	etcdctlEnv := []string{"ETCDCTL_ENDPOINTS=https://a:1,b:1", "ETCDCTL_CACERT=ca", "ETCDCTL_CERT=crt",
		"ETCDCTL_KEY=key", "ETCDCTL_USER=root:hunter2", "ETCDCTL_API=3", "ETCDCTL_WRITE_OUT=json"}
	for name, tt := range map[string]struct {
		args, environ []string
		want          string // the endpoints, CA file and certificate file, separated by spaces
		warning       string // the expected prefix of the warnings, or "" for none
	}{
		"all variables": {nil, etcdctlEnv, "https://a:1,https://b:1 ca crt",
			"using settings from etcdctl's environment variables: ETCDCTL_ENDPOINTS=https://a:1,b:1 " +
				"ETCDCTL_CACERT=ca ETCDCTL_CERT=crt ETCDCTL_KEY=key ETCDCTL_USER=root"},
		"flag takes precedence": {[]string{"--endpoints=c:1", "--cacert=other"}, etcdctlEnv,
			"https://c:1 other crt", "using"},
		"PARALLAX variable takes precedence": {nil, append([]string{"PARALLAX_ENDPOINTS=https://d:1"}, etcdctlEnv...),
			"https://d:1 ca crt", "using"},
		"file takes precedence": {[]string{"--config=" + writeConfigFile(t, "endpoints: https://e:1\n")}, etcdctlEnv,
			"https://e:1 ca crt", "using"},
		"empty variable is ignored": {nil, []string{"ETCDCTL_ENDPOINTS="}, "http://127.0.0.1:2379  ", ""},
		"secure transport without TLS files": {nil,
			[]string{"ETCDCTL_ENDPOINTS=a:1", "ETCDCTL_INSECURE_TRANSPORT=false"},
			"https://a:1  ", "using"},
		"cacert flag overrides skip-verify variable": {[]string{"--endpoints=https://a:1", "--cacert=ca"},
			[]string{"ETCDCTL_INSECURE_SKIP_TLS_VERIFY=true"}, "https://a:1 ca ", ""},
		"skip-verify variable overrides cacert variable": {nil,
			[]string{"ETCDCTL_INSECURE_SKIP_TLS_VERIFY=true", "ETCDCTL_CACERT=ca"},
			"https://127.0.0.1:2379  ", "using"},
		"certificate is dropped for unauthenticated listener": {
			[]string{"--listen-client-urls=http://127.0.0.1:23790", "--endpoints=https://a:1"},
			[]string{"ETCDCTL_CERT=crt", "ETCDCTL_KEY=key"}, "https://a:1  ", "using",
		},
	} {
		got, err := loadArgs(t, tt.args, tt.environ)
		if err != nil {
			t.Errorf("%s: %v", name, err)
			continue
		}
		summary := got.flagSet().Lookup("endpoints").Value.String() + " " + got.CACert + " " + got.Cert
		if summary != tt.want {
			t.Errorf("%s: got %q, want %q", name, summary, tt.want)
		}
		warnings := strings.Join(got.Warnings, "\n")
		if tt.warning == "" {
			assert.Empty(t, warnings, name)
		} else {
			assert.True(t, strings.HasPrefix(warnings, tt.warning),
				"%s: warnings = %q, want prefix %q", name, warnings, tt.warning)
		}
		if strings.Contains(warnings, "hunter2") {
			t.Errorf("%s: the warnings contain the password: %s", name, warnings)
		}
	}
	cfg, err := loadArgs(t, nil, etcdctlEnv)
	require.NoError(t, err)
	assert.Equal(t, "root", cfg.User, "want the user from ETCDCTL_USER")
	assert.Equal(t, "hunter2", cfg.Password, "want the password from ETCDCTL_USER")
}

// If the user has specified an etcd in a way that Parallax does not support, it
// must not silently connect to a different one.
func TestLoad_UnsupportedEndpointEnvVarPreventsDetection(t *testing.T) {
	kubeadm := filepath.Join(nodeFixturesDir, "kubeadm")
	for _, variable := range []string{"ETCDCTL_DISCOVERY_SRV=example.com", "ETCDCTL_ENDPOINT=https://a:1",
		"ETCDCTL_PEERS=https://a:1", "ETCD_ENDPOINTS=https://a:1"} {
		name, _, _ := strings.Cut(variable, "=")
		want := name + ": this environment variable is not supported; pass the address of an etcd member with " +
			"--endpoints"
		_, err := loadWithRoot(kubeadm, parseFlags(t, nil), []string{variable})
		checkValidationErrors(t, err, "no file", want)
		if _, err := loadConnection(t, []string{variable}); err == nil || err.Error() != want {
			t.Errorf("LoadConnection() error = %v, want %s", err, want)
		}
		for _, override := range []string{"PARALLAX_ENDPOINTS=https://b:1", "ETCDCTL_ENDPOINTS=https://b:1"} {
			_, err := loadConnection(t, []string{variable, override})
			// In etcdctl, DNS discovery takes precedence over ETCDCTL_ENDPOINTS.
			wantErr := name == "ETCDCTL_DISCOVERY_SRV" && strings.HasPrefix(override, "ETCDCTL")
			if (err != nil) != wantErr {
				t.Errorf("%s with %s: error = %v, want error: %t", variable, override, err, wantErr)
			}
		}
		if _, err := loadConnection(t, []string{variable}, "--endpoints=b:1"); err != nil {
			t.Errorf("%s with --endpoints: error = %v", variable, err)
		}
	}
}

// loadConnection loads the connection options as "parallax check" does.
func loadConnection(t *testing.T, environ []string, args ...string) (*Config, error) {
	t.Helper()
	fs := pflag.NewFlagSet("check", pflag.ContinueOnError)
	RegisterConnectionFlags(fs)
	require.NoError(t, fs.Parse(args))
	cfg, _, err := LoadConnection(fs, environ)
	return cfg, err
}

// A command that runs in the environment of a Parallax instance connects to the
// same cluster, even if that is set in the configuration file.
func TestLoadConnection_UsesSameSourcesAsServe(t *testing.T) {
	file := "PARALLAX_CONFIG=" + writeConfigFile(t,
		"endpoints: [https://a:1, https://b:1]\nshadow-cert: own\ncert: crt\nuser: px\n")
	cfg, err := loadConnection(t, []string{file, "ETCDCTL_ENDPOINTS=https://c:1", "PARALLAX_LOG_LEVEL=loud"})
	require.NoError(t, err)
	got := []string{cfg.Cert, fmt.Sprint(cfg.Endpoints), cfg.User}
	if want := []string{"own", "[https://a:1 https://b:1]", "px"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
	for _, tt := range []struct{ variable, want string }{
		{"PARALLAX_ENDPOINT=https://a:1",
			"PARALLAX_ENDPOINT: unknown environment variable; did you mean PARALLAX_ENDPOINTS?"},
		{"PARALLAX_ENDPOINTS=a", `PARALLAX_ENDPOINTS: "a" has no port`},
		{"PARALLAX_CONFIG=/nowhere", "--config: cannot read the configuration file /nowhere: no such file"},
		{"PARALLAX_CONFIG=" + writeConfigFile(t, "endpoint: https://a:1\n"),
			`unknown option "endpoint"; did you mean endpoints?`},
	} {
		_, err := loadConnection(t, []string{tt.variable})
		if err == nil || !strings.Contains(err.Error(), tt.want) {
			t.Errorf("%s: got %v, want %s", tt.variable, err, tt.want)
		}
		// A flag overrides an invalid variable, but not an invalid file.
		isFile := strings.HasPrefix(tt.variable, "PARALLAX_CONFIG=")
		if _, err := loadConnection(t, []string{tt.variable}, "--endpoints=b:1"); (err != nil) != isFile {
			t.Errorf("%s with --endpoints: error = %v", tt.variable, err)
		}
	}
}
