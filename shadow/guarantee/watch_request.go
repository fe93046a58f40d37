package guarantee

import (
	"cmp"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

// isKnownWatchRequest reports whether req has only fields that this package knows. An unknown field may
// be an option of a later etcd version that changes which events a watch receives.
func isKnownWatchRequest(req *pb.WatchRequest) bool {
	parts := []proto.Message{req, req.GetCreateRequest(), req.GetCancelRequest(), req.GetProgressRequest()}
	return !slices.ContainsFunc(parts, hasUnknownFields)
}

// newWatchEventSelector returns the key range and the event filters that a create request asks for.
// Like etcd, it treats an empty key as the smallest key, and ignores unknown filters.
func newWatchEventSelector(req *pb.WatchCreateRequest) *watchEventSelector {
	return &watchEventSelector{
		key:          cmp.Or(string(req.Key), "\x00"),
		rangeEnd:     string(req.RangeEnd),
		omitsPuts:    slices.Contains(req.Filters, pb.WatchCreateRequest_NOPUT),
		omitsDeletes: slices.Contains(req.Filters, pb.WatchCreateRequest_NODELETE),
	}
}
