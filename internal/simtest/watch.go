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

// NewStream opens a Watch stream. Whatever is sent on it, it carries one watch of all keys
// from the member's current revision on. That is denied if any key is forbidden. Unlike in
// etcd, it outlasts a compaction and the loss of the leader.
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

// A watchStream implements only SendMsg and RecvMsg.
type watchStream struct {
	grpc.ClientStream
	*rpc
	// index is that of the last entry that was delivered, or zero before the confirmation.
	index uint64
}

func (*watchStream) SendMsg(any) error { return nil }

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
