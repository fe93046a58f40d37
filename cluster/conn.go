package cluster

import (
	"cmp"
	"context"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/cluster/quorum"
)

// A Conn is one connection to one etcd process. It never redials, and it ends when
// the connection breaks, an ID changes or a counter decreases. Evidence refers to a
// Conn, and expires with it: two responses come from the same process only if they
// have the same *Conn.
//
// The IDs and counters matter behind an intermediary that terminates HTTP/2, such
// as a service mesh, which stays connected while a member restarts or is restored.
//
// A Conn is the only way in which this package sends a gRPC request, and refuses
// any that could change etcd. It is safe for concurrent use.
type Conn struct {
	transport Transport
	openedAt  time.Time
	// onLost is called when the transport ends, and onDecrease when a counter
	// decreases. Either may be nil.
	onLost, onDecrease func()

	isEnded atomic.Bool
	// isLost is set once the transport has ended, and isBroken if the other side or
	// the network has ended it.
	isLost, isBroken atomic.Bool
	// canBatch is set while the process is known to survive a failed transaction.
	canBatch atomic.Bool
	// connectErr is the reason why the connection never became usable, if any.
	connectErr atomic.Pointer[error]
	isLocal    atomic.Bool
	// isChecked is set by [Tracker.MarkChecked], and isUncheckable by
	// [Tracker.MarkUncheckable]. passedProbes limits the wait for either.
	isChecked, isUncheckable atomic.Bool
	passedProbes             atomic.Int64
	// healthChecks counts all probes, whether or not they pass.
	healthChecks atomic.Int64

	mu sync.Mutex
	// highest holds the IDs and the highest counters of all responses.
	highest progress
}

// A Transport carries the requests of one [Conn]. It must not reconnect.
type Transport interface {
	grpc.ClientConnInterface
	Close() error
}

// Alive reports whether c has not ended. It is false if c is nil.
func (c *Conn) Alive() bool { return c != nil && !c.isEnded.Load() }

// OpenedAt returns a time before which no request was sent on c.
func (c *Conn) OpenedAt() time.Time { return c.openedAt }

// lose ends c because its transport has ended.
func (c *Conn) lose(isBroken bool) {
	if isBroken && !c.isLost.Load() {
		c.isBroken.Store(true)
	}
	c.isEnded.Store(true)
	if !c.isLost.Swap(true) && c.onLost != nil {
		c.onLost()
	}
}

func (c *Conn) close() {
	c.isEnded.Store(true)
	c.isLost.Store(true)
	_ = c.transport.Close()
}

// connectError returns why c never became usable, or nil.
func (c *Conn) connectError() error {
	if err := c.connectErr.Load(); err != nil {
		return *err
	}
	return nil
}

// Invoke implements [grpc.ClientConnInterface]. Its response is evidence only if c
// is still alive afterward.
func (c *Conn) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	if err := checkReadOnly(method, args); err != nil {
		return err
	}
	// Concurrent responses can be reordered, so a decrease counts only against those
	// that arrived before the request was sent.
	c.mu.Lock()
	before := c.highest
	c.mu.Unlock()

	err := c.transport.Invoke(ctx, method, args, reply, opts...)
	resp, isFromEtcd := reply.(etcdResponse)
	switch {
	case !isFromEtcd:
	case err == nil:
		c.observe(resp, before)
	case status.Code(err) == codes.Unavailable:
		// The member may be restarting with another version behind an intermediary.
		c.canBatch.Store(false)
	}
	return err
}

// NewStream implements [grpc.ClientConnInterface].
func (c *Conn) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	if err := checkReadOnly(method, nil); err != nil {
		return nil, err
	}
	return c.transport.NewStream(ctx, desc, method, opts...)
}

// observe ends c if resp cannot have come from the process that reported before.
func (c *Conn) observe(resp etcdResponse, before progress) {
	reported := progressOf(resp)
	c.mu.Lock()
	known := c.highest
	c.highest = progress{
		identity:     cmp.Or(known.identity, reported.identity),
		revision:     max(known.revision, reported.revision),
		commitIndex:  max(known.commitIndex, reported.commitIndex),
		appliedIndex: max(known.appliedIndex, reported.appliedIndex),
	}
	c.mu.Unlock()

	switch s, isStatus := resp.(*pb.StatusResponse); {
	case known.identity != identity{} && reported.identity != known.identity:
		c.isEnded.Store(true)
	case reported.isBehind(before):
		if !c.isEnded.Swap(true) && c.onDecrease != nil {
			c.onDecrease()
		}
	case isStatus:
		c.canBatch.Store(!s.GetIsLearner() && survivesFailedReadTxn(s.GetVersion()))
	}
}

// etcdResponse is implemented by the response messages of all etcd services.
type etcdResponse interface {
	proto.Message
	GetHeader() *pb.ResponseHeader
}

type identity struct {
	clusterID uint64
	memberID  quorum.MemberID
}

// A progress holds the counters of a response, which never decrease during the life
// of a process. A counter is zero if the response lacks it.
type progress struct {
	identity
	revision                  int64
	commitIndex, appliedIndex uint64
}

func progressOf(resp etcdResponse) progress {
	header := resp.GetHeader()
	p := progress{identity: identity{header.GetClusterId(), quorum.MemberID(header.GetMemberId())}}
	p.revision = header.GetRevision()
	if s, ok := resp.(*pb.StatusResponse); ok {
		p.commitIndex = s.GetRaftIndex()
		p.appliedIndex = s.GetRaftAppliedIndex()
	}
	return p
}

// isBehind reports whether any known counter of p is lower than in other.
func (p progress) isBehind(other progress) bool {
	return (p.revision > 0 && p.revision < other.revision) ||
		(p.commitIndex > 0 && p.commitIndex < other.commitIndex) ||
		(p.appliedIndex > 0 && p.appliedIndex < other.appliedIndex)
}
