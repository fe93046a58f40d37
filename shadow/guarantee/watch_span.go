package guarantee

import (
	"hash/maphash"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/pkg/endpoint"
)

// A watchSpan states that a client's watch received exactly the listed events for the revisions in
// (afterRevision, throughRevision]. It is the unit that [watchCompletenessRule] checks for missing
// events. Each span is checked independently of the watch's other spans, so any of them may be
// dropped.
type watchSpan struct {
	// selector describes the events that the watch has requested. It is shared by all spans of the
	// watch, and must not be modified.
	selector                       *watchEventSelector
	afterRevision, throughRevision int64
	// events is ordered by revision. Its memory is reused once [missingEventChecker.submitSpan] has
	// returned.
	events []watchEvent

	// streamStartedAt is when the client opened the watch stream. A stream does not survive a
	// restart of its member, and therefore not a restore either.
	streamStartedAt time.Time

	// endpoint is where the proxy relayed the stream to. clusterID and memberID are from the header
	// of the latest response on the stream.
	endpoint  endpoint.Endpoint
	clusterID uint64
	memberID  quorum.MemberID
}

// A missingEventChecker checks client watches for missing events. Each [watchSpan] that it receives
// lists the events delivered by a single watch for a range of revisions.
type missingEventChecker interface {
	// submitSpan is called concurrently, by the goroutines that relay client traffic, right after
	// the response was written to the client. It must not block.
	submitSpan(watchSpan)
}

// A watchEvent identifies an event without holding its key or value.
type watchEvent struct {
	revision int64
	keyHash  uint64 // the result of hashKey
	isDelete bool
}

func watchEventOf(event *mvccpb.Event) watchEvent {
	kv := event.GetKv()
	return watchEvent{kv.GetModRevision(), hashKey(kv.GetKey()), event.GetType() != mvccpb.Event_PUT}
}

// A watchEventSelector describes the events that a watch has requested.
type watchEventSelector struct {
	// key and rangeEnd have the same meaning as in a WatchCreateRequest, except that key is never
	// empty.
	key, rangeEnd string

	omitsPuts, omitsDeletes bool
}

// matches reports whether the watch must receive an event for key.
func (s *watchEventSelector) matches(key string, isDelete bool) bool {
	if (isDelete && s.omitsDeletes) || (!isDelete && s.omitsPuts) {
		return false
	}

	// As in etcd, an empty range end selects one key, and "\x00" means no upper bound.
	switch s.rangeEnd {
	case "":
		return key == s.key
	case "\x00":
		return key >= s.key
	default:
		return key >= s.key && key < s.rangeEnd
	}
}

var keyHashSeed = maphash.MakeSeed()

// hashKey returns the hash by which a [watchEvent] identifies key. A collision can hide a missing
// event, but cannot make a delivered one appear missing.
func hashKey(key []byte) uint64 { return maphash.Bytes(keyHashSeed, key) }
