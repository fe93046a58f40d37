package cluster

import (
	"context"
	"net"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster/routing"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

func TestSilence_RoundsAwayJitter(t *testing.T) {
	for _, tt := range []struct {
		name          string
		elapsed, want time.Duration
	}{
		{"a probe that ends slightly early counts in full", 990 * time.Millisecond, time.Second},
		{"a probe that fails at once is still silence", time.Millisecond, 1},
		{"a slow probe counts for longer", 1500 * time.Millisecond, 1500 * time.Millisecond},
	} {
		t.Run(tt.name, func(t *testing.T) {
			assert.Equal(t, silence{1, tt.want}, silence{}.extendedBy(tt.elapsed, time.Second))
		})
	}
}

// An unconnectedConn has only addresses.
type unconnectedConn struct {
	net.Conn
	local, remote string
}

func (c unconnectedConn) LocalAddr() net.Addr  { return &net.TCPAddr{IP: net.ParseIP(c.local)} }
func (c unconnectedConn) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.ParseIP(c.remote)} }

func TestDialer_RecognizesLocalMember(t *testing.T) {
	for conn, want := range map[unconnectedConn]bool{
		{local: "127.0.0.1", remote: "127.0.0.2"}: true,
		{local: "192.0.2.1", remote: "192.0.2.1"}: true,
		{local: "192.0.2.1", remote: "192.0.2.2"}: false,
	} {
		tracker := NewTracker(Config{
			FailoverToDiscovered: true,
			DialContext:          func(context.Context, string, string) (net.Conn, error) { return conn, nil },
		})
		ep := endpoint.Endpoint{Scheme: "http", Address: conn.remote + ":2379"}
		d := dialer{prober: tracker.newProber(ep), conn: &Conn{}}
		_, err := d.dial(t.Context(), "")
		require.NoError(t, err)
		assert.Equal(t, want, d.conn.isLocal.Load(), conn.remote)
	}
}

// Timing decides whether a rejected certificate shows up as a TLS alert or as a reset connection.
func TestClassify_RecognizesRefusedHandshakeBehindReset(t *testing.T) {
	const rejected, closed = CauseClientCertificateRejected, CauseConnectionClosed
	refused := outcome{status: statusHandshakeRefused, problem: Problem{Cause: rejected}}
	for name, tt := range map[string]struct {
		prev       outcome
		health     healthResult
		connectErr error
		wantStatus statusResult
		wantCause  Cause
	}{
		"first reset":              {outcome{}, healthServing, syscall.ECONNRESET, statusBlocked, closed},
		"the relay gets the alert": {outcome{}, healthTLSRejected, syscall.ECONNRESET, statusHandshakeRefused, closed},
		"reset after an alert":     {refused, healthServing, syscall.ECONNRESET, statusHandshakeRefused, rejected},
		"timeout after an alert":   {refused, healthServing, nil, statusBlocked, CauseTimeout},
	} {
		conn := &Conn{}
		conn.isLost.Store(tt.connectErr != nil)
		got := NewTracker(Config{}).newProber(endpoint.Endpoint{}).classify(tt.prev, conn,
			probeResponses{statusErr: errNotConnected, connectErr: tt.connectErr, health: tt.health})
		assert.Equal(t, tt.wantStatus, got.status, name)
		assert.Equal(t, tt.wantCause, got.problem.Cause, name)
	}
}

func TestVotersWithAddresses_KeepsOnlyValidAndSafeURLs(t *testing.T) {
	cfg := Config{Credentials: &Credentials{}}
	list := []*pb.Member{{ID: 1, ClientURLs: []string{"http://", "http://127.0.0.1:2379", "http://m1.test:2379"}}}
	want := []routing.Voter{{ID: 1, Addresses: []endpoint.Endpoint{{Scheme: "http", Address: "m1.test:2379"}}}}
	assert.Equal(t, want, cfg.votersWithAddresses(list))
}
