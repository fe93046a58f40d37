package main

import (
	"net/http"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
)

// SIGHUP must apply a new log level. The debug level also enables pprof, so a
// misbehaving process can be profiled without a restart.
func TestSIGHUPChangesTheLogLevel(t *testing.T) {
	configFile := filepath.Join(t.TempDir(), "p.yaml")
	setLevel := func(level string) {
		require.NoError(t, os.WriteFile(configFile, []byte("log-level: "+level+"\n"), 0o600))
	}
	setLevel("info")
	p := startServeProcess(t, "--config="+configFile, endpointsFlag(etcdtest.Start(t, 1, 10)))
	pprofStatus := func() int {
		status, _ := servetest.HTTPGet(t, "http://"+p.adminAddr+"/debug/pprof/")
		return status
	}
	if status := pprofStatus(); status != http.StatusNotFound {
		t.Errorf("pprof status at level info = %d, want 404", status)
	}

	setLevel("debug")
	require.NoError(t, p.Process.Signal(syscall.SIGHUP))
	waitFor(t, "pprof to be served", func() bool { return pprofStatus() == http.StatusOK })
}

func TestAdminAndMetricsListenersServeTheirOwnPaths(t *testing.T) {
	p := startServeProcess(t, endpointsFlag(etcdtest.Start(t, 1, 10)), "--listen-metrics-urls=http://127.0.0.1:0")
	metricsAddr := servetest.WaitForAddress(t, p.stderr, servetest.MetricsListenerLog)
	for url, want := range map[string]int{
		p.adminAddr + "/version": http.StatusOK,
		p.adminAddr + "/metrics": http.StatusOK,
		metricsAddr + "/version": http.StatusNotFound,
		metricsAddr + "/metrics": http.StatusOK,
	} {
		if status, body := servetest.HTTPGet(t, "http://"+url); status != want {
			t.Errorf("%s: got %d %s, want %d", url, status, body, want)
		}
	}
}
