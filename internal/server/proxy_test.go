package server

import (
	"io"
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/internal/testutil/servetest"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// Clients reconnect immediately after a restart, and their watches then stay
// open for weeks. The server must therefore capture watch traffic as soon as it
// listens, before the rest of the shadow has been set up.
func TestNewServer_CapturesWatchesBeforeRun(t *testing.T) {
	cfg := config.Default()
	cfg.Endpoints = etcdtest.Start(t, 1, 10).Endpoints()
	cfg.ListenClientURLs = []endpoint.Endpoint{{Scheme: "http", Address: "127.0.0.1:0"}}
	stderr := NewAsyncWriter(io.Discard)
	defer stderr.Close(testTimeout)
	s, err := newServer(t.Context(), cfg, io.Discard, stderr)
	require.NoError(t, err)
	defer s.closeClientListeners()

	const watchMethod = "/etcdserverpb.Watch/Watch"
	for i, inspector := range s.newInspectors(cfg.Endpoints[0]) {
		if inspector(watchMethod) == nil {
			t.Errorf("inspector %d ignores the watch", i)
		}
	}
}

func TestServer_PassesHostWhitelistToProxy(t *testing.T) {
	t.Parallel()
	_, clientAddr, _ := startServer(t,
		"--endpoints="+etcdtest.Start(t, 1, 10).URLs()[0], "--host-whitelist=etcd.prod")
	if status, body := servetest.HTTPGet(t, "http://"+clientAddr+"/version"); status != http.StatusMisdirectedRequest {
		t.Errorf("a request for an unlisted host got %d %s, want 421", status, body)
	}
}
