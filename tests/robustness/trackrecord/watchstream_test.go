package trackrecord

import (
	"context"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// A watchStream is a Watch call that is used without the watch logic of
// clientv3, so that a reproduction receives exactly what the member sent. It
// ends when the context that it was opened with is canceled.
type watchStream struct {
	pb.Watch_WatchClient
}

// openWatch opens a stream on the connection of c, creates a watch on it, and
// waits for the confirmation.
func openWatch(ctx context.Context, c *clientv3.Client, key string, startRevision int64) (watchStream, error) {
	call, err := pb.NewWatchClient(c.ActiveConnection()).Watch(ctx)
	if err != nil {
		return watchStream{}, err
	}
	s := watchStream{call}
	if err := s.requestWatch(key, startRevision); err != nil {
		return s, err
	}
	resp, err := s.Recv()
	if err == nil && !resp.Created {
		err = fmt.Errorf("the first response of a watch is not its confirmation: %v", resp)
	}
	return s, err
}

func (s watchStream) requestWatch(key string, startRevision int64) error {
	create := &pb.WatchCreateRequest{Key: []byte(key), StartRevision: startRevision}
	return s.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}})
}

func (s watchStream) requestProgress() error {
	progress := &pb.WatchProgressRequest{}
	return s.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: progress}})
}

// receiveUntil returns the first response that matches, and discards the
// earlier ones.
func (s watchStream) receiveUntil(match func(*pb.WatchResponse) bool) (*pb.WatchResponse, error) {
	for {
		resp, err := s.Recv()
		if err != nil || match(resp) {
			return resp, err
		}
	}
}

// nextEventRevision waits for a response with events, and returns the revision
// of its first event.
func (s watchStream) nextEventRevision() (int64, error) {
	resp, err := s.receiveUntil(hasEvents)
	if err != nil {
		return 0, err
	}
	return resp.Events[0].Kv.ModRevision, nil
}

func hasEvents(resp *pb.WatchResponse) bool { return len(resp.Events) > 0 }

func isProgressNotification(resp *pb.WatchResponse) bool {
	return !hasEvents(resp) && !resp.Created && !resp.Canceled
}

// waitForWatchSync waits until the member behind c has run the periodic task
// that serves watches with a past start revision. The key must have an event at
// the given revision.
func waitForWatchSync(ctx context.Context, c *clientv3.Client, key string, revision int64) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	s, err := openWatch(ctx, c, key, revision)
	if err != nil {
		return err
	}
	_, err = s.nextEventRevision()
	return err
}
