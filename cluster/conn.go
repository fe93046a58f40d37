package cluster

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/net/http2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config/endpoint"
)

// MaxResponseBytes limits the size of a response to a shadow read (the bounded
// resources guarantee in docs/design/guarantees.md). A larger response fails
// with ResourceExhausted, and the check is inconclusive. The limit leaves room
// for the largest value that etcd accepts by default, 1.5 MiB.
const MaxResponseBytes = 8 << 20

// flowControlWindow is the HTTP/2 window size in bytes. It limits how much of a
// response a member can send before gRPC has read the message length.
const flowControlWindow = 1 << 20

// An endpointConn is the gRPC client connection to one endpoint, together with
// the results of probing it. It outlives the TCP connections that gRPC dials,
// and assigns an epoch to each of them.
type endpointConn struct {
	endpoint endpoint.Endpoint
	url      string // endpoint.String()
	// tlsConfig returns the configuration for the next handshake. The field is
	// nil for a plaintext endpoint.
	tlsConfig   func() *tls.Config
	dialContext func(ctx context.Context, network, address string) (net.Conn, error)
	auth        *authSession
	client      Conn
	// waitForStateChange is [grpc.ClientConn.WaitForStateChange]. It is nil in
	// simulations.
	waitForStateChange func(context.Context, connectivity.State) bool
	// resetsAuthOnReconnect reports whether auth is reset whenever a TCP connection
	// starts or ends. It is false for a temporary connection, which borrows
	// the session of a pooled connection.
	resetsAuthOnReconnect bool
	// requestSlot is a semaphore that allows one shadow request in flight.
	requestSlot chan struct{}

	loopToken []byte // identifies this process's own connections; see newLoopToken
	// onStateChange updates the routes when the TCP connection ends or a loop is
	// detected. After a reconnect, a different member may respond.
	onStateChange func()
	isLoop        atomic.Bool // the endpoint points back at this process
	isForeign     atomic.Bool // the endpoint does not belong to the pinned cluster

	cloneCheck cloneCheckSchedule // used only by the Tracker.Run goroutine

	epoch          atomic.Uint64 // the latest epoch, or zero before the first dial
	epochStartedAt atomic.Pointer[time.Time]
	// epochCounter is shared by all connections of a Tracker, so that no two of
	// them ever have the same epoch.
	epochCounter  *atomic.Uint64
	statusHandler *atomic.Pointer[statusHandler] // points into the connPool
	numBroken     atomic.Uint64                  // counts established connections that broke
	endedEpoch    atomic.Uint64                  // the latest epoch whose connection has ended
	// readTxnSafeConnEpoch is the epoch in which a Status response last showed that
	// the member can be sent transactions, or zero. See Member.CanBatch.
	readTxnSafeConnEpoch atomic.Uint64

	mu          sync.Mutex     // guards maxProgress and the start of an epoch
	maxProgress memberProgress // the highest values in any response of this epoch

	// connectErr is the error of the latest failed connection attempt. It is
	// cleared when a connection becomes usable.
	connectErr       atomic.Pointer[error]
	state            atomic.Pointer[probeState]
	lastVerification atomic.Pointer[verification]
	netConn          atomic.Pointer[net.Conn] // the TCP connection of the current epoch
}

// A Conn is a gRPC client connection to one URL. Like a [grpc.ClientConn], it
// reconnects after its transport breaks.
type Conn interface {
	grpc.ClientConnInterface
	Close() error
}

