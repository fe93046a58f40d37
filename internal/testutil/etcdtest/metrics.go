package etcdtest

import (
	"bufio"
	"cmp"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"

	"google.golang.org/grpc/credentials"
)

// metricsCredentials lets a plaintext member serve /metrics on its gRPC port, as etcd does. It
// hooks into the transport handshake, where it answers HTTP/1.1 GET requests itself and passes all
// other connections on to gRPC.
type metricsCredentials struct {
	credentials.TransportCredentials
	member *Member
}

func (c metricsCredentials) ServerHandshake(conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	r := bufio.NewReader(conn)
	first, err := r.Peek(1)
	if err != nil {
		return nil, nil, err
	}
	response, served := c.member.metricsHTTPResponse()
	if first[0] != 'G' || !served { // HTTP/1.1 begins with "GET" here, HTTP/2 with "PRI"
		return c.TransportCredentials.ServerHandshake(bufferedConn{conn, r})
	}

	if _, err := http.ReadRequest(r); err != nil {
		return nil, nil, err
	}
	_, err = io.WriteString(conn, response)
	return nil, nil, errors.Join(err, errors.New("not a gRPC connection")) // makes gRPC close conn
}

// metricsHTTPResponse returns the member's raw HTTP response to /metrics, and
// whether it serves that path at all.
func (m *Member) metricsHTTPResponse() (response string, served bool) {
	m.Lock()
	defer m.Unlock()
	var b strings.Builder
	b.WriteString("HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n")
	b.WriteString("# TYPE etcd_network_snapshot_receive_success counter\n")
	for _, from := range m.SnapshotsFrom {
		fmt.Fprintf(&b, "etcd_network_snapshot_receive_success{From=\"%s\"} 1\n", from)
	}
	fmt.Fprintf(&b, "# TYPE etcd_server_id gauge\netcd_server_id{server_id=\"%s\"} 1\n", m.ID)
	b.WriteString("# TYPE process_start_time_seconds gauge\nprocess_start_time_seconds 946684800\n")
	return cmp.Or(m.MetricsResponse, b.String()), !m.NoMetrics
}

// A bufferedConn is a connection whose first bytes have been read into r.
type bufferedConn struct {
	net.Conn
	r *bufio.Reader
}

func (c bufferedConn) Read(p []byte) (int, error) { return c.r.Read(p) }
