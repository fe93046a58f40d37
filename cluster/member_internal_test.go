package cluster

import (
	"context"
	"crypto/tls"
	"io"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// A closingTransport ends during a request, and fails it as a closed gRPC client does.
type closingTransport struct {
	Transport
	end func()
}

func (t closingTransport) Invoke(context.Context, string, any, any, ...grpc.CallOption) error {
	t.end()
	return status.Error(codes.Canceled, "the client connection is closing")
}

func TestResponse_ConnLostIfProbeClosesBrokenConnFirst(t *testing.T) {
	for _, isBroken := range []bool{true, false} {
		conn := &Conn{}
		conn.transport = closingTransport{end: func() { conn.lose(isBroken) }}
		resp := invokeOn(t.Context(), &Member{tracker: NewTracker(Config{})}, conn,
			pb.KV_Range_FullMethodName, &pb.RangeRequest{}, &pb.RangeResponse{})
		if resp.ConnLost != isBroken {
			t.Errorf("ConnLost = %t, want %t", resp.ConnLost, isBroken)
		}
	}
}

func TestView_ReportsEarliestKnownCertificateExpiry(t *testing.T) {
	var view View
	for _, expiry := range []time.Time{time.Unix(2, 0), time.Unix(1, 0), {}, time.Unix(3, 0)} {
		p := NewTracker(Config{}).newProber(endpoint.Endpoint{})
		p.certificateExpiry.Store(&expiry)
		view.Members = append(view.Members, &Member{prober: p})
	}
	assert.Equal(t, time.Unix(1, 0), view.FirstCertificateExpiry())
}

// The fake members do not serve /metrics over TLS.
func TestFetchMetrics_UsesTLSAndPrefersProtobuf(t *testing.T) {
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		assert.Contains(t, r.Header.Get("Accept"), "protobuf")
		_, _ = io.WriteString(w, "etcd_server_id 1\nunneeded 1\n")
	}))
	defer server.Close()
	config := server.Client().Transport.(*http.Transport).TLSClientConfig
	tracker := NewTracker(Config{TLSConfigFor: func(string, ...string) *tls.Config { return config }})
	p := tracker.newProber(endpoint.Endpoint{Scheme: "https", Address: server.Listener.Addr().String()})

	families, err := tracker.fetchMetrics(t.Context(), p)
	require.NoError(t, err)
	assert.Len(t, families, 1)
	assert.Empty(t, config.ServerName, "the configuration is shared with other members")
}
