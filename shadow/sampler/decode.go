package sampler

import (
	"bytes"
	"math/rand/v2"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
)

// A Trigger is the reason why a key is compared. It is a metric label value.
type Trigger string

// The triggers.
const (
	TriggerRead           Trigger = "read"
	TriggerWrite          Trigger = "write"
	TriggerFailedWrite    Trigger = "failed_write" // a transaction that a member rejected
	TriggerWatch          Trigger = "watch"
	TriggerReferenceWatch Trigger = "reference_watch" // Parallax's own watch of all keys
	TriggerRecheck        Trigger = "recheck"         // a key that is known to differ
)

// triggerFor classifies a call by its gRPC method alone, so every transaction
// counts as a write. It returns "" if the method does not refer to keys.
func triggerFor(method string) Trigger {
	switch method {
	case pb.KV_Range_FullMethodName, pb.KV_RangeStream_FullMethodName:
		return TriggerRead
	case pb.KV_Put_FullMethodName, pb.KV_DeleteRange_FullMethodName, pb.KV_Txn_FullMethodName:
		return TriggerWrite
	case pb.Watch_Watch_FullMethodName:
		return TriggerWatch
	}
	return ""
}

// A task is one key to compare.
type task struct {
	key []byte
	// revision is the revision to read. Zero means the latest that is comparable.
	revision int64
	// version distinguishes the key's records in the cache. Zero means unknown.
	version int64
	// size is the expected size of the record in bytes, or unknownSize.
	size       int
	trigger    Trigger
	observedAt time.Time
	isRetry    bool
	// hasMismatch is set if the members differed on the key in the latest batch.
	hasMismatch bool
	// unverifiedKeys, if not nil, is shared by the tasks of one write request.
	unverifiedKeys *int
}

const (
	// keysPerList is the number of keys that are sampled from a list of records.
	keysPerList = 4

	// These limits bound the work that one call can cause. By default, etcd
	// accepts 128 comparisons and 128 operations in each branch.
	maxOpsPerCall = 3 * 128
	maxTxnDepth   = 10

	// maxKeyBytes keeps a batch far below etcd's request limit. Longer keys are
	// left to the scan.
	maxKeyBytes = 4 << 10

	unknownSize = -1

	// firstWriteRevision is the revision of the first write to a store.
	firstWriteRevision = 2
)

// A decoder collects the keys of one call.
type decoder struct {
	trigger  Trigger
	revision int64
	tasks    []*task
	numOps   int
	// isPartial is set if the call may have written a key that has no task.
	isPartial bool
}

// decode returns a task for each key that is sampled from call.
func decode(call Call) []*task {
	request := field{data: call.Request}
	response := field{}
	if len(call.Responses) > 0 {
		response.data = call.Responses[rand.IntN(len(call.Responses))] // a RangeStream has several
	}
	if call.Method == pb.KV_RangeStream_FullMethodName {
		response = response.get(rangeStreamResponse)
	}
	d := &decoder{
		trigger:  triggerFor(call.Method),
		revision: int64(response.get(responseHeader).get(headerRevision).value),
	}

	switch {
	case d.trigger == TriggerWatch:
		for _, event := range pick(response.list(watchResponseEvents, maxOpsPerCall), keysPerList) {
			kv := event.get(eventKV)
			d.revision = int64(kv.get(kvModRevision).value)
			d.add(kv.get(keyField), d.revision, sizeOf(kv))
		}
	case call.Method == pb.KV_Txn_FullMethodName && isRejectedWhileApplying(call.Code):
		// The other members may have applied it nevertheless (etcd issue 18667).
		d.trigger = TriggerFailedWrite
		d.revision = 0
		d.addTxn(request, field{}, 0)
	case call.Code != 0:
	case d.trigger == TriggerRead:
		if revision := int64(request.get(rangeRevision).value); revision > 0 {
			d.revision = revision
		}
		d.addRange(request, response)
	case call.Method == pb.KV_Put_FullMethodName:
		d.addPut(request)
	case call.Method == pb.KV_DeleteRange_FullMethodName:
		d.addDelete(request)
	case call.Method == pb.KV_Txn_FullMethodName:
		d.isPartial = len(call.Request) >= txnCaptureBytes
		d.addTxn(request, response, 0)
	}

	if d.trigger == TriggerWrite && !d.isPartial {
		unverifiedKeys := len(d.tasks)
		for _, t := range d.tasks {
			t.unverifiedKeys = &unverifiedKeys
		}
	}
	return d.tasks
}