// newEndpointConn returns a connection to ep. It does not add it to the pool,
// and does not dial until the first request is sent.
func (p *connPool) newEndpointConn(
	ep endpoint.Endpoint, dialTimeout time.Duration, auth *authSession,
) (*endpointConn, error) {
	c := &endpointConn{
		endpoint:      ep,
		url:           ep.String(),
		auth:          auth,
		requestSlot:   make(chan struct{}, 1),
		epochCounter:  &p.epochCounter,
		statusHandler: &p.statusHandler,
		loopToken:     newLoopToken(),
		dialContext:   p.cfg.DialContext,
		onStateChange: func() {},
	}
	if ep.UsesTLS() {
		if p.cfg.TLSConfigFor == nil {
			return nil, errNoTLSConfig
		}
		c.tlsConfig = func() *tls.Config { return p.cfg.TLSConfigFor(ep.Host(), "h2", string(c.loopToken)) }
	}
	c.state.Store(&probeState{})

	if p.cfg.NewConn != nil {
		onOpened := func() { c.recordNewConn(nil) }
		onLost := func() {
			c.endedEpoch.Store(c.epoch.Load())
			c.numBroken.Add(1)
			c.onStateChange()
		}
		client := p.cfg.NewConn(c.url, onOpened, onLost)
		c.client = restartDetectingConn{Conn: readOnlyConn{client}, owner: c, pool: p}
		return c, nil
	}

	// gRPC would parse the real address as a URL, so the target is a placeholder
	// and c.dial supplies the address.
	client, err := grpc.NewClient("passthrough:///member",
		grpc.WithAuthority(ep.Authority()),
		grpc.WithTransportCredentials(transportCredentials{c}),
		grpc.WithContextDialer(c.dial),
		grpc.WithUnaryInterceptor(auth.interceptUnary),
		grpc.WithStreamInterceptor(auth.interceptStream),
		grpc.WithConnectParams(grpc.ConnectParams{
			// Keep the backoff short, so that a restarted member is compared again
			// within a second or two.
			Backoff: backoff.Config{
				BaseDelay:  100 * time.Millisecond,
				Multiplier: 1.6,
				Jitter:     0.2,
				MaxDelay:   time.Second,
			},
			MinConnectTimeout: dialTimeout,
		}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(MaxResponseBytes)),
		grpc.WithDisableServiceConfig(),
		grpc.WithDisableRetry(),
		grpc.WithIdleTimeout(0), // closing an idle connection would end the epoch
		// Without a static window, gRPC estimates the bandwidth by sending a PING
		// after each response, which adds work on both sides.
		grpc.WithStaticStreamWindowSize(flowControlWindow),
		grpc.WithStaticConnWindowSize(flowControlWindow),
		grpc.WithUserAgent("parallax"),
	)
	if err != nil {
		return nil, err
	}
	c.waitForStateChange = client.WaitForStateChange
	c.client = restartDetectingConn{Conn: readOnlyConn{client}, owner: c, pool: p}
	return c, nil
}

// newUnavailableEndpointConn returns a placeholder for a member that has no
// usable endpoint. Every request sent through it fails.
func newUnavailableEndpointConn() *endpointConn {
	c := &endpointConn{auth: &authSession{}, requestSlot: make(chan struct{}, 1), client: unavailableConn{}}
	c.state.Store(&probeState{})
	return c
}

// An unavailableConn is a Conn that fails every request with code Unavailable.
type unavailableConn struct{}

func (unavailableConn) Invoke(context.Context, string, any, any, ...grpc.CallOption) error {
	return status.Error(codes.Unavailable, "the member has no usable endpoint")
}

func (unavailableConn) NewStream(
	context.Context, *grpc.StreamDesc, string, ...grpc.CallOption,
) (grpc.ClientStream, error) {
	return nil, status.Error(codes.Unavailable, "the member has no usable endpoint")
}

func (unavailableConn) Close() error { return nil }

// recordNewConn starts an epoch for a newly dialed TCP connection. netConn is
// nil in simulations.
func (c *endpointConn) recordNewConn(netConn *net.Conn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.discardToken()
	c.netConn.Store(netConn)
	c.startEpochLocked()
}

// startEpochLocked starts a new epoch, because a different etcd process may
// respond from now on. c.mu must be held.
func (c *endpointConn) startEpochLocked() {
	c.maxProgress = memberProgress{}
	now := time.Now()
	c.epochStartedAt.Store(&now)
	c.epoch.Store(c.epochCounter.Add(1))
}

// startEpochIfConnected replaces the current epoch with a new one. It does
// nothing if there is no connection, because an epoch would make the member
// appear to be connected.
func (c *endpointConn) startEpochIfConnected() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.endedEpoch.Load() != c.epoch.Load() {
		c.startEpochLocked()
	}
}

// endEpoch marks the current epoch as ended, unless netConn has already been
// replaced by a newer connection.
func (c *endpointConn) endEpoch(netConn *net.Conn) {
	c.mu.Lock()
	justEnded := c.netConn.Load() == netConn && c.endedEpoch.Swap(c.epoch.Load()) != c.epoch.Load()
	c.mu.Unlock()
	if justEnded {
		c.discardToken()
		c.onStateChange()
	}
}

// discardToken makes the next request that needs a user log in again. It is
// called when a connection ends, because a request picks its token before gRPC
// dials, and again when one starts, because not every end is observed.
func (c *endpointConn) discardToken() {
	if c.resetsAuthOnReconnect {
		c.auth.reset()
	}
}

// memberProgress holds the counters in a member's response that never decrease
// during the lifetime of its process. A counter is zero if it is unknown.
type memberProgress struct {
	memberID     quorum.MemberID
	revision     int64
	commitIndex  uint64
	appliedIndex uint64
}

