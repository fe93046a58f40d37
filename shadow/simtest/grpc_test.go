package simtest

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/shadow/compare"
)

// A grpcNetwork connects Parallax to the simulated members through real gRPC
// clients and servers over in-memory connections.
type grpcNetwork struct {
	*harness
	// beforeRequest, if set, is called before a member handles a request.
	beforeRequest atomic.Pointer[func(m *Member, request any)]

	listenersMu    sync.Mutex
	listenersByURL map[string]*memberListener
}

// A memberListener accepts connections for one member process. It closes them
// all when the process exits, unless the cluster is behind a service mesh.
type memberListener struct {
	*bufconn.Listener
	// backend carries the requests to the simulated member.
	backend *Conn

	mu       sync.Mutex
	isClosed bool
	accepted []*faultyServerConn
}

// A faultyServerConn is the member's end of a connection. Tests can make it
// hang or break.
type faultyServerConn struct {
	net.Conn
	closeOnce sync.Once
	closed    chan struct{}
	// isHung makes reads and writes block, without notifying the client.
	isHung atomic.Bool
	// bytesUntilBreak, if positive, is how many more bytes are written before
	// the connection breaks.
	bytesUntilBreak atomic.Int64
}

// A tcpLikeClientConn is Parallax's end of a connection. Like a TCP connection,
// it returns net.ErrClosed after it has been closed locally.
type tcpLikeClientConn struct {
	net.Conn
	isClosed atomic.Bool
}

func (n *grpcNetwork) dial(ctx context.Context, _, address string) (net.Conn, error) {
	listener, err := n.listenerAt("http://" + address)
	if err != nil {
		return nil, err
	}
	conn, err := listener.DialContext(ctx)
	if err != nil {
		return nil, err
	}
	return &tcpLikeClientConn{Conn: conn}, nil
}

// listenerAt returns the listener of the member process at url, and starts a
// gRPC server for it on first use. It returns an error if no member is up
// there.
func (n *grpcNetwork) listenerAt(url string) (*memberListener, error) {
	n.listenersMu.Lock()
	defer n.listenersMu.Unlock()
	if l := n.listenersByURL[url]; l != nil && l.isOpen() {
		return l, nil
	}

	l := &memberListener{Listener: bufconn.Listen(64 << 10)}
	l.backend = n.cluster.Connect(url, l.closeAll)
	n.cluster.mu.Lock()
	err := l.backend.ensureConnected()
	n.cluster.mu.Unlock()
	if err != nil {
		_ = l.backend.Close()
		return nil, err
	}
	n.listenersByURL[url] = l

	handler := func(_ any, stream grpc.ServerStream) error { return n.handleRPC(l.backend, stream) }
	server := grpc.NewServer(grpc.UnknownServiceHandler(handler), grpc.WaitForHandlers(true))
	n.wg.Go(func() { _ = server.Serve(l) })
	n.wg.Go(func() {
		<-n.ctx.Done()
		server.Stop()
	})
	return l, nil
}

// handleRPC forwards a unary gRPC call to the simulated member behind backend.
func (n *grpcNetwork) handleRPC(backend *Conn, stream grpc.ServerStream) error {
	method, _ := grpc.MethodFromServerStream(stream)
	request, response := newMessages(method)
	if request == nil {
		return status.Error(codes.Unimplemented, "unknown method "+method)
	}
	if err := stream.RecvMsg(request); err != nil {
		return err
	}

	n.cluster.mu.Lock()
	m := n.cluster.memberAt(backend.url)
	n.cluster.mu.Unlock()
	if hook := n.beforeRequest.Load(); hook != nil {
		(*hook)(m, request)
	}

	md, _ := metadata.FromIncomingContext(stream.Context())
	if err := backend.Invoke(metadata.NewOutgoingContext(stream.Context(), md), method, request, response); err != nil {
		return err
	}
	return stream.SendMsg(response)
}

// Accept wraps the next connection in a faultyServerConn.
func (l *memberListener) Accept() (net.Conn, error) {
	inner, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	conn := &faultyServerConn{Conn: inner, closed: make(chan struct{})}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.accepted = append(l.accepted, conn)
	if l.isClosed {
		_ = conn.Close()
	}
	return conn, nil
}

