package main

import (
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/internal/testutil/reporttest"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
)

// An empty cluster is refused and fails the readiness check, until its token is
// accepted through SIGHUP. The previous cluster is reported when it reappears.
func TestSIGHUPAcceptsARefusedCluster(t *testing.T) {
	configFile := filepath.Join(t.TempDir(), "p.yaml")
	require.NoError(t, os.WriteFile(configFile, []byte("log-level: info\n"), 0o600))
	c := etcdtest.Start(t, 1, 1000)
	p := startServeProcess(t, "--config="+configFile, endpointsFlag(c))
	waitForReadyz := func(want int) (body string) {
		waitFor(t, "/readyz to return "+http.StatusText(want), func() bool {
			var status int
			status, body = servetest.HTTPGet(t, "http://"+p.adminAddr+"/readyz")
			return status == want
		})
		return body
	}
	waitForReadyz(http.StatusOK)

	c.Members[0].Update(func(m *etcdtest.Member) { m.ClusterID, m.Revision = 200, 1 })
	// The check already fails when the connection ends, before a probe identifies the cluster.
	var match []string
	waitFor(t, "/readyz to print the flag", func() bool {
		body := waitForReadyz(http.StatusServiceUnavailable)
		match = regexp.MustCompile(`--accept-cluster=(\w+)`).FindStringSubmatch(body)
		return match != nil
	})
	p.stderr.WaitFor(t, match[0])

	require.NoError(t, os.WriteFile(configFile, []byte("accept-cluster: '"+match[1]+"'\n"), 0o600))
	require.NoError(t, p.Process.Signal(syscall.SIGHUP))
	waitForReadyz(http.StatusOK)

	c.Members[0].Update(func(m *etcdtest.Member) { m.ClusterID, m.Revision = 100, 1000 })
	waitFor(t, "a warning about the previous cluster", func() bool {
		_, status := servetest.HTTPGet(t, "http://"+p.adminAddr+"/v1/status")
		return reporttest.Decode(t, status).HasNotice(report.CodeEndpointExcluded) &&
			strings.Contains(status, "used before its last switch")
	})
}
