package main

import (
	"context"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/cmd/parallax/command"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
)

// The guides restart the service if "config print" accepts its file, so the command must reject
// every file with which serve cannot start. It must also accept every file with which serve can.
func TestConfigPrint_AgreesWithServe(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	ca := testutil.NewCA(dir)
	server, app := ca.Issue("server"), ca.Issue("app")
	expired := ca.Issue("expired", testutil.WithExpiry(time.Unix(1, 0)))
	missing, empty, truncated := dir+"/missing", dir+"/empty", dir+"/truncated"
	require.NoError(t, os.WriteFile(empty, nil, 0o600))
	require.NoError(t, os.WriteFile(truncated, testutil.Must(os.ReadFile(app.CertFile))[:100], 0o600))

	// Each case changes the setup of docs/tls.md, and an empty value removes an option.
	type options = map[string]string
	base := options{
		"listen-client-urls": "https://127.0.0.1:0", "listen-admin-urls": "http://127.0.0.1:0",
		"cert-file": server.CertFile, "key-file": server.KeyFile,
		"trusted-ca-file": ca.CertFile, "client-cert-allowed-cn": "[app]",
		"endpoints": "https://127.0.0.1:1", "cacert": ca.CertFile, "cert": app.CertFile, "key": app.KeyFile,
	}
	for _, tt := range []struct {
		name      string
		changes   options
		wantCode  int // as given in the help of both commands
		wantError string
	}{
		{"misspelled cert-file", options{"cert-file": missing}, 1, "missing does not exist"},
		{"key-file of another certificate", options{"key-file": app.KeyFile}, 1, "cannot be used with"},
		{"key of another certificate", options{"key": server.KeyFile}, 1, "cannot be used with"},
		{"empty cacert", options{"cacert": empty}, 1, "does not contain a certificate"},
		{"truncated cert", options{"cert": truncated}, 1, "is truncated"},
		{"directory as key", options{"key": dir}, 1, "cannot read key file"},
		{"key as trusted-ca-file", options{"trusted-ca-file": ca.KeyFile}, 1, "does not contain a certificate"},
		{"missing client-crl-file", options{"client-crl-file": missing}, 1, "missing does not exist"},
		{"empty client-crl-file", options{"client-crl-file": empty}, 1, "revocation list"},
		{"PEM as shadow-cert", options{"shadow-cert": "'-----BEGIN'", "shadow-key": missing}, 2, "pass the path"},
		{"observer with missing cacert", options{"listen-client-urls": "", "cacert": missing}, 1, "does not exist"},
		{"second common name", options{"client-cert-allowed-cn": "[app, admin]"}, 2, "--clients-act-as=app"},
		{"clients-act-as of another name", options{
			"client-cert-allowed-cn": "[app, admin]", "clients-act-as": "admin",
		}, 2, "--clients-act-as=app"},
		{"unknown option", options{"no-such-option": "true"}, 2, "no-such-option"},

		{"unchanged", nil, 0, ""},
		{"second common name with consent", options{
			"client-cert-allowed-cn": "[app, admin]", "clients-act-as": "app",
		}, 0, ""},
		{"missing shadow-cert", options{"shadow-cert": missing, "shadow-key": missing}, 0, ""},
		{"missing password-file", options{"user": "parallax", "password-file": missing}, 0, ""},
		{"expired cert-file", options{"cert-file": expired.CertFile, "key-file": expired.KeyFile}, 0, ""},
		{"observer with missing cert-file", options{"listen-client-urls": "", "cert-file": missing}, 0, ""},
		{"unusable state-dir", options{"state-dir": empty + "/state"}, 0, ""},
	} {
		t.Run(tt.name, func(t *testing.T) {
			values := maps.Clone(base)
			maps.Copy(values, tt.changes)
			var file strings.Builder
			for name, value := range values {
				if value != "" {
					file.WriteString(name + ": " + value + "\n")
				}
			}
			path := writeConfig(t, file.String())

			serveCode, serveLog := serveUntilStarted(t, path)
			require.Equal(t, tt.wantCode, serveCode, serveLog)
			printCode, stdout, stderr := printConfig(t, path)
			require.Equal(t, serveCode, printCode, stderr)

			errorPattern := regexp.MustCompile(`(?ms)^parallax: .*`)
			assert.Equal(t, errorPattern.FindString(serveLog), errorPattern.FindString(stderr))
			assert.Contains(t, errorPattern.FindString(stderr), tt.wantError)
			assert.Equal(t, printCode == command.ExitOK, stdout != "", "only a valid configuration is printed")
		})
	}
}

