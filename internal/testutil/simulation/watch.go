package simulation

import (
	"context"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// A pastEventsStream is a watch stream that supports only one watch, on all
// keys, and delivers only the events of its start revision.
type pastEventsStream struct {
	grpc.ClientStream // nil; the other methods are not supported

	ctx     context.Context
	conn    *Conn
	request *pb.WatchCreateRequest
}

// SendMsg records the request that creates the watch.
func (s *pastEventsStream) SendMsg(msg any) error {
	s.request = msg.(*pb.WatchRequest).GetCreateRequest()
	return nil
}

// RecvMsg performs the recorded request like a unary call.
func (s *pastEventsStream) RecvMsg(msg any) error {
	return s.conn.Invoke(s.ctx, pb.Watch_Watch_FullMethodName, s.request, msg)
}

// servePastEvents responds with the events at the start revision of req.
func (r *rpc) servePastEvents(req *pb.WatchCreateRequest, resp *pb.WatchResponse) error {
	if req.GetStartRevision() == 0 {
		return status.Error(codes.Unimplemented, "the model cannot watch future events")
	}
	m := r.member
	m.withCurrentState(func(time.Time) {
		m.cluster.watchedRevisions = append(m.cluster.watchedRevisions, req.GetStartRevision())
		m.cluster.maxWatchBacklog = max(m.cluster.maxWatchBacklog, m.currentState().revision-req.GetStartRevision())
		resp.Header = m.responseHeader(0)
		if req.GetStartRevision() >= m.currentState().compactRevision {
			for index := m.stateIndex(); index >= m.store.firstIndex && index > 0; index-- {
				state := m.store.stateAt(index)
				if state.revision < req.GetStartRevision() {
					break
				}
				if state.revision == req.GetStartRevision() && len(state.events) > 0 {
					resp.Events = state.events
				}
			}
		}
		resp.Canceled = len(resp.Events) == 0
	})
	return nil
}
