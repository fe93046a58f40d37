package e2e

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/harness"
	"github.com/etcd-parallax/parallax/tests/framework/parallax"
)

// TestRestart_AcceptsReconnectStorm connects many clients simultaneously to a
// newly started Parallax, as kube-apiserver does with its one connection per
// resource type. Each connection needs two TLS handshakes, and Parallax must
// not reject more connections than the member itself does. It is configured as
// in the README. With three members, it must not abandon a handshake for
// another member just because all of them are busy.
func TestRestart_AcceptsReconnectStorm(t *testing.T) {
	t.Run("one member", func(t *testing.T) { testReconnectStorm(t, 1) })
	t.Run("three members", func(t *testing.T) { testReconnectStorm(t, 3) })
}

func testReconnectStorm(t *testing.T, members int) {
	// On a host that other tests saturate, 300 handshakes can outlast the dial timeout.
	clients := testSize(50, 300)
	c := cluster.StartT(t, cluster.Options{Size: members, TLS: true, ElectionTimeout: patientElectionTimeout})
	ip, err := parallax.FreeIP()
	require.NoError(t, err)
	serverCert := c.CA.Issue("parallax", testutil.WithHosts(ip))
	opts := parallax.Options{
		Endpoints: c.Endpoints(), IP: ip, ClientSchemes: []string{"https"}, SkipReadyWait: true,
		Flags: append(c.ClientFlags(), "--client-cert-allowed-cn="+cluster.ClientCommonName,
			"--cert-file="+serverCert.CertFile, "--key-file="+serverCert.KeyFile, "--trusted-ca-file="+c.CA.CertFile),
	}
	for round := range testSize(1, 3) {
		stalls := harness.MonitorStalls(t, c.Members...)
		p := parallax.StartT(t, opts)
		harness.Eventually(t, "Parallax to listen", func() bool {
			conn, err := net.Dial("tcp", hostPort(p.ClientURL))
			return err == nil && conn.Close() == nil
		})
		viaProxy, proxyErr := countServedClients(t, clients, p.ClientURL, c.ClientTLS())

		// A busy host can starve one member until it fails its probes. Parallax then
		// rightly asks that member's clients to reconnect, which these never do.
		drained := int64(harness.SumMetric(t, p, "parallax_proxy_connections_drained_total"))
		stalls.Stop()

		direct, directErr := countServedClients(t, clients, c.Endpoints()[0], c.ClientTLS())
		t.Logf("round %d: of %d clients, %d were served directly and %d through Parallax, which drained %d",
			round+1, clients, direct, viaProxy, drained)
		if members == 1 && drained > 0 {
			t.Error("Parallax drained the only member")
		}
		if drained > 0 && stalls.Longest() == 0 {
			t.Error("Parallax drained a member, although none has stalled")
		}
		if viaProxy+drained < direct {
			t.Errorf("error through Parallax: %v\ndirect error: %v\n%s", proxyErr, directErr, p.Log())
		}
		if err := p.Close(); err != nil {
			t.Error(err)
		}
	}
}

// hostPort returns a URL without its scheme.
func hostPort(url string) string { return url[strings.LastIndex(url, "/")+1:] }

// countServedClients starts the given number of clients simultaneously, each
// with its own connection and one request. It returns how many succeeded and,
// if any failed, one of the errors.
func countServedClients(t *testing.T, clients int, url string, tlsConfig *tls.Config) (n int64, err error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), harness.WaitTimeout)
	defer cancel()
	var wg sync.WaitGroup
	var succeeded atomic.Int64
	var failed atomic.Pointer[error]
	for range clients {
		wg.Go(func() {
			if err := rangeWithoutReconnect(ctx, hostPort(url), tlsConfig.Clone()); err != nil {
				failed.Store(&err)
				return
			}
			succeeded.Add(1)
		})
	}
	wg.Wait()
	if e := failed.Load(); e != nil {
		err = *e
	}
	return succeeded.Load(), err
}

// rangeWithoutReconnect sends one Range request on a new connection. It does
// not reconnect, so that a dropped connection counts as a failure.
func rangeWithoutReconnect(ctx context.Context, address string, tlsConfig *tls.Config) error {
	var dialed atomic.Bool
	conn, err := grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(credentials.NewTLS(tlsConfig)),
		grpc.WithConnectParams(grpc.ConnectParams{MinConnectTimeout: harness.WaitTimeout}),
		grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			if !dialed.CompareAndSwap(false, true) {
				return nil, errors.New("the first connection was closed")
			}
			return new(net.Dialer).DialContext(ctx, "tcp", address)
		}))
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	_, err = etcdserverpb.NewKVClient(conn).Range(ctx, &etcdserverpb.RangeRequest{Key: []byte("/k")})
	return err
}
