package sampler

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
)

// A Trigger is the reason why a key is compared. It is a metric label value.
type Trigger string

// These are the possible triggers.
const (
	TriggerRead           Trigger = "read"            // a client's Range or RangeStream
	TriggerWrite          Trigger = "write"           // any successful Put, DeleteRange or Txn
	TriggerFailedWrite    Trigger = "failed_write"    // a transaction that a member rejected
	TriggerWatch          Trigger = "watch"           // an event on a client's watch
	TriggerReferenceWatch Trigger = "reference_watch" // an event on the reference watch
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

// A task is one key to compare. Once queued, it belongs to the goroutine that calls [Sampler.Run].
type task struct {
	key []byte
	// revision is the revision at which to read the key. Zero means the common revision at the time
	// of the comparison.
	revision int64
	// version identifies the record in the cache. It is the record's mod revision, not etcd's
	// Version field. It is zero if unknown, and addRange negates it for a historical read.
	version int64
	// size is the expected size of the record in bytes, or unknownSize.
	size       int
	trigger    Trigger
	observedAt time.Time // when the task's sample was queued
	isRetry    bool
	// isJustWritten is set if the sampled write itself has created or deleted the record, so that
	// reading the key touches no old data. An event on a client's watch does not qualify, because the
	// watch may be replaying old revisions.
	isJustWritten bool
	// hasMismatch is set if the members differed on the key in the latest batch.
	hasMismatch bool
	// unverifiedKeys counts the keys of a client's write on which the members have yet to agree,
	// for the metric of verified writes. All tasks of the write share the counter. It is nil if the
	// task cannot contribute to that metric.
	unverifiedKeys *int
}

const (
	// These limits bound the work that one call can cause. By default, etcd
	// accepts 128 comparisons and 128 operations in each branch.
	maxOpsPerCall = 3 * 128
	maxTxnDepth   = 10

	// maxKeyBytes keeps a batch far below etcd's request limit. Longer keys are
	// left to the scan.
	maxKeyBytes = 4 << 10

	// unknownSize is the size of a record whose value the call did not show. Such a record may be
	// huge (see assumedSize) or unsafe to read (see loop.dropIfIneligible).
	unknownSize = -1

	// firstWriteRevision is the revision of the first write to a store.
	firstWriteRevision = 2
)

// A collector collects the keys of one call.
type collector struct {
	// trigger and revision are copied to each new task.
	trigger    Trigger
	revision   int64
	valueSizes map[*pb.PutRequest]int
	tasks      []*task
	numOps     int // operations and comparisons visited, including nested ones
	// isPartial is set if the call may have written a key that has no task. Such a call never
	// counts as a verified write.
	isPartial bool
}

// tasksForResponse returns a task for each key that is sampled from a response at the given revision. The
// revision is 0 for all but the last message of a RangeStream.
func (c *call) tasksForResponse(r response, revision int64) []*task {
	keys := collector{trigger: c.trigger, revision: revision, valueSizes: c.valueSizes}
	switch request := c.request.Message.(type) {
	case *pb.RangeRequest:
		// The header has the member's current revision even if the client read an older revision.
		if request.GetRevision() > 0 {
			keys.revision = request.GetRevision()
		}
		keys.addRange(request, &r.list)
	case *pb.PutRequest:
		keys.addPut(request)
	case *pb.DeleteRangeRequest:
		keys.addDelete(request)
	case *pb.TxnRequest:
		keys.addTxn(request, r.txn, 0)
	}

	if c.trigger == TriggerWrite && !keys.isPartial {
		unverifiedKeys := len(keys.tasks)
		for _, t := range keys.tasks {
			t.unverifiedKeys = &unverifiedKeys
		}
	}
	return keys.tasks
}

// tasksForRejectedTxn returns the tasks for a transaction that the member has rejected, but that the other
// members may have applied (etcd issue 18667). There is no response to tell at which revision, or which
// branch ran.
func (*call) tasksForRejectedTxn(request *pb.TxnRequest) []*task {
	keys := collector{trigger: TriggerFailedWrite}
	keys.addTxn(request, nil, 0)
	return keys.tasks
}

// tasksForEvents returns the tasks for the records of a client's watch events.
func tasksForEvents(records []record) []*task {
	keys := collector{trigger: TriggerWatch}
	for _, r := range records {
		keys.revision = r.modRevision
		keys.add(r.key, r.modRevision, r.size)
	}
	return keys.tasks
}

// add adds a task for key at c.revision, unless the key is empty or too long, or the store has never been
// written to. It returns the task, or nil.
func (c *collector) add(key []byte, version int64, size int) *task {
	isComparable := c.revision == 0 || c.revision >= firstWriteRevision
	if len(key) == 0 || len(key) > maxKeyBytes || !isComparable {
		c.isPartial = true
		return nil
	}
	size = min(size, maxBatchBytes) // a record of that size already fills a batch

	// A transaction often names a key twice, as in a compare-and-swap. Merge the two uses. max
	// prefers a mod revision to 0, and a known size to unknownSize.
	for _, t := range c.tasks {
		if t.revision == c.revision && bytes.Equal(t.key, key) {
			t.version, t.size = max(t.version, version), max(t.size, size)
			return t
		}
	}

	t := &task{key: key, revision: c.revision, version: version, size: size, trigger: c.trigger}
	c.tasks = append(c.tasks, t)
	return t
}

// addWritten is like add, for a key that the call has written or deleted.
func (c *collector) addWritten(key []byte, size int) {
	if t := c.add(key, c.revision, size); t != nil {
		t.isJustWritten = true
	}
}

// addRange adds a few of the keys that a Range returned. It never repeats the range itself, because
// etcd walks its index to the end of a range regardless of the limit.
func (c *collector) addRange(request *pb.RangeRequest, returned *list) {
	records, isSingleKey := returned.records(), len(request.GetRangeEnd()) == 0
	switch {
	case len(records) == 0 && isSingleKey && returned.hasCount:
		c.add(request.GetKey(), 0, unknownSize) // the key exists, but was filtered out
	case len(records) == 0 && isSingleKey:
		c.add(request.GetKey(), 0, 0) // this member may have lost the key
	case len(records) > 0 && request.GetKeysOnly():
		// The response does not reveal how large the values are, so take only one key.
		r := records[rand.IntN(len(records))]
		c.add(r.key, r.modRevision, unknownSize)
	default:
		for _, r := range records {
			key, version := r.key, r.modRevision
			if isSingleKey {
				// Prefer the requested key, because the key in the stored record may be corrupt.
				key = request.GetKey()
			}
			if request.GetRevision() != 0 {
				// Cache historical reads separately. Agreement at an old revision says nothing
				// about the key's current state, so it must not suppress a sample of that state.
				version = -version
			}
			c.add(key, version, r.size)
		}
	}
}

func (c *collector) addPut(request *pb.PutRequest) {
	size := c.valueSizes[request]
	if request.GetIgnoreValue() {
		// The put keeps the existing value, which the request does not show.
		size = unknownSize
	}
	c.addWritten(request.GetKey(), size)
}

// addDelete adds the key of a DeleteRangeRequest. For a range, it adds only the start key, because
// the request does not name the other deleted keys.
func (c *collector) addDelete(request *pb.DeleteRangeRequest) {
	if len(request.GetRangeEnd()) == 0 {
		c.addWritten(request.GetKey(), 0)
		return
	}
	// The start key survives if the range is empty, so it does not count as written.
	c.isPartial = true
	c.add(request.GetKey(), c.revision, 0)
}

// addTxn adds the keys of a transaction's comparisons and of both its branches, because a member
// that differs on a compared key executes the other branch. response is nil if the transaction
// did not run.
func (c *collector) addTxn(request *pb.TxnRequest, response *pb.TxnResponse, depth int) {
	executed, skipped := request.GetSuccess(), request.GetFailure()
	if !response.GetSucceeded() {
		executed, skipped = skipped, executed
	}

	// Visit the executed branch first, so that its operations line up with the results.
	results := response.GetResponses()
	for i, op := range slices.Concat(executed, skipped) {
		if c.numOps++; c.numOps > maxOpsPerCall || depth > maxTxnDepth {
			c.isPartial = true
			return
		}
		var result *pb.ResponseOp
		if i < min(len(executed), len(results)) {
			result = results[i]
		}
		c.addOp(op, result, depth)
	}

	// Comparisons write nothing, so leaving some out does not set isPartial.
	for _, comparison := range request.GetCompare() {
		if c.numOps++; c.numOps > maxOpsPerCall {
			return
		}
		c.add(comparison.GetKey(), 0, unknownSize)
	}
}

// addOp adds the keys of one operation. result is nil if it was not executed.
func (c *collector) addOp(op *pb.RequestOp, result *pb.ResponseOp, depth int) {
	get, put, del := op.GetRequestRange(), op.GetRequestPut(), op.GetRequestDeleteRange()
	switch {
	case op.GetRequestTxn() != nil:
		c.addTxn(op.GetRequestTxn(), result.GetResponseTxn(), depth+1)
	case result == nil:
		// The operation may not have run, so it says nothing about the stored record. At most one of the
		// three has a key.
		c.add(slices.Concat(get.GetKey(), put.GetKey(), del.GetKey()), 0, unknownSize)
	case get != nil:
		// The keys are compared at the transaction's revision, even if get asked for an older
		// revision.
		var returned list
		returned.addRange(result.GetResponseRange())
		c.addRange(get, &returned)
	case put != nil:
		c.addPut(put)
	case del != nil:
		c.addDelete(del)
	}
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
