package server

import (
	"testing"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// With a low limit on open files, a single IP address must not be able to use
// all client connections, and connections to the admin and metrics listeners
// must not use the file descriptors that clients need.
func TestConnectionLimits_FitOpenFileLimit(t *testing.T) {
	cfg := &config.Config{
		MaxConnections:    10_000,
		ListenAdminURLs:   make([]endpoint.Endpoint, 1),
		ListenMetricsURLs: make([]endpoint.Endpoint, 1),
	}
	type limits struct{ total, perIP int }
	for fileLimit, want := range map[int]limits{
		1 << 20: {10_000, 9_000},
		65_536:  {10_000, 9_000},
		4096:    {1742, 1567},
		100:     {25, 22},
		2:       {1, 1},
	} {
		maxConns := maxClientConns(cfg, fileLimit)
		if got := (limits{maxConns, maxClientConnsPerIP(maxConns)}); got != want {
			t.Errorf("file limit %d: connection limits = %+v, want %+v", fileLimit, got, want)
		}

		maxFDs := fdsPerClient*maxConns + 2*maxAdminConns(fileLimit) + reservedFDs
		if fileLimit > 1000 && maxFDs > fileLimit {
			t.Errorf("up to %d files may be opened, want at most %d", maxFDs, fileLimit)
		}
	}
}
