package sampler

import (
	"bytes"
	"hash/maphash"
	"math"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
)

// The gRPC methods whose calls refer to keys.
const (
	methodRange       = pb.KV_Range_FullMethodName
	methodRangeStream = "/etcdserverpb.KV/RangeStream"
	methodPut         = pb.KV_Put_FullMethodName
	methodDelete      = pb.KV_DeleteRange_FullMethodName
	methodTxn         = pb.KV_Txn_FullMethodName
	methodWatch       = pb.Watch_Watch_FullMethodName
)

const (
	// MaxKeysPerTask is the maximum number of keys from a client's call that a
	// task covers. A task for a range read spans a run of adjacent keys from the
	// response. It never uses the client's range end, because etcd walks its
	// index to the end of the range regardless of the limit.
	MaxKeysPerTask = 100
	// maxKeysPerKeysOnlyTask replaces MaxKeysPerTask for a keys-only read, which
	// does not reveal how large the values are.
	maxKeysPerKeysOnlyTask = 4

	// firstWriteRevision is the revision of the first write to a store. There is
	// nothing to compare at lower revisions.
	firstWriteRevision = 2
)

// A Trigger is the kind of event that caused a task to be created. It is used
// as a metric label value.
type Trigger string

const (
	// TriggerRead is for keys that a client read, or that a write request
	// referred to without modifying them.
	TriggerRead Trigger = "read"
	// TriggerWrite is for keys that a client wrote successfully.
	TriggerWrite Trigger = "write"
	// TriggerFailedWrite is for keys that a transaction would have written if
	// the member had not rejected it.
	TriggerFailedWrite Trigger = "failed_write"
	// TriggerWatch is for a key in a watch event.
	TriggerWatch Trigger = "watch"
	// TriggerReferenceWatch is for a key in an event of Parallax's own watch,
	// whose write was not captured by the proxy.
	TriggerReferenceWatch Trigger = "reference_watch"
	// TriggerRecheck is for keys that are compared again because of a known
	// divergence, rather than because of a client call.
	TriggerRecheck Trigger = "recheck"
)

// triggerForMethod classifies a call by its gRPC method alone, so a read-only
// transaction counts as a write. It returns the empty Trigger for methods that
// do not refer to keys.
func triggerForMethod(method string) Trigger {
	switch method {
	case methodRange, methodRangeStream:
		return TriggerRead
	case methodPut, methodDelete, methodTxn:
		return TriggerWrite
	case methodWatch:
		return TriggerWatch
	}
	return ""
}

// A Task is a key range to compare across members, together with details of the
// client call that prompted the comparison.
type Task struct {
	// Range holds the keys to compare. If its Revision is 0, they are compared
	// at the highest revision that all members have reached.
	kvcheck.Range
	Trigger Trigger
	// Method is the full gRPC method name of the call.
	Method string
	// ServedBy is the ID of the member that served the call, or 0 if unknown.
	ServedBy quorum.MemberID
	// ObservedAt is when the proxy saw the call complete.
	ObservedAt time.Time

	// delays lists how long after ObservedAt the task is queued, once for each
	// entry. If it is empty, the task is queued once, immediately.
	delays []time.Duration
	// keyVersions identifies the key versions that the client read or wrote.
	keyVersions []keyVersion
	// hasUnknownVersion is true if the call did not reveal the mod revision of
	// one of the keys.
	hasUnknownVersion bool
	// callContainedValue is true if the call contained the value that the key has
	// at the task's revision, or showed that it has none.
	callContainedValue bool
	// estimatedKeyValueBytes estimates the size of the key's record. It is set only
	// for tasks that are batched.
	estimatedKeyValueBytes int
	// writeTasksLeftToVerify is shared by the tasks for the keys that one request
	// wrote, and counts those that have not been verified. It is nil for other
	// tasks, and if the request may have written a key that has no task.
	writeTasksLeftToVerify *atomic.Int32
}

// A keyVersion identifies one version of a key. It is a hash of the key and its
// mod revision.
type keyVersion uint64

var keyVersionSeed = maphash.MakeSeed()

// These placeholders replace the mod revision of a key that a transaction
// would have written but did not. They are distinct, so that a task for one
// case does not suppress a task for the other.
const (
	// untakenBranchRevision is for a write in the branch that was not executed.
	untakenBranchRevision = math.MinInt64 + iota
	// failedWriteRevision is for a write in a rejected transaction.
	failedWriteRevision
)