// add adds a task for key, or completes the one that it already has.
func (d *decoder) add(key field, version int64, size int) {
	isComparable := d.revision == 0 || d.revision >= firstWriteRevision
	if len(key.data) == 0 || len(key.data) > maxKeyBytes || key.isTruncated() || !isComparable {
		d.isPartial = true
		return
	}
	for _, t := range d.tasks {
		if t.revision == d.revision && bytes.Equal(t.key, key.data) {
			t.version, t.size = max(t.version, version), max(t.size, size)
			return
		}
	}
	d.tasks = append(d.tasks,
		&task{key: bytes.Clone(key.data), revision: d.revision, version: version, size: size, trigger: d.trigger})
}

// addRange adds a few of the keys that were returned. It never uses the range
// itself, because etcd would walk its index to the end of it.
func (d *decoder) addRange(request, response field) {
	kvs := response.list(rangeResponseKVs, maxOpsPerCall)
	switch {
	case !request.get(rangeEndField).isSet() && len(kvs) == 0:
		size := 0
		if response.get(rangeResponseCount).isSet() {
			size = unknownSize // the key exists, but was filtered out
		}
		d.add(request.get(keyField), 0, size)
	case request.get(rangeKeysOnly).isSet():
		for _, kv := range pick(kvs, 1) {
			d.add(kv.get(keyField), int64(kv.get(kvModRevision).value), unknownSize)
		}
	default:
		for _, kv := range pick(kvs, keysPerList) {
			key := kv.get(keyField)
			version := int64(kv.get(kvModRevision).value)
			if !request.get(rangeEndField).isSet() {
				key = request.get(keyField) // the key in the record may be the damage
			}
			if request.get(rangeRevision).isSet() {
				version = -version // a key's history says nothing about its current state
			}
			d.add(key, version, sizeOf(kv))
		}
	}
}

func (d *decoder) addPut(request field) {
	size := sizeOf(request.get(putValue))
	if request.get(putIgnoreValue).isSet() {
		size = unknownSize
	}
	d.add(request.get(keyField), d.revision, size)
}

func (d *decoder) addDelete(request field) {
	d.isPartial = d.isPartial || request.get(rangeEndField).isSet()
	d.add(request.get(keyField), d.revision, 0)
}

// addTxn adds all keys of a transaction, because a member that differs on a
// compared key executes the other branch. response is empty if no branch ran.
func (d *decoder) addTxn(request, response field, depth int) {
	executed, skipped := request.list(txnSuccess, maxOpsPerCall+1), request.list(txnFailure, maxOpsPerCall+1)
	if !response.get(txnResponseSucceeded).isSet() {
		executed, skipped = skipped, executed
	}
	results := response.list(txnResponseResults, maxOpsPerCall)
	for i, op := range append(executed, skipped...) {
		if d.numOps++; d.numOps > maxOpsPerCall || depth > maxTxnDepth {
			d.isPartial = true
			return
		}
		var result field
		if i < min(len(executed), len(results)) {
			result = results[i]
		}
		d.addOp(op, result, depth)
	}
	for comparison := range request.all(txnCompare) {
		if d.numOps++; d.numOps > maxOpsPerCall {
			return
		}
		d.add(comparison.get(compareKey), 0, unknownSize)
	}
}

// addOp adds the keys of one operation. result is empty if it was not executed
// or not captured.
func (d *decoder) addOp(op, result field, depth int) {
	get, put, del := op.get(opRange), op.get(opPut), op.get(opDelete)
	switch {
	case op.get(opTxn).isSet():
		d.addTxn(op.get(opTxn), result.get(opTxn), depth+1)
	case !result.isSet():
		for _, request := range []field{get, put, del} {
			if request.isSet() {
				d.add(request.get(keyField), 0, unknownSize)
			}
		}
	case get.isSet():
		d.addRange(get, result.get(opRange))
	case put.isSet():
		d.addPut(put)
	case del.isSet():
		d.addDelete(del)
	}
}

// sizeOf returns the length of f, even if it is truncated, up to a full batch.
func sizeOf(f field) int { return int(min(f.value, maxBatchBytes)) }

// pick reorders fields, and returns up to n of them at random.
func pick(fields []field, n int) []field {
	rand.Shuffle(len(fields), func(i, j int) { fields[i], fields[j] = fields[j], fields[i] })
	return fields[:min(n, len(fields))]
}

// isRejectedWhileApplying reports whether a gRPC status code means that etcd authorized a
// transaction, and then rejected it because of the member's own state: a revision that is compacted
// or in the future, or a lease that does not exist.
//
// etcd returns other codes, such as InvalidArgument, before it checks permissions. Sampling those
// requests would let any client make Parallax read any key.
func isRejectedWhileApplying(code int) bool {
	return codes.Code(code) == codes.OutOfRange || codes.Code(code) == codes.NotFound
}