// progressFromResponse extracts the counters from an etcd response message.
// Only a Status response has the raft indexes.
func progressFromResponse(resp any) memberProgress {
	var p memberProgress
	if r, ok := resp.(interface{ GetHeader() *pb.ResponseHeader }); ok {
		p.memberID = quorum.MemberID(r.GetHeader().GetMemberId())
		p.revision = r.GetHeader().GetRevision()
	}
	if r, ok := resp.(*pb.StatusResponse); ok {
		p.commitIndex = r.GetRaftIndex()
		p.appliedIndex = r.GetRaftAppliedIndex()
	}
	return p
}

// isBehind reports whether any known counter of p is lower than in other.
func (p memberProgress) isBehind(other memberProgress) bool {
	return p.revision > 0 && p.revision < other.revision ||
		p.commitIndex > 0 && p.commitIndex < other.commitIndex ||
		p.appliedIndex > 0 && p.appliedIndex < other.appliedIndex
}

// A restartDetectingConn starts a new epoch when a response shows that the etcd
// process has changed although the connection stayed open. An intermediary that
// terminates HTTP/2, such as a service mesh, keeps the connection open while
// the member behind it restarts or is restored.
//
// A restart is detected when a response has a lower revision or raft index than
// a response that had arrived before the request was sent. Responses that
// arrived later do not count, because concurrent responses can be reordered.
//
// The epochs of all other endpoints are replaced too. The whole cluster may
// have been restored, and a member that did not respond during that time would
// show no sign of it.
//
// Because it can attribute responses to epochs, it also records whether the
// process of the current epoch can be sent transactions.
type restartDetectingConn struct {
	Conn
	owner *endpointConn
	pool  *connPool
}

func (d restartDetectingConn) Invoke(
	ctx context.Context, method string, args, reply any, opts ...grpc.CallOption,
) error {
	if method == grpc_health_v1.Health_Check_FullMethodName {
		return d.Conn.Invoke(ctx, method, args, reply, opts...) // the response has no header
	}

	c := d.owner
	c.mu.Lock()
	epoch, before := c.epoch.Load(), c.maxProgress
	c.mu.Unlock()

	if err := d.Conn.Invoke(ctx, method, args, reply, opts...); err != nil {
		if status.Code(err) == codes.Unavailable {
			// The member may be restarting with another version behind an
			// intermediary, so batches have to wait for the next Status response.
			c.readTxnSafeConnEpoch.Store(0)
		}
		return err
	}

	reported := progressFromResponse(reply)
	if c.epoch.Load() == epoch && reported.memberID == before.memberID && reported.isBehind(before) {
		for _, other := range d.pool.all() {
			other.startEpochIfConnected()
		}
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.epoch.Load() != epoch:
		// The response cannot be attributed to either epoch.
	case before.memberID != 0 && reported.memberID != before.memberID:
		// The endpoint is a load balancer, or another member has taken it over.
		c.startEpochLocked()
		c.maxProgress = reported
	default:
		c.maxProgress = memberProgress{
			memberID:     reported.memberID,
			revision:     max(c.maxProgress.revision, reported.revision),
			commitIndex:  max(c.maxProgress.commitIndex, reported.commitIndex),
			appliedIndex: max(c.maxProgress.appliedIndex, reported.appliedIndex),
		}
		if resp, ok := reply.(*pb.StatusResponse); ok {
			c.recordReadTxnSafety(resp, epoch)
		}
	}
	return nil
}

func (c *endpointConn) close() { _ = c.client.Close() }