// addKeyVersion records that the task covers key at the given mod revision.
// modRevision is 0 if the revision is unknown or the key does not exist. It is
// negated for a read at an explicit revision, because verifying a key's history
// does not verify its current state.
func (t *Task) addKeyVersion(key []byte, modRevision int64) {
	if modRevision == 0 {
		t.hasUnknownVersion = true
	}
	hash := maphash.Comparable(keyVersionSeed, struct {
		key         string
		modRevision int64
	}{string(key), modRevision})
	t.keyVersions = append(t.keyVersions, keyVersion(hash))
}

// memoryBytes estimates the memory that the task uses while it is queued.
func (t *Task) memoryBytes() int {
	const (
		taskOverheadBytes = 256
		keyVersionBytes   = 8
	)
	return taskOverheadBytes + len(t.Key) + len(t.End) + keyVersionBytes*len(t.keyVersions)
}

// A SkipReason explains why a captured call produced no task. It is used as a
// metric label value.
type SkipReason string

const (
	// skipUndecodable means that a message was not valid protobuf.
	skipUndecodable SkipReason = "undecodable"
	// skipTruncated means that the first record of a range response, or a watch
	// response, was longer than the capture limit.
	skipTruncated SkipReason = "truncated"
	// skipCallFailed means that the call failed, and was not a rejected write
	// transaction that another member might have applied.
	skipCallFailed SkipReason = "request_failed"
	// skipNoKeys means that the call refers to no keys that can be read cheaply.
	skipNoKeys SkipReason = "no_keys"
	// skipNoRevision means that the call reveals no revision to compare at.
	skipNoRevision SkipReason = "no_revision"
)

// tasksForCall returns the tasks for a call, or the reason why there are none.
// If the call refers to too many keys, randIntN selects which of them are
// checked. It must return a number in [0, n), and is the only source of
// randomness.
func tasksForCall(call Call, randIntN func(n int) int) ([]*Task, SkipReason) {
	switch triggerForMethod(call.Method) {
	case TriggerRead:
		if call.Code != 0 {
			return nil, skipCallFailed
		}
		return tasksForRange(call, randIntN)
	case TriggerWrite:
		return tasksForWrite(call, randIntN)
	case TriggerWatch:
		return tasksForWatch(call, randIntN)
	}
	return nil, skipNoKeys
}

// tasksForRange returns a task for the keys that a Range or RangeStream call
// returned, at the revision at which they were read. If the request has no
// revision, that is the revision in the response header. For a long response,
// the task covers a run of adjacent keys.
func tasksForRange(call Call, randIntN func(n int) int) ([]*Task, SkipReason) {
	var req pb.RangeRequest
	reqErr := proto.Unmarshal(call.Request, &req)
	header, kvs, respErr := decodeRangeResponse(call)
	if reqErr != nil || respErr != nil {
		return nil, skipUndecodable
	}

	requested := kvcheck.Range{Key: req.GetKey(), End: req.GetRangeEnd(), Revision: req.GetRevision()}
	isHistorical := requested.Revision > 0
	if !isHistorical {
		requested.Revision = header.GetRevision()
	}
	// Only the last chunk of a RangeStream has a header. If that chunk was not
	// captured, the task leaves the revision at 0.
	isHeaderTruncated := header == nil && call.Truncated
	if requested.Revision < firstWriteRevision && !isHeaderTruncated {
		return nil, skipNoRevision
	}

	isSorted := kvcheck.IsSortedWithin(requested, kvs)
	isSingleKey := len(requested.End) == 0
	maxKeys := MaxKeysPerTask
	switch {
	case isSingleKey && (len(kvs) != 1 || !isSorted):
		// The key does not exist, the response was truncated, or the member's
		// record is corrupt. Check the requested key.
		kvs = []kvcheck.KV{{Key: requested.Key}}
	case len(kvs) == 0 && call.Truncated:
		return nil, skipTruncated
	case len(kvs) == 0:
		// Reading the requested range would walk an unknown part of the index.
		return nil, skipNoKeys
	case !isSorted || mayOmitKeys(&req) || hasCustomOrder(&req):
		// Adjacent keys in the response may be far apart in the key space.
		isSingleKey = true
		maxKeys = 1
	case req.GetKeysOnly():
		maxKeys = maxKeysPerKeysOnlyTask
	}
	if len(kvs) > maxKeys {
		start := randIntN(len(kvs) - maxKeys + 1)
		kvs = kvs[start : start+maxKeys]
	}

	task := &Task{
		Range:    kvcheck.Range{Key: bytes.Clone(kvs[0].Key), Revision: requested.Revision},
		Trigger:  TriggerRead,
		Method:   call.Method,
		ServedBy: quorum.MemberID(header.GetMemberId()),
	}
	task.callContainedValue = !req.GetKeysOnly() && !req.GetCountOnly() && !mayOmitKeys(&req)
	if !isSingleKey {
		task.End = kvcheck.NextKey(kvs[len(kvs)-1].Key)
	}
	for _, kv := range kvs {
		modRevision := kv.ModRevision
		if isHistorical {
			modRevision = -modRevision
		}
		task.addKeyVersion(kv.Key, modRevision)
	}
	return []*Task{task}, ""
}