// The validation does not see the variables of the systemd unit, so the guides must tell the reader
// to write every option whose absence would cause a warning.
func TestConfigPrint_AcceptsDocumentedFilesWithoutWarning(t *testing.T) {
	t.Parallel()
	section := func(page, heading string) string {
		_, rest, found := strings.Cut(string(testutil.Must(os.ReadFile("../../docs/"+page))), "\n## "+heading+"\n")
		require.True(t, found, "%s has no section %q", page, heading)
		text, _, _ := strings.Cut(rest, "\n## ")
		return text
	}
	example := func(page, heading string) string {
		return regexp.MustCompile("(?s)```yaml\n(.*?)```").FindStringSubmatch(section(page, heading))[1]
	}

	const majority = "wait-for-majority: true\n"
	packaged := string(testutil.Must(os.ReadFile("../../deploy/systemd/parallax.yaml"))) +
		"listen-client-urls: http://127.0.0.1:23790\nendpoints: http://127.0.0.1:2379\n" + majority
	for _, option := range regexp.MustCompile("`[a-z-]+: [^`]+`").FindAllString(section("proxy.md", "systemd"), -1) {
		packaged += strings.Trim(option, "`") + "\n"
	}

	pki := t.TempDir()
	ca := testutil.NewCA(pki)
	ca.Issue("server")
	ca.Issue("apiserver-etcd-client", testutil.WithCommonName("kube-apiserver-etcd-client"))
	paths := strings.NewReplacer("/etc/parallax", pki, "/etc/kubernetes/pki/etcd", pki, "/etc/kubernetes/pki", pki)

	for name, file := range map[string]string{
		"systemd":       packaged,
		"example":       example("proxy.md", "A configuration file") + majority,
		"external etcd": paths.Replace(example("kubeadm.md", "External etcd")),
	} {
		t.Run(name, func(t *testing.T) {
			code, stdout, stderr := printConfig(t, writeConfig(t, file))
			assert.Equal(t, command.ExitOK, code)
			assert.Contains(t, stdout, majority)
			assert.Empty(t, stderr)
		})
	}
}

// writeConfig writes a configuration file, and returns its path.
func writeConfig(t *testing.T, content string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "parallax.yaml")
	require.NoError(t, os.WriteFile(path, []byte(content), 0o600))
	return path
}

// printConfig runs "config print" on the file at path.
func printConfig(t *testing.T, path string) (code int, stdout, stderr string) {
	var out, log testutil.LogBuffer
	code = command.Run(t.Context(), []string{"config", "print", "--config", path}, nil, &out, &log)
	return code, out.String(), log.String()
}

// serveUntilStarted runs serve on the file at path, and shuts it down if it starts.
func serveUntilStarted(t *testing.T, path string) (code int, stderr string) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var out, log testutil.LogBuffer
	exitCode := make(chan int, 1)
	go func() { exitCode <- command.Run(ctx, []string{"serve", "--config", path}, nil, &out, &log) }()

	waitFor(t, "serve to start or exit", func() bool {
		return len(exitCode) > 0 || strings.Contains(log.String(), servetest.AdminListenerLog)
	})
	cancel()
	code = <-exitCode
	return code, log.String()
}
