package server

import (
	"context"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// The names of Kubernetes Secrets and of keys that match --redact-keys must not
// appear in any log, in any response of the admin API, or in --state-dir.
func TestServer_RedactsKeysInAllOutputs(t *testing.T) {
	const (
		redactedAppKey = "/app/<redacted, created at revision 3>"
		redactedSecret = "/registry/secrets/default/<redacted, created at revision 3>"
	)
	c := etcdtest.StartDivergent(t,
		"/app/tenant-aaaa", "/registry/pods/default/web", "/registry/secrets/default/token-bbbb")
	stateDir, logFile := t.TempDir(), filepath.Join(t.TempDir(), "log")
	cfg := configFromFlags(t,
		"--endpoints="+strings.Join(c.URLs(), ","), "--listen-admin-urls=http://127.0.0.1:0", "--log-level=debug",
		"--redact-keys=/app/", "--state-dir="+stateDir, "--divergence-log="+logFile)

	var log testutil.LogBuffer
	stderr := NewAsyncWriter(&log)
	defer stderr.Close(testTimeout)
	ctx, cancel := context.WithCancel(t.Context())
	s, err := newServer(ctx, cfg, io.Discard, stderr)
	require.NoError(t, err)
	runErr := make(chan error, 1)
	go func() { runErr <- s.run(ctx, func() (*config.Config, error) { return cfg, nil }, nil) }()

	readLogFile := func() string {
		data, _ := os.ReadFile(logFile)
		return string(data)
	}
	waitFor(t, "all three keys in the divergence log", func() bool {
		text := readLogFile()
		return strings.Contains(text, redactedAppKey) &&
			strings.Contains(text, redactedSecret) &&
			strings.Contains(text, "default/web")
	})

	outputs := map[string]string{"--divergence-log": readLogFile()}
	adminAddr := servetest.WaitForAddress(t, &log, servetest.AdminListenerLog)
	for _, path := range []string{"/v1/log", "/v1/status", "/metrics", "/readyz?verbose", "/"} {
		_, outputs[path] = servetest.HTTPGet(t, "http://"+adminAddr+path)
	}

	hidden := s.statusReport(false)
	assert.NotRegexp(t, "default/|/pods/|/app/<", string(report.JSONLine(hidden)))
	assert.True(t, hidden.HasNotice(report.CodeKeysHidden))
	assert.Equal(t, report.StatusDivergent, hidden.Status)
	assert.False(t, s.statusReport(true).HasNotice(report.CodeKeysHidden))

	waitFor(t, "the key for hashing values to be saved", func() bool {
		_, err := os.Stat(filepath.Join(stateDir, "hash.key"))
		return err == nil
	})

	cancel()
	if err := <-runErr; err != nil {
		t.Error(err)
	}
	stderr.Close(testTimeout) // flushes the log
	outputs["operational log"] = log.String()
	persisted, err := os.ReadFile(filepath.Join(stateDir, "incident.json"))
	if err != nil {
		t.Error(err)
	}
	outputs["--state-dir"] = string(persisted)

	for name, text := range outputs {
		assert.NotEmpty(t, text, name)
		assert.NotContains(t, text, "tenant-", "%s contains a key that should be redacted", name)
		assert.NotContains(t, text, "token-", "%s contains a key that should be redacted", name)
	}
	for name, want := range map[string]string{
		"--divergence-log": redactedAppKey,
		"/v1/log":          redactedSecret,
		"operational log":  "parallax check --redact-keys=/app/ ",
		"/v1/status":       redactedAppKey,
	} {
		if !strings.Contains(outputs[name], want) {
			t.Errorf("%s does not contain %q: %s", name, want, outputs[name])
		}
	}
}

func TestServer_RestrictsKeysIfItHasPrivateAccess(t *testing.T) {
	assert.False(t, hasPrivateAccess(config.Default()))
	assert.False(t, hasPrivateAccess(&config.Config{CACert: "ca.crt"}))
	for _, cfg := range []config.Config{
		{User: "reader"}, {Cert: "a.crt"}, {ShadowCert: "a.crt"},
		{Endpoints: []endpoint.Endpoint{{Scheme: "unix", Address: "/run/etcd.sock"}}},
	} {
		assert.True(t, hasPrivateAccess(&cfg), "%+v", cfg)
	}
}
