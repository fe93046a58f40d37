package etcdclient

import (
	"cmp"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/pflag"

	"github.com/etcd-parallax/parallax/internal/testutil/clitest"
)

// The printed parallax and etcdctl commands must work when pasted into the same
// shell. They must repeat the flags that were passed, and must not conflict
// with the variables that are set.
func TestCommandLine_PreservesConnectionSettings(t *testing.T) {
	t.Parallel()
	passwordFile := clitest.WriteFile(t, "a password", "secret\n")
	for name, tt := range map[string]struct {
		environ, args  []string
		check, etcdctl string
	}{
		"defaults": {check: "parallax check", etcdctl: "ETCDCTL_ENDPOINTS=http://m:1 etcdctl get a"},
		"flags": {
			args: []string{"--endpoints=https://a:1,https://b:1", "--cacert=my ca", "--user=root",
				"--password-file=" + passwordFile},
			check: "parallax check --cacert='my ca' --endpoints=https://a:1,https://b:1 --password-file='" +
				passwordFile + "' --user=root",
			etcdctl: `ETCDCTL_CACERT='my ca' ETCDCTL_ENDPOINTS=http://m:1 ETCDCTL_USER=root:"$(cat '` + passwordFile +
				`')" etcdctl get a`,
		},
		"etcdctl's variables": {
			environ: []string{"ETCDCTL_ENDPOINTS=https://a:1", "ETCDCTL_CACERT=ca.crt", "ETCDCTL_USER=root:secret"},
			// etcdctl rejects a flag if the corresponding variable is also set.
			check: "parallax check", etcdctl: "ETCDCTL_CACERT=ca.crt ETCDCTL_ENDPOINTS=http://m:1 etcdctl get a",
		},
		"password from ETCDCTL_PASSWORD": {
			environ: []string{"ETCDCTL_PASSWORD=secret"}, args: []string{"--user=root"},
			check:   "parallax check --user=root",
			etcdctl: "ETCDCTL_ENDPOINTS=http://m:1 ETCDCTL_USER=root etcdctl get a",
		},
		"password in --user": {
			args:    []string{"--user=root:secret"},
			check:   "parallax check --user=root",
			etcdctl: "ETCDCTL_ENDPOINTS=http://m:1 ETCDCTL_USER=root etcdctl get a",
		},
		"password flag": {
			args:    []string{"--user=root", "--password=secret"},
			check:   "parallax check --user=root",
			etcdctl: "ETCDCTL_ENDPOINTS=http://m:1 ETCDCTL_USER=root etcdctl get a",
		},
		"parallax variables": {
			environ: []string{"PARALLAX_ENDPOINTS=https://a:1", "PARALLAX_CACERT=ca.crt"},
			check:   "parallax check", etcdctl: "ETCDCTL_CACERT=ca.crt ETCDCTL_ENDPOINTS=http://m:1 etcdctl get a",
		},
		"flags and variables": {
			environ: []string{"ETCDCTL_CACERT=other.crt"}, args: []string{"--endpoints=https://a:1", "--cacert=ca.crt"},
			check:   "parallax check --cacert=ca.crt --endpoints=https://a:1",
			etcdctl: "ETCDCTL_CACERT=ca.crt ETCDCTL_ENDPOINTS=http://m:1 etcdctl get a",
		},
	} {
		target, err := resolveTarget(t, tt.environ, tt.args...)
		if err != nil {
			t.Fatal(name, err)
		}
		if got := target.CommandLine("check"); got != tt.check {
			t.Errorf("%s: got  %s\nwant %s", name, got, tt.check)
		}
		got := strings.Join(target.etcdctlEnv("http://m:1"), " ") + " etcdctl get a"
		if got != tt.etcdctl {
			t.Errorf("%s: got  %s\nwant %s", name, got, tt.etcdctl)
		}
		if out, err := exec.CommandContext(t.Context(), "sh", "-n", "-c", got).CombinedOutput(); err != nil &&
			!errors.Is(err, exec.ErrNotFound) {
			t.Errorf("%s: %v: %s", got, err, out)
		}
	}
}

