package simtest

import (
	"context"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// A Conn is a connection to whichever member listens at a URL. It is established on first use, and
// breaks when the member's process exits. It is safe for concurrent use; Cluster.mu guards its
// mutable fields.
type Conn struct {
	cluster *Cluster
	url     string
	// onLost is called when a connection of Parallax fails or breaks.
	onLost func()
	// isClient is true for connections of clients other than Parallax.
	isClient bool

	// member is the member that the connection was last established to.
	member *Member
	// processExited is the exited channel of the connected process, or nil
	// while the connection is not established.
	processExited chan struct{}
	// numBreaks counts how often the connection has broken.
	numBreaks int
	// isEnded is set once the connection cannot be established again.
	isEnded bool
}

var _ grpc.ClientConnInterface = (*Conn)(nil)

// Connect returns a connection to url for use by Parallax. The connection never reconnects. If it
// fails to connect or breaks, onLost is called with the cluster's lock held, so onLost must not
// call back into the cluster.
func (c *Cluster) Connect(url string, onLost func()) *Conn {
	return c.addConn(&Conn{cluster: c, url: url, onLost: onLost})
}

// ConnectClient returns a connection to url for an ordinary etcd client. It
// reconnects as needed, and is not affected by [Member.SetBlackholed].
func (c *Cluster) ConnectClient(url string) *Conn {
	return c.addConn(&Conn{cluster: c, url: url, isClient: true})
}

func (c *Cluster) addConn(conn *Conn) *Conn {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.conns = append(c.conns, conn)
	return conn
}

// Close ends c, and fails the calls that are in progress.
func (c *Conn) Close() error {
	c.cluster.mu.Lock()
	defer c.cluster.mu.Unlock()
	c.processExited = nil
	c.member = nil
	c.numBreaks++
	c.isEnded = true
	c.cluster.conns = slices.DeleteFunc(c.cluster.conns, func(other *Conn) bool { return other == c })
	return nil
}

// breakConnections breaks all established connections to m, unless a service
// mesh keeps them open.
func (c *Cluster) breakConnections(m *Member) {
	if c.BehindServiceMesh {
		return
	}
	for _, conn := range c.conns {
		if conn.member == m && conn.processExited != nil {
			conn.processExited = nil
			conn.numBreaks++
			conn.lose()
		}
	}
}

// lose permanently ends one of Parallax's connections and notifies its owner. It does nothing to an
// ordinary client's connection, which reconnects on the next call.
func (c *Conn) lose() {
	if !c.isClient {
		c.isEnded = true
		c.onLost()
	}
}

// ensureConnected connects c to the process that now listens at its URL. The
// cluster's lock must be held.
func (c *Conn) ensureConnected() error {
	if c.isEnded {
		return status.Error(codes.Unavailable, "connection error: the connection has ended")
	}
	m := c.cluster.memberAt(c.url)
	if m == nil || !m.isUp {
		if !c.cluster.BehindServiceMesh {
			c.lose()
		}
		return status.Error(codes.Unavailable, "connection error: nobody listens at "+c.url)
	}
	c.member = m
	c.processExited = m.exited
	return nil
}

// memberAt returns the member with the given client URL, or nil. At most one
// member has a URL at any time.
func (c *Cluster) memberAt(url string) *Member {
	for _, m := range c.members {
		if m.URL == url {
			return m
		}
	}
	return nil
}

// An rpc is a call that is in progress. Its methods acquire the cluster's
// lock as needed.
type rpc struct {
	ctx    context.Context
	conn   *Conn
	member *Member
	// processExited and numBreaks are copied from conn when the call starts.
	// The call fails if the process exits or the connection breaks after that.
	processExited chan struct{}
	numBreaks     int
}

func (c *Conn) newRPC(ctx context.Context) *rpc {
	return &rpc{ctx: ctx, conn: c, member: c.member, processExited: c.processExited, numBreaks: c.numBreaks}
}

// Invoke performs a unary RPC. Simulated time passes while the request and the
// response are in transit, during which the member may fail.
func (c *Conn) Invoke(ctx context.Context, method string, args, reply any, _ ...grpc.CallOption) error {
	if err := ctx.Err(); err != nil {
		return status.FromContextError(err).Err()
	}

	c.cluster.mu.Lock()
	if err := c.ensureConnected(); err != nil {
		c.cluster.mu.Unlock()
		return err
	}
	r := c.newRPC(ctx)

	// A health check is sent at the same instant as a Status request. If both
	// drew random delays, the run would depend on which goroutine came first.
	transitTime := c.member.randomTransitTime
	if method == grpc_health_v1.Health_Check_FullMethodName {
		transitTime = c.member.minTransitTime
	}
	requestDelay, responseDelay := transitTime(), transitTime()
	bytesPerSecond := c.member.bytesPerSecond
	c.cluster.mu.Unlock()

	if err := r.sleepAndAwaitMember(requestDelay); err != nil {
		return err
	}

	if err := r.serve(method, args, reply); err != nil {
		return err
	}
	if bytesPerSecond > 0 {
		responseDelay += time.Duration(proto.Size(reply.(proto.Message))) * time.Second / time.Duration(bytesPerSecond)
	}
	if err := r.sleepAndAwaitMember(responseDelay); err != nil {
		return err
	}
	return c.checkResponseSize(method, reply)
}

// checkResponseSize returns gRPC's error for a response to one of Parallax's
// reads that exceeds Cluster.MaxResponseBytes.
func (c *Conn) checkResponseSize(method string, reply any) error {
	if c.isClient || (method != pb.KV_Range_FullMethodName && method != pb.KV_Txn_FullMethodName) {
		return nil
	}
	if size, limit := proto.Size(reply.(proto.Message)), c.cluster.MaxResponseBytes; size > limit {
		return status.Errorf(codes.ResourceExhausted, "grpc: received message larger than max (%d vs. %d)", size, limit)
	}
	return nil
}

// randomTransitTime returns the one-way network delay of a message to or from
// the member.
func (m *Member) randomTransitTime() time.Duration {
	return m.minTransitTime() + m.cluster.randomDelay(4*time.Millisecond)
}

// minTransitTime returns the lower bound of randomTransitTime.
func (m *Member) minTransitTime() time.Duration { return 30*time.Microsecond + m.latency/2 }

// sleepAndAwaitMember sleeps for d, and then waits until the member is
// reachable and serving. It returns an error if the call's context ends, the
// process exits, or the connection breaks.
func (r *rpc) sleepAndAwaitMember(d time.Duration) error {
	if deadline, ok := r.ctx.Deadline(); ok && time.Until(deadline) <= d {
		<-r.ctx.Done()
	}
	if r.ctx.Err() == nil {
		time.Sleep(d)
	}

	m := r.member
	for {
		m.cluster.mu.Lock()
		if !m.isServing {
			now := time.Now()
			m.cluster.runLeaderTasks(now)
			m.advanceTo(now)
		}
		pauseEnded := m.pauseEnded
		isUnresponsive := !m.isServing || (m.isBlackholed && !r.conn.isClient)
		isDisconnected := m.exited != r.processExited || !m.isUp || r.conn.numBreaks != r.numBreaks
		m.cluster.mu.Unlock()

		switch {
		case r.ctx.Err() != nil:
			return status.FromContextError(r.ctx.Err()).Err()
		case isDisconnected:
			return status.Error(codes.Unavailable, "error reading from server: EOF")
		case pauseEnded == nil && !isUnresponsive:
			return nil
		}

		// The end of a pause is signaled, so there is no need to poll for it.
		poll := time.NewTimer(10 * time.Millisecond)
		if pauseEnded != nil {
			poll.Reset(time.Hour)
		}
		select {
		case <-poll.C:
		case <-pauseEnded:
		case <-r.processExited:
		case <-r.ctx.Done():
		}
		poll.Stop()
	}
}
