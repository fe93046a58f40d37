package simtest

import (
	"context"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// NewStream opens a Watch stream, the only streaming RPC that the model supports. The stream
// ignores the caller's requests, and always carries a single watch on all keys that starts at the
// member's current revision. The watch is denied if [Member.ForbidReads] has forbidden any key.
// Unlike a real watch, it survives compactions and the loss of the leader.
func (c *Conn) NewStream(
	ctx context.Context, _ *grpc.StreamDesc, method string, _ ...grpc.CallOption,
) (grpc.ClientStream, error) {
	if method != pb.Watch_Watch_FullMethodName {
		return nil, status.Error(codes.Unimplemented, "the model has no stream "+method)
	}
	c.cluster.mu.Lock()
	defer c.cluster.mu.Unlock()
	if err := c.ensureConnected(); err != nil {
		return nil, err
	}
	return &watchStream{rpc: c.newRPC(ctx)}, nil
}

// A watchStream is the client side of a Watch stream. It implements only SendMsg and RecvMsg. The
// other methods of the embedded ClientStream, which is nil, panic.
type watchStream struct {
	grpc.ClientStream
	*rpc
	// index is the raft index of the last delivered entry. It is zero until the response that
	// confirms the watch's creation.
	index uint64
}

func (*watchStream) SendMsg(any) error { return nil }

// RecvMsg blocks until the next response. The first response confirms that the watch was created,
// and each later response has at least one event.
func (s *watchStream) RecvMsg(reply any) error {
	m, resp := s.member, reply.(*pb.WatchResponse)
	for !resp.Created && len(resp.Events) == 0 {
		if err := s.awaitEntry(); err != nil {
			return err
		}
		if next, index := m.WatchEventsSince(s.index); index != 0 {
			resp.Header, resp.Events, resp.Created = next.Header, next.Events, s.index == 0
			s.index = index
		}
	}

	var delay time.Duration
	m.withCurrentState(func(time.Time) {
		delay = m.randomTransitTime()
		if resp.Created && len(m.forbiddenKeys) > 0 {
			resp.Canceled, resp.CancelReason = true, rpctypes.ErrGRPCPermissionDenied.Error()
		}
	})
	return s.sleep(delay, nil)
}

// awaitEntry waits until the member may have applied another entry.
func (s *watchStream) awaitEntry() error {
	m := s.member
	var delay time.Duration
	var appended chan struct{}
	m.withCurrentState(func(now time.Time) {
		if s.index < m.log.lastIndex() {
			retryAt, _ := m.checkApplied(s.index+1, now)
			delay = retryAt.Sub(now)
		} else {
			delay, appended = time.Second, m.cluster.appended
		}
	})
	return s.sleep(min(delay, time.Second), appended)
}

// sleep is like sleepAndAwaitMember, but ends early if wake is closed or the stream ends.
func (s *watchStream) sleep(d time.Duration, wake <-chan struct{}) error {
	select {
	case <-time.After(d):
	case <-wake:
	case <-s.processExited:
	case <-s.ctx.Done():
	}
	return s.sleepAndAwaitMember(0)
}
