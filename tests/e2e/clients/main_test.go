// Package clients tests what the status says about a proxy's clients: who they are, and whether they are served and
// protected.
package clients

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/etcd-parallax/parallax/tests/framework/binary"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// TestClients shares one cluster with mutual TLS among its subtests, each of which starts its own proxy.
func TestClients(t *testing.T) {
	// etcd 3.5 is the last version with the v2 API.
	c := cluster.StartT(t, cluster.Options{Version: binary.Etcd35, TLS: true, ExtraFlags: []string{"--enable-v2"}})
	_, err := c.Put(t.Context(), "k", "v")
	require.NoError(t, err)

	for _, tc := range []struct {
		name string
		run  func(*testing.T, *cluster.Cluster)
	}{
		{"are told apart", testToldApart},
		{"only a bypass", testOnlyBypass},
		{"only a bypass with the v2 API", testOnlyV2Bypass},
		{"one refused command", testRefusedCommand},
		{"balancer without gRPC", testHTTPBalancer},
		{"balancer without HTTP/2", testHTTP1Balancer},
		{"many addresses", testManyAddresses},
	} {
		t.Run(tc.name, func(t *testing.T) { tc.run(t, c) })
	}
}