// decodeRangeResponse returns the header and records of a Range response. For a
// RangeStream it merges all chunks, the last of which has the header. If the
// response was truncated, it returns the records that were captured.
func decodeRangeResponse(call Call) (*pb.ResponseHeader, []kvcheck.KV, error) {
	const (
		rangeResponseField = 1 // RangeStreamResponse.range_response
		kvsField           = 2 // RangeResponse.kvs
	)
	merged := &pb.RangeResponse{}
	for _, message := range call.Responses {
		if call.Method == methodRangeStream {
			message = partialFieldValue(message, rangeResponseField)
		}
		complete := message
		if call.Truncated {
			complete = trimTruncatedField(message)
		}
		if err := (proto.UnmarshalOptions{Merge: true}).Unmarshal(complete, merged); err != nil {
			return nil, nil, err
		}

		// The key and revisions are encoded before the value, so a truncated
		// record may still be usable.
		truncatedRecord := partialFieldValue(message[len(complete):], kvsField)
		last := &mvccpb.KeyValue{}
		if proto.Unmarshal(trimTruncatedField(truncatedRecord), last) == nil && last.GetVersion() != 0 {
			merged.Kvs = append(merged.Kvs, last)
		}
	}
	return merged.Header, kvcheck.KVsFromProto(merged.Kvs), nil
}

// mayOmitKeys reports whether req has a filter that can exclude keys within its
// range. An unknown field counts as one, because a later etcd version may add
// filters.
func mayOmitKeys(req *pb.RangeRequest) bool {
	return len(req.ProtoReflect().GetUnknown()) > 0 ||
		req.GetMinModRevision() != 0 || req.GetMaxModRevision() != 0 ||
		req.GetMinCreateRevision() != 0 || req.GetMaxCreateRevision() != 0
}

// hasCustomOrder reports whether req sorts its results in any order other than
// ascending by key.
func hasCustomOrder(req *pb.RangeRequest) bool {
	return req.GetSortTarget() != pb.RangeRequest_KEY || req.GetSortOrder() == pb.RangeRequest_DESCEND
}

// tasksForWatch returns a task for one randomly chosen event of a watch
// response. Watch events reveal writes that may not have passed through this
// proxy.
func tasksForWatch(call Call, randIntN func(n int) int) ([]*Task, SkipReason) {
	if call.Truncated {
		return nil, skipTruncated
	}
	if len(call.Responses) == 0 { // The stream has ended.
		return nil, skipNoKeys
	}
	var resp pb.WatchResponse
	if proto.Unmarshal(call.Responses[0], &resp) != nil {
		return nil, skipUndecodable
	}
	events := resp.GetEvents()
	if len(events) == 0 {
		return nil, skipNoKeys
	}

	kv := events[randIntN(len(events))].GetKv()
	if kv.GetModRevision() < firstWriteRevision {
		return nil, skipNoRevision
	}
	task := &Task{
		Range:    kvcheck.Range{Key: kv.GetKey(), Revision: kv.GetModRevision()},
		Trigger:  TriggerWatch,
		Method:   call.Method,
		ServedBy: quorum.MemberID(resp.GetHeader().GetMemberId()),

		callContainedValue: true,
	}
	task.addKeyVersion(kv.GetKey(), kv.GetModRevision())
	return []*Task{task}, ""
}