// After running the command, a shell must have the runbook's variables and the
// settings that are needed to connect to the members.
func TestRunbookShellSetup_SetsVariables(t *testing.T) {
	passwordFile := clitest.WriteFile(t, "a password", "secret\n")
	target, err := resolveTarget(t, []string{"ETCDCTL_ENDPOINTS=https://a:1"}, "--cacert=my ca", "--user=root",
		"--password-file="+passwordFile)
	if err != nil {
		t.Fatal(err)
	}
	line := target.RunbookShellSetup([]string{"https://a:1", "https://b:1"}, "https://b:1")
	cmd := exec.CommandContext(t.Context(), "sh", "-c",
		line+`; echo "$ALL $KEEP $ETCDCTL_ENDPOINTS"; env | grep -E "^(ETCDCTL|PARALLAX)_" | sort`)
	cmd.Env = append(os.Environ(), "ETCDCTL_ENDPOINTS=https://a:1")
	const want = "https://a:1,https://b:1 https://b:1 \nETCDCTL_CACERT=my " +
		"ca\nETCDCTL_USER=root:secret\nPARALLAX_ENDPOINTS=https://a:1,https://b:1\n"
	if out, err := cmd.Output(); err != nil || string(out) != want {
		t.Errorf("%s: %v\n%s", line, err, out)
	}

	// If no member to keep is known, KEEP must be cleared. A value from an
	// earlier incident could name the member that is divergent now.
	line = target.RunbookShellSetup([]string{"https://a:1", "https://b:1"}, "")
	if out, err := exec.CommandContext(t.Context(), "sh", "-c",
		"KEEP=https://a:1; "+line+`; echo "$KEEP"`).Output(); err != nil || string(out) != "\n" {
		t.Errorf("%s: %v\n%s", line, err, out)
	}
}

// Repair commands are also pasted on other hosts, where the settings that were
// detected or taken from the environment here are not available.
func TestPortableCommandLine_IncludesDetectedSettings(t *testing.T) {
	root, password := t.TempDir(), clitest.WriteFile(t, "password", "secret\n")
	manifest := root + "/etc/kubernetes/manifests/etcd.yaml"
	text := "- --listen-client-urls=https://127.0.0.1:2379,https://10.0.0.1:2379\n- --trusted-ca-file=/pki/ca.crt\n" +
		"- --cert-file=/pki/server.crt\n- --key-file=/pki/server.key\n"
	if err := errors.Join(os.MkdirAll(filepath.Dir(manifest), 0o755),
		os.WriteFile(manifest, []byte(text), 0o600)); err != nil {
		t.Fatal(err)
	}
	for name, tt := range map[string]struct {
		environ []string
		root    string
		want    string
	}{
		"detected on a control plane node": {root: root,
			want: "--cacert=" + root + "/pki/ca.crt --cert=" + root + "/pki/healthcheck-client.crt --key=" + root +
				"/pki/healthcheck-client.key "},
		"TLS settings from the environment": {
			environ: []string{"ETCDCTL_CACERT=ca.crt", "ETCDCTL_ENDPOINTS=https://a:1"},
			want:    "--cacert=ca.crt "},
		"user with a password file": {environ: []string{"PARALLAX_USER=u",
			"PARALLAX_PASSWORD_FILE=" + password}, want: "--password-file=" + password + " --user=u "},
		"password from the environment": {environ: []string{"ETCDCTL_USER=root:secret"}},
	} {
		var target Target
		system := System{Environ: tt.environ, RootDir: cmp.Or(tt.root, "/nonexistent")}
		target.AddFlags(pflag.NewFlagSet("", pflag.ContinueOnError), system)
		if err := target.LoadConnectionSettings(); err != nil {
			t.Fatal(name, err)
		}
		want := "parallax check " + tt.want + "--endpoints=https://10.0.0.2:2379"
		if got := target.PortableCommandLine([]string{"https://10.0.0.2:2379"}, "check"); got != want {
			t.Errorf("%s: got  %s\nwant %s", name, got, want)
		}
	}
}
