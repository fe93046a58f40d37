package cluster_test

import (
	"net"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/internal/testutil/etcdtest"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// startClosingServer starts a server that reads once from each connection,
// writes reply and closes it. With an empty reply, it behaves like a proxy
// whose backend is restarting.
func startClosingServer(t *testing.T, scheme, reply string) endpoint.Endpoint {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	var wg sync.WaitGroup
	wg.Go(func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			_, _ = conn.Read(make([]byte, 4096))
			_, _ = conn.Write([]byte(reply))
			_ = conn.Close()
		}
	})
	t.Cleanup(func() {
		_ = listener.Close()
		wg.Wait()
	})
	return endpoint.Endpoint{Scheme: scheme, Address: listener.Addr().String()}
}

// A wrong address or password is permanent. A closed connection or a timeout is
// not, because the member may be back in a moment.
func TestProblem_IsPermanent(t *testing.T) {
	type startFunc func(t *testing.T) endpoint.Endpoint
	closesWith := func(scheme, reply string) startFunc {
		return func(t *testing.T) endpoint.Endpoint { return startClosingServer(t, scheme, reply) }
	}
	failsLoginWith := func(code codes.Code, message string) startFunc {
		return func(t *testing.T) endpoint.Endpoint {
			c := etcdtest.Start(t, 1, 7)
			enableAuth(c)
			c.Members[0].Update(func(m *etcdtest.Member) {
				m.MethodErrors = map[string]error{pb.Auth_Authenticate_FullMethodName: status.Error(code, message)}
			})
			return c.Endpoints()[0]
		}
	}

	for name, tt := range map[string]struct {
		startServer   startFunc
		wantMessage   string
		wantPermanent bool
	}{
		"connection closed":           {closesWith("http", ""), "closed the connection immediately", false},
		"closed during TLS handshake": {closesWith("https", ""), "during the TLS handshake", false},
		"server requires TLS":         {closesWith("http", "\x15\x03\x01\x00\x02\x02\x46"), "use an https://", true},
		"HTTP/1 server":               {closesWith("http", "HTTP/1.1 400 Bad Request\r\n\r\n"), "a peer port", true},
		"login times out in etcd": {
			failsLoginWith(codes.Unavailable, "etcdserver: request timed out"),
			"authentication as user parallax failed: etcdserver: request timed out", false,
		},
		"login exceeds deadline": {
			failsLoginWith(codes.DeadlineExceeded, "context deadline exceeded"),
			"authentication as user parallax failed", false,
		},
		"wrong password": {
			failsLoginWith(codes.InvalidArgument, "etcdserver: authentication failed"),
			"authentication as user parallax failed: etcdserver: authentication failed", true,
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			certs := &reloadableTLSConfig{}
			ca := testutil.NewCA(t.TempDir())
			certs.current.Store(ca.ClientTLS(ca.Issue("first")))
			ep := tt.startServer(t)
			tracker, _ := startTracker(t, cluster.Config{
				Endpoints:    []endpoint.Endpoint{ep},
				TLSConfigFor: certs.configFor,
				Credentials:  &cluster.Credentials{User: "parallax", Password: "secret"},
			})

			var p cluster.Problem
			waitFor(t, "the problem to be reported", func() bool {
				p = tracker.EndpointProblem(ep)
				return strings.Contains(p.String(), tt.wantMessage)
			})
			if p.IsPermanent() != tt.wantPermanent {
				t.Errorf("IsPermanent() = %t, want %t for %+v", p.IsPermanent(), tt.wantPermanent, p)
			}
		})
	}
}

// A write that fails on a new connection makes the tracker read the reason, while gRPC is reading
// too. The race detector checks that the connection allows two readers.
func TestProblem_ResetAfterFewBytesIsFailedProbe(t *testing.T) {
	listener := etcdtest.Listen(t, "tcp", "127.0.0.1:0")
	var server sync.WaitGroup
	server.Go(func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			_, _ = conn.Write([]byte("abc"))
			_ = conn.(*net.TCPConn).SetLinger(0) // makes Close send a reset
			_ = conn.Close()
		}
	})
	t.Cleanup(func() {
		_ = listener.Close()
		server.Wait()
	})

	ep := endpoint.Endpoint{Scheme: "http", Address: listener.Addr().String()}
	tracker := newTracker(cluster.Config{Endpoints: []endpoint.Endpoint{ep}})
	for range 200 {
		tracker.RunProbeRound(t)
	}
	require.NotEmpty(t, tracker.EndpointProblem(ep).Cause)
	require.Empty(t, tracker.View().Members)
}
