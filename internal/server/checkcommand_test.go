package server

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

func TestCommands_WorkInAnyDirectory(t *testing.T) {
	dir := t.TempDir()
	t.Chdir(dir)
	cfg := config.Default()
	assert.Equal(t, "parallax log", logCommand(cfg))

	cfg.ListenAdminURLs = []endpoint.Endpoint{{Scheme: "unix", Address: "my admin.sock"}}
	assert.Equal(t, "parallax log --admin='unix://"+dir+"/my admin.sock'", logCommand(cfg))

	cfg.User, cfg.PasswordFile = "root", "link/../password"
	assert.Contains(t, checkFlags(cfg), "--password-file="+dir+"/link/../password")
}

// The check command that an event suggests must connect to the members with
// the same TLS settings as the shadow.
func TestCheckTLSFlags(t *testing.T) {
	cfg := &config.Config{CACert: "/ca", Cert: "/cert", Key: "/key"}
	for scheme, want := range map[string]string{"http": "", "https": "--cacert=/ca --cert=/cert --key=/key"} {
		cfg.Endpoints = []endpoint.Endpoint{{Scheme: scheme, Address: "10.0.0.1:2379"}}
		if got := strings.Join(checkTLSFlags(cfg), " "); got != want {
			t.Errorf("%s endpoint: flags = %q, want %q", scheme, got, want)
		}
	}

	cfg.Endpoints[0].Scheme = "https"
	cfg.ShadowCert, cfg.ShadowKey = "/own", "/own-key"
	cfg.CACert, cfg.TLSServerName, cfg.InsecureSkipTLSVerify = "", "etcd", true
	const want = "--cert=/own --key=/own-key --tls-server-name=etcd --insecure-skip-tls-verify"
	if got := strings.Join(checkTLSFlags(cfg), " "); got != want {
		t.Errorf("with --shadow-cert: flags = %q, want %q", got, want)
	}
}

func TestCheckFlags_IncludeUserButNotPassword(t *testing.T) {
	for want, cfg := range map[string]*config.Config{
		"--user=root":                    {User: "root", Password: "hunter2"},
		"--user=root --password-file=/f": {User: "root", PasswordFile: "/f"},
		"--user=root --redact-keys=/a":   {User: "reader", PasswordFile: "/f", RedactKeys: []string{"/a"}},
		"":                               {},
	} {
		if got := strings.Join(checkFlags(cfg), " "); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
