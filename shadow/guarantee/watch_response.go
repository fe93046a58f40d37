package guarantee

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/shadow/internal/decode"
)

// maxReportedKeySize is the length of the longest key that a violation names.
const maxReportedKeySize = 512

// A watchResponse summarizes the parts of a WatchResponse for the guarantee checks. The zero value has
// seen no part.
type watchResponse struct {
	// header is set once the response has ended.
	header  decode.Header
	hasPart bool

	watchID                           int64
	isCreated, isCanceled, isFragment bool

	eventCount int
	// lastEventRevision is the revision of the last event.
	lastEventRevision int64
	// lowestEventRevision is the lowest revision of any event, and lowestRevisionKey is the key of the first
	// event at that revision, or nil if it is longer than maxReportedKeySize.
	lowestEventRevision int64
	lowestRevisionKey   []byte
	// revisionBeforeDecrease and revisionAfterDecrease describe the first place where an event has
	// a lower revision than the event before it. They are the revisions of the earlier and the
	// later event, or 0 if there is no such place.
	revisionBeforeDecrease, revisionAfterDecrease int64
}

// addPart takes in the next part of the response. A field that is in another part reads as zero.
func (r *watchResponse) addPart(part *pb.WatchResponse) {
	r.hasPart = true
	if id := part.GetWatchId(); id != 0 {
		r.watchID = id
	}
	r.isCreated = r.isCreated || part.GetCreated()
	r.isCanceled = r.isCanceled || part.GetCanceled()
	r.isFragment = r.isFragment || part.GetFragment()
	for _, event := range part.GetEvents() {
		r.addEvent(event.GetKv())
	}
}

func (r *watchResponse) addEvent(kv *mvccpb.KeyValue) {
	revision := kv.GetModRevision()
	if r.eventCount > 0 && revision < r.lastEventRevision && r.revisionBeforeDecrease == 0 {
		r.revisionBeforeDecrease = r.lastEventRevision
		r.revisionAfterDecrease = revision
	}
	if r.eventCount == 0 || revision < r.lowestEventRevision {
		r.lowestEventRevision, r.lowestRevisionKey = revision, nil
		if len(kv.GetKey()) <= maxReportedKeySize {
			r.lowestRevisionKey = kv.GetKey()
		}
	}
	r.lastEventRevision = revision
	r.eventCount++
}