// closeAll closes the listener and its connections, so that no further bytes
// from the process reach Parallax.
func (l *memberListener) closeAll() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.isClosed = true
	_ = l.Close()
	for _, conn := range l.accepted {
		_ = conn.Close()
	}
}

func (l *memberListener) isOpen() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return !l.isClosed
}

// serverConns returns the connections that the process of m has accepted.
func (n *grpcNetwork) serverConns(m *Member) []*faultyServerConn {
	n.listenersMu.Lock()
	defer n.listenersMu.Unlock()
	l := n.listenersByURL[m.URL]
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.accepted)
}

func (c *faultyServerConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if c.isHung.Load() {
		<-c.closed
		return 0, net.ErrClosed
	}
	return n, err
}

func (c *faultyServerConn) Write(b []byte) (int, error) {
	if c.isHung.Load() {
		<-c.closed
		return 0, net.ErrClosed
	}
	remaining := c.bytesUntilBreak.Load()
	if remaining > 0 && c.bytesUntilBreak.Add(-int64(len(b))) <= 0 {
		n, _ := c.Conn.Write(b[:remaining])
		_ = c.Close()
		return n, net.ErrClosed
	}
	return c.Conn.Write(b)
}

func (c *faultyServerConn) Close() error {
	c.closeOnce.Do(func() { close(c.closed) })
	return c.Conn.Close()
}

func (c *tcpLikeClientConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	return n, c.translateError(err)
}

func (c *tcpLikeClientConn) Write(b []byte) (int, error) {
	n, err := c.Conn.Write(b)
	return n, c.translateError(err)
}

// translateError replaces err with net.ErrClosed if c was closed locally.
func (c *tcpLikeClientConn) translateError(err error) error {
	if err != nil && c.isClosed.Load() {
		return net.ErrClosed
	}
	return err
}

func (c *tcpLikeClientConn) Close() error {
	c.isClosed.Store(true)
	return c.Conn.Close()
}

// beforeFirstReadOf arranges for f to be called once, just before the named
// member handles a Range request that starts at key, or a batch that contains it.
func (n *grpcNetwork) beforeFirstReadOf(memberName, key string, f func()) {
	var once sync.Once
	hook := func(m *Member, request any) {
		var readsKey bool
		switch req := request.(type) {
		case *pb.RangeRequest:
			readsKey = string(req.GetKey()) == key
		case *pb.TxnRequest:
			readsKey = slices.ContainsFunc(req.GetSuccess(), func(op *pb.RequestOp) bool {
				return string(op.GetRequestRange().GetKey()) == key
			})
		}
		if readsKey && m.Name == memberName {
			once.Do(f)
		}
	}
	n.beforeRequest.Store(&hook)
}

