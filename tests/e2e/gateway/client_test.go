package gateway

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/tests/framework/cluster"
	"github.com/etcd-parallax/parallax/tests/framework/loopback"
)

// A protocol is a way to reach the gateway.
type protocol string

const (
	http1 protocol = "HTTP1"
	http2 protocol = "HTTP2"
)

var protocols = []protocol{http1, http2}

// clusterOptions returns the options of a cluster that serves the gateway over p. HTTP/2 needs TLS.
func (p protocol) clusterOptions() cluster.Options { return cluster.Options{TLS: p == http2} }

// forEachProtocol runs test in parallel for both protocols.
func forEachProtocol(t *testing.T, test func(*testing.T, protocol)) {
	for _, p := range protocols {
		t.Run(string(p), func(t *testing.T) {
			t.Parallel()
			test(t, p)
		})
	}
}

// A client calls the JSON gateway over persistent connections, from an IP address of its own.
type client struct {
	http  *http.Client
	url   string
	ip    string
	token string
}

func (s *site) newClient(t *testing.T, url string, p protocol) *client {
	t.Helper()
	dialer, ip := newDialer(t)
	transport := &http.Transport{
		DialContext: dialer.DialContext, TLSClientConfig: s.ClientTLS(), Protocols: new(http.Protocols),
	}
	transport.Protocols.SetHTTP1(p == http1)
	transport.Protocols.SetHTTP2(p == http2)
	t.Cleanup(transport.CloseIdleConnections)
	return &client{http: &http.Client{Transport: transport}, url: url, ip: ip}
}

func (c *client) address() string { return c.ip }

// newDialer returns a dialer whose connections come from a new loopback address.
func newDialer(t *testing.T) (dialer *net.Dialer, ip string) {
	t.Helper()
	ip, err := loopback.Address()
	require.NoError(t, err)
	return &net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(ip)}}, ip
}

// A gatewayError is a response with a status other than 200.
type gatewayError struct {
	httpStatus int
	Code       codes.Code
	Message    string
}

func (e *gatewayError) Error() string {
	return fmt.Sprintf("status %d: %v", e.httpStatus, e.GRPCStatus())
}

// GRPCStatus lets a test treat the errors of the gateway and of gRPC alike.
func (e *gatewayError) GRPCStatus() *status.Status { return status.New(e.Code, e.Message) }

// post sends req to a path below /v3/, and returns the body of a successful response.
func (c *client) post(ctx context.Context, path string, req proto.Message) (io.ReadCloser, error) {
	body, err := protojson.MarshalOptions{UseProtoNames: true}.Marshal(req)
	if err != nil {
		return nil, err
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, c.url+"/v3/"+path, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	if c.token != "" {
		request.Header.Set("Authorization", c.token)
	}
	resp, err := c.http.Do(request)
	if err != nil {
		return nil, err
	}
	if resp.StatusCode == http.StatusOK {
		return resp.Body, nil
	}

	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	if err != nil {
		return nil, err
	}
	failure := &gatewayError{httpStatus: resp.StatusCode}
	if err := json.Unmarshal(text, failure); err != nil {
		return nil, fmt.Errorf("%s with the body %q: %w", resp.Status, text, err)
	}
	return nil, failure
}

// call makes a unary call.
func (c *client) call(ctx context.Context, path string, req, resp proto.Message) error {
	body, err := c.post(ctx, path, req)
	if err != nil {
		return err
	}
	defer body.Close()
	text, err := io.ReadAll(body)
	if err != nil {
		return err
	}
	return protojson.Unmarshal(text, resp)
}

func (c *client) txn(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error) {
	resp := new(pb.TxnResponse)
	return resp, c.call(ctx, "kv/txn", req, resp)
}

// requireMonitoringWorks requires a whole response from each path that is not part of the gateway.
func (c *client) requireMonitoringWorks(t *testing.T) {
	t.Helper()
	for _, path := range []string{"/health", "/metrics", "/version"} {
		req, err := http.NewRequestWithContext(testContext(t), http.MethodGet, c.url+path, nil)
		require.NoError(t, err)
		resp, err := c.http.Do(req)
		require.NoError(t, err, path)
		_, err = io.Copy(io.Discard, resp.Body)
		require.NoError(t, errors.Join(err, resp.Body.Close()), path)
		require.Equal(t, http.StatusOK, resp.StatusCode, path)
	}
}

// A watch is the response to a watch request.
type watch struct {
	io.Closer
	messages *json.Decoder
}

func (c *client) watch(ctx context.Context, create *pb.WatchCreateRequest) (*watch, error) {
	body, err := c.post(ctx, "watch", &pb.WatchRequest{
		RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create},
	})
	if err != nil {
		return nil, err
	}
	return &watch{Closer: body, messages: json.NewDecoder(body)}, nil
}

// startWatch returns a watch that etcd has confirmed, and closes it when the test ends.
func (c *client) startWatch(t *testing.T, create *pb.WatchCreateRequest) *watch {
	t.Helper()
	w, err := c.watch(testContext(t), create)
	require.NoError(t, err)
	t.Cleanup(func() { _ = w.Close() })
	first, err := w.next()
	require.NoError(t, err)
	require.True(t, first.Created && !first.Canceled, "the first message is %v", first)
	return w
}

// next returns the next message, or io.EOF if the response has ended in an orderly way.
func (w *watch) next() (*pb.WatchResponse, error) {
	var message struct{ Result, Error json.RawMessage }
	if err := w.messages.Decode(&message); err != nil {
		return nil, err
	}
	if message.Result == nil {
		return nil, fmt.Errorf("the watch failed with %s", message.Error)
	}
	resp := new(pb.WatchResponse)
	return resp, protojson.Unmarshal(message.Result, resp)
}

func putOp(key, value string) *pb.RequestOp {
	req := &pb.PutRequest{Key: []byte(key), Value: []byte(value)}
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: req}}
}

func deleteOp(key string) *pb.RequestOp {
	req := &pb.DeleteRangeRequest{Key: []byte(key)}
	return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: req}}
}

// getOp reads a key at a revision, or its current value if the revision is 0.
func getOp(key string, revision int64) *pb.RequestOp {
	req := &pb.RangeRequest{Key: []byte(key), Revision: revision}
	return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: req}}
}

func txnOp(req *pb.TxnRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: req}}
}

func ops(list ...*pb.RequestOp) []*pb.RequestOp { return list }

// always returns a transaction without a comparison.
func always(list ...*pb.RequestOp) *pb.TxnRequest { return &pb.TxnRequest{Success: list} }

func ifModRevision(key string, revision int64) []*pb.Compare {
	return []*pb.Compare{{
		Key: []byte(key), Target: pb.Compare_MOD, TargetUnion: &pb.Compare_ModRevision{ModRevision: revision},
	}}
}