// forceRedial closes the TCP connection, and waits up to timeout for gRPC to
// notice. Otherwise the next probe could be sent on the closed connection, and
// its failure would end the run of timeouts that keeps a stalled member drained.
func (c *endpointConn) forceRedial(ctx context.Context, timeout time.Duration) {
	netConn := c.netConn.Load()
	if netConn == nil {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	_ = (*netConn).Close()
	c.waitForStateChange(ctx, connectivity.Ready)
}

// dial opens a TCP connection for gRPC and starts its epoch before any byte is
// sent, including the TLS handshake. Every response on the connection therefore
// comes from a process that was running when the epoch started. gRPC dials
// again only after the previous connection has ended or has stopped accepting
// new requests.
func (c *endpointConn) dial(ctx context.Context, _ string) (net.Conn, error) {
	netConn, err := c.dialContext(ctx, c.endpoint.Network(), c.endpoint.Address)
	if err != nil {
		c.connectErr.Store(&err)
		return nil, err
	}
	c.recordNewConn(&netConn)
	return netConn, nil
}

// transportCredentials implements [credentials.TransportCredentials] for an
// endpointConn. It fetches the TLS configuration for each handshake, so that
// reloaded certificates apply to the next connection.
type transportCredentials struct{ conn *endpointConn }

func (tc transportCredentials) ClientHandshake(
	ctx context.Context, _ string, rawConn net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := tc.conn.handshake(ctx, rawConn)
	if errors.Is(err, net.ErrClosed) {
		// Parallax itself closed the connection, which reveals nothing about the
		// member. Keep the cause of an earlier failure, such as a bad certificate.
		tc.conn.connectErr.CompareAndSwap(nil, &err)
		return nil, nil, err
	}
	if err != nil {
		tc.conn.connectErr.Store(&err)
		return nil, nil, err
	}
	return &monitoredConn{Conn: conn, owner: tc.conn, netConn: tc.conn.netConn.Load()}, info, nil
}

// handshake performs the TLS handshake on rawConn if the endpoint uses TLS.
func (c *endpointConn) handshake(ctx context.Context, rawConn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	if c.tlsConfig == nil {
		return insecure.NewCredentials().ClientHandshake(ctx, "", rawConn)
	}
	config := c.tlsConfig()
	if config == nil {
		return nil, nil, errNoTLSConfig
	}
	// gRPC verifies the name that is passed here, and ignores config.ServerName.
	return credentials.NewTLS(config).ClientHandshake(ctx, cmp.Or(config.ServerName, c.endpoint.Host()), rawConn)
}

// Info makes gRPC send ":scheme: https" on TLS connections. Without it, etcd
// 3.6 and earlier ignore the client certificate and its common name.
func (tc transportCredentials) Info() credentials.ProtocolInfo {
	if tc.conn.tlsConfig == nil {
		return insecure.NewCredentials().Info()
	}
	return credentials.ProtocolInfo{SecurityProtocol: "tls"}
}

func (tc transportCredentials) ServerHandshake(net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errors.New("client credentials do not support a server handshake")
}

func (tc transportCredentials) Clone() credentials.TransportCredentials { return tc }

// OverrideServerName always fails. The method is deprecated in gRPC, and the
// server name comes from the TLS configuration.
func (tc transportCredentials) OverrideServerName(string) error {
	return errors.New("the server name can only be set in the TLS configuration")
}

// A monitoredConn reports to its endpointConn when the connection breaks. This
// distinguishes a read that crashed a member from a read that was sent to a
// member that was already down.
//
// It wraps the TLS layer, so a TLS close_notify also counts as the end of the
// connection. A connection on which the member never sent any HTTP/2 data has
// not served a read, and is not counted as broken. That is the case when the
// member rejects the client certificate, which shows only on the first read.
type monitoredConn struct {
	net.Conn
	owner         *endpointConn
	netConn       *net.Conn // the TCP connection underneath Conn
	receivedHTTP2 atomic.Bool
	countedBroken atomic.Bool
}

func (m *monitoredConn) Read(b []byte) (int, error) {
	n, err := m.Conn.Read(b)
	if !m.receivedHTTP2.Load() {
		err = m.checkFirstRead(b[:n], err)
	}
	m.recordError(err)
	return n, err
}

// checkFirstRead inspects the result of the first read and returns the error
// that Read should return. If the server responded with HTTP/1 or with a TLS
// alert, the error describes that and makes gRPC stop reading.
func (m *monitoredConn) checkFirstRead(data []byte, err error) error {
	tlsAlertPrefix := []byte{21, 3} // record type and major version
	switch {
	case bytes.HasPrefix(data, []byte("HTTP/1.")):
		err = errHTTP1Response
	case m.owner.tlsConfig == nil && bytes.HasPrefix(data, tlsAlertPrefix):
		err = errTLSRequired
	case len(data) > 0:
		m.receivedHTTP2.Store(true)
		m.owner.connectErr.Store(nil)
		return err
	}
	if err != nil && !errors.Is(err, net.ErrClosed) {
		m.owner.connectErr.Store(&err)
	}
	return err
}

// Write appends the loop token to the HTTP/2 client preface, and passes all
// other data through unchanged.
func (m *monitoredConn) Write(b []byte) (int, error) {
	if string(b) == http2.ClientPreface {
		if _, err := m.Conn.Write(m.owner.prefaceWithLoopToken()); err != nil {
			return 0, err
		}
		return len(b), nil
	}
	n, err := m.Conn.Write(b)
	m.recordError(err)
	return n, err
}

// recordError ends the epoch if err is not nil. It also counts the connection
// as broken, unless it was never usable or was closed locally.
func (m *monitoredConn) recordError(err error) {
	if err == nil {
		return
	}
	// Increment numBroken before ending the epoch. Otherwise, a read that starts
	// after the epoch has ended could see numBroken change, and be blamed for
	// breaking the connection.
	isBroken := m.receivedHTTP2.Load() && !errors.Is(err, net.ErrClosed)
	if isBroken && m.countedBroken.CompareAndSwap(false, true) {
		m.owner.numBroken.Add(1)
	}
	m.owner.endEpoch(m.netConn)
}