// connectionScenarios test how Parallax dials members, and what it concludes
// from the end of a connection.
var connectionScenarios = []struct {
	name string
	run  func(n *grpcNetwork, c *client, m3 *Member) error
}{
	{
		name: "member restarts between the first read and the confirming read",
		run: func(n *grpcNetwork, c *client, m3 *Member) error {
			n.mustInject(faultCorruptValue, m3)
			key := firstDivergentKey(m3)
			// Members are read in turn, so m2 is read between any two reads of m3. A batch
			// confirms nothing, and is left alone.
			restartM3 := func(m *Member, request any) {
				if req, ok := request.(*pb.RangeRequest); ok && req.GetRevision() > 0 && m.Name == "m2" {
					killAndStart(m3)
					time.Sleep(300 * time.Millisecond)
				}
			}
			n.beforeRequest.Store(&restartM3)
			c.get(key)
			if err := n.expectNoFindingsFor(5 * time.Second); err != nil {
				return fmt.Errorf("responses from two different processes were compared: %w", err)
			}
			// The reason depends on whether a probe has already reconnected.
			numUnreachable := n.countInconclusive(compare.Unreachable.Reason())
			if numUnreachable+n.countInconclusive(compare.ConnChanged.Reason()) == 0 {
				return errors.New("the member did not restart between the two reads")
			}
			n.beforeRequest.Store(nil)
			c.get(key)
			return n.waitForKeyBlamedOn(key, m3, time.Minute)
		},
	},
	{
		name: "lease exists only while one member lists its leases",
		run: func(n *grpcNetwork, _ *client, m3 *Member) error {
			const leaseID = 0x900
			toggleLease := func(m *Member, request any) {
				if _, ok := request.(*pb.LeaseLeasesRequest); !ok {
					return
				}
				if m == m3 {
					n.newClient(1).grantLease(m, leaseID, 600)
				} else {
					n.newClient(1).revokeLease(m, leaseID)
				}
			}
			n.beforeRequest.Store(&toggleLease)
			return n.expectNoFindingsFor(30 * time.Second)
		},
	},
	{
		name: "connection breaks in the middle of a response",
		run: func(n *grpcNetwork, c *client, m3 *Member) error {
			n.beforeFirstReadOf(m3.Name, "large", func() {
				for _, conn := range n.serverConns(m3) {
					conn.bytesUntilBreak.Store(100 << 10)
				}
			})
			c.put("large", strings.Repeat("x", 300<<10))
			if err := n.expectNoFindingsFor(10 * time.Second); err != nil {
				return err
			}
			if n.countInconclusive(compare.Unreachable.Reason()) == 0 {
				return errors.New("the response was not interrupted")
			}
			return n.expectNewFaultIsDetected(c, m3)
		},
	},
	{
		// This happens after a partition, or if a firewall drops its state.
		name: "connection hangs without being closed",
		run: func(n *grpcNetwork, c *client, m3 *Member) error {
			for _, conn := range n.serverConns(m3) {
				conn.isHung.Store(true)
			}
			time.Sleep(10 * time.Second)
			return n.expectNewFaultIsDetected(c, m3)
		},
	},
	{
		name: "cluster rolls back to disk snapshots behind a service mesh",
		run:  func(n *grpcNetwork, _ *client, _ *Member) error { return n.expectRollbackBehindMeshIsTolerated() },
	},
	{
		name: "member is replaced behind a service mesh",
		run: func(n *grpcNetwork, c *client, m3 *Member) error {
			n.enableServiceMesh()
			n.replaceMember(m3, 10*time.Second, true)
			n.startWriteBurst(1, 100)
			if err := n.expectNoFindingsFor(time.Minute); err != nil {
				return err
			}
			members := n.cluster.Members()
			return n.expectNewFaultIsDetected(c, members[len(members)-1])
		},
	},
}

func TestDetector_GRPCConnectionScenarios(t *testing.T) {
	for _, scenario := range connectionScenarios {
		t.Run(scenario.name, func(t *testing.T) {
			n := &grpcNetwork{listenersByURL: map[string]*memberListener{}}
			useGRPC := func(h *harness) {
				n.harness = h
				h.trackerConfig.NewTransport = nil
				h.trackerConfig.DialContext = n.dial
			}
			simulate(t, 1, 3, func(h *harness) {
				c := h.newClient(0)
				c.putInitialKeys()
				// Wait until the keys no longer count as recently verified.
				time.Sleep(2 * time.Minute)
				if err := scenario.run(n, c, h.cluster.Members()[2]); err != nil {
					t.Error(err)
				}
			}, useGRPC, withoutScan)
		})
	}
}

// newMessages returns an empty request and response for one of the methods that
// Parallax calls. Both are nil for any other method.
func newMessages(method string) (request, response proto.Message) {
	switch method {
	case grpc_health_v1.Health_Check_FullMethodName:
		return &grpc_health_v1.HealthCheckRequest{}, &grpc_health_v1.HealthCheckResponse{}
	case pb.KV_Range_FullMethodName:
		return &pb.RangeRequest{}, &pb.RangeResponse{}
	case pb.KV_Txn_FullMethodName:
		return &pb.TxnRequest{}, &pb.TxnResponse{}
	case pb.Maintenance_Status_FullMethodName:
		return &pb.StatusRequest{}, &pb.StatusResponse{}
	case pb.Cluster_MemberList_FullMethodName:
		return &pb.MemberListRequest{}, &pb.MemberListResponse{}
	case pb.Lease_LeaseLeases_FullMethodName:
		return &pb.LeaseLeasesRequest{}, &pb.LeaseLeasesResponse{}
	}
	return nil, nil
}
