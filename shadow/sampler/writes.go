package sampler

import (
	"bytes"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
)

const (
	// maxTasksPerCategory limits the tasks for one transaction. It applies
	// separately to the written, unwritten and read keys.
	maxTasksPerCategory = 8
	// maxTxnDepth limits how deeply nested transactions are decoded.
	maxTxnDepth = 10
	// maxTxnKeys limits the number of keys that are decoded from a transaction.
	// By default, etcd accepts at most 128 operations.
	maxTxnKeys = 1024
)

// A write that the serving member did not apply may still have been applied by
// another member. That member may have accepted a transaction that the serving
// member rejected (etcd issue 18667), or may have executed the other branch
// because it has a different value for a compared key. The members' revisions
// are then skewed, and the difference becomes visible at the highest common
// revision only after further writes. Such keys are therefore checked after a
// delay.
var (
	failedWriteDelays   = []time.Duration{100 * time.Millisecond, 400 * time.Millisecond, time.Second, 5 * time.Second}
	untakenBranchDelays = []time.Duration{time.Second}
)

// A keyCollector gathers the keys that a write request refers to, grouped by
// what happened to them.
type keyCollector struct {
	// written holds the keys whose modification was acknowledged.
	written []kvcheck.Range
	// unwritten holds the keys of writes in a rejected transaction, or in a
	// branch that was not executed.
	unwritten []kvcheck.Range
	// read holds the keys that were compared or read, and the keys of deletions
	// that found nothing to delete.
	read []kvcheck.Range
	// mayHaveMissedWrites is true if the request may have modified a key that is
	// not in written, because a message was truncated or a limit was reached.
	mayHaveMissedWrites bool
	// hasIgnoreValuePut is true if an executed put has ignore_value set. The
	// request then does not reveal the size of that key's value.
	hasIgnoreValuePut bool

	// randIntN selects one key from the response to a range operation.
	randIntN func(n int) int
}

// tasksForWrite returns tasks for the keys that a Put, DeleteRange or Txn call
// refers to. Written and read keys are checked at the revision of the response.
func tasksForWrite(call Call, randIntN func(n int) int) ([]*Task, SkipReason) {
	keys := keyCollector{randIntN: randIntN}
	if call.Code != 0 {
		if call.Method == methodTxn && isRejectedByMember(call.Code) {
			keys.addTxn(call.Request, nil, 0)
		}
		if len(keys.unwritten) == 0 {
			return nil, skipCallFailed
		}
		failedTask := Task{Trigger: TriggerFailedWrite, Method: call.Method, delays: failedWriteDelays}
		return appendTasks(nil, keys.unwritten, failedTask, failedWriteRevision, randIntN), ""
	}

	header, err := keys.addSuccessfulCall(call)
	if err != nil {
		return nil, skipUndecodable
	}
	revision := header.GetRevision()
	if revision < firstWriteRevision {
		return nil, skipNoRevision
	}

	writeTask := Task{
		Range:    kvcheck.Range{Revision: revision},
		Trigger:  TriggerWrite,
		Method:   call.Method,
		ServedBy: quorum.MemberID(header.GetMemberId()),
	}
	readTask := writeTask
	readTask.Trigger = TriggerRead
	untakenBranchTask := readTask
	untakenBranchTask.Revision = 0
	untakenBranchTask.delays = untakenBranchDelays
	writeTask.callContainedValue = !keys.hasIgnoreValuePut

	tasks := appendTasks(nil, keys.written, writeTask, revision, randIntN)
	if !keys.mayHaveMissedWrites && len(tasks) == len(keys.written) {
		shareCompletionCounter(tasks)
	}
	tasks = appendTasks(tasks, keys.unwritten, untakenBranchTask, untakenBranchRevision, randIntN)
	tasks = appendTasks(tasks, keys.read, readTask, 0, randIntN)
	if len(tasks) == 0 {
		return nil, skipNoKeys
	}
	return tasks, ""
}

// isNoopWrite reports whether call is a Put, DeleteRange or Txn that succeeded
// and is known to have changed no key. tasks are the tasks for the call. A call
// that failed does not qualify, because it may have been applied nevertheless.
func isNoopWrite(call Call, tasks []*Task) bool {
	isWrite := func(t *Task) bool { return t.Trigger == TriggerWrite }
	if triggerForMethod(call.Method) != TriggerWrite || call.Code != 0 || slices.ContainsFunc(tasks, isWrite) {
		return false
	}
	keys := keyCollector{randIntN: func(int) int { return 0 }}
	header, err := keys.addSuccessfulCall(call)
	return err == nil && header.GetRevision() > 0 && len(keys.written) == 0 && !keys.mayHaveMissedWrites
}

// appendTasks appends a copy of template for each range that has no task yet.
// If there are too many ranges, it uses a consecutive run that starts at a
// random position, because a member may have lost only the end of a transaction
// (etcd issue 18799).
func appendTasks(tasks []*Task, ranges []kvcheck.Range, template Task, modRevision int64,
	randIntN func(n int) int) []*Task {
	if len(ranges) > maxTasksPerCategory {
		start := randIntN(len(ranges) - maxTasksPerCategory + 1)
		ranges = ranges[start : start+maxTasksPerCategory]
	}
	for _, r := range ranges {
		hasSameRange := func(t *Task) bool { return bytes.Equal(t.Key, r.Key) && bytes.Equal(t.End, r.End) }
		if len(r.Key) == 0 || slices.ContainsFunc(tasks, hasSameRange) {
			continue
		}
		task := template
		task.Key = bytes.Clone(r.Key)
		task.End = bytes.Clone(r.End)
		task.addKeyVersion(r.Key, modRevision)
		tasks = append(tasks, &task)
	}
	return tasks
}

// addSuccessfulCall collects the keys of a call that succeeded, and returns the
// response header. The response may be truncated.
func (c *keyCollector) addSuccessfulCall(call Call) (*pb.ResponseHeader, error) {
	var response []byte
	if len(call.Responses) > 0 {
		response = trimTruncatedField(call.Responses[0])
	}
	header := &pb.ResponseHeader{}
	err := proto.Unmarshal(fieldValue(response, headerField), header)
	switch call.Method {
	case methodPut:
		c.addPut(call.Request, true)
	case methodDelete:
		resp := &pb.DeleteRangeResponse{}
		err = proto.Unmarshal(response, resp)
		c.addDeleteRange(call.Request, true, resp.GetDeleted())
	case methodTxn:
		resp := &pb.TxnResponse{}
		err = proto.Unmarshal(response, resp)
		c.addTxn(call.Request, resp, 0)
		if len(call.Request) >= txnCaptureBytes {
			c.mayHaveMissedWrites = true
		}
	}
	return header, err
}

// addTxn collects the keys of an encoded TxnRequest. If resp is nil, neither
// branch counts as executed.
func (c *keyCollector) addTxn(request []byte, resp *pb.TxnResponse, depth int) {
	const (
		compareField    = 1 // TxnRequest.compare
		successField    = 2 // TxnRequest.success
		failureField    = 3 // TxnRequest.failure
		compareKeyField = 3 // Compare.key
	)
	executedBranch := failureField
	if resp.GetSucceeded() {
		executedBranch = successField
	}
	opResponses := resp.GetResponses()
	for field := range bytesFields(request) {
		if len(c.read)+len(c.unwritten)+len(c.written) >= maxTxnKeys {
			c.mayHaveMissedWrites = true
			return
		}
		switch field.number {
		case compareField:
			c.read = append(c.read, kvcheck.Range{Key: fieldValue(field.value, compareKeyField)})
		case successField, failureField:
			wasExecuted := resp != nil && int(field.number) == executedBranch
			opResp := &pb.ResponseOp{}
			if wasExecuted && len(opResponses) > 0 {
				opResp = opResponses[0]
				opResponses = opResponses[1:]
			}
			c.addTxnOp(field.value, wasExecuted, opResp, depth)
		}
	}
}

// addTxnOp collects the keys of an encoded RequestOp from a transaction branch.
func (c *keyCollector) addTxnOp(op []byte, wasExecuted bool, resp *pb.ResponseOp, depth int) {
	const (
		rangeOpField  = 1 // RequestOp.request_range
		putOpField    = 2 // RequestOp.request_put
		deleteOpField = 3 // RequestOp.request_delete_range
		txnOpField    = 4 // RequestOp.request_txn
	)
	for field := range bytesFields(op) {
		switch field.number {
		case rangeOpField:
			key := fieldValue(field.value, keyField)
			if kvs := resp.GetResponseRange().GetKvs(); len(kvs) > 0 {
				key = kvs[c.randIntN(len(kvs))].GetKey()
			}
			c.read = append(c.read, kvcheck.Range{Key: key})
		case putOpField:
			c.addPut(field.value, wasExecuted)
		case deleteOpField:
			if wasExecuted && resp.GetResponseDeleteRange() == nil {
				c.mayHaveMissedWrites = true
			}
			c.addDeleteRange(field.value, wasExecuted, resp.GetResponseDeleteRange().GetDeleted())
		case txnOpField:
			if wasExecuted && (resp.GetResponseTxn() == nil || depth >= maxTxnDepth) {
				c.mayHaveMissedWrites = true
			}
			if depth < maxTxnDepth {
				c.addTxn(field.value, resp.GetResponseTxn(), depth+1)
			}
		}
	}
}

// addPut collects the key of an encoded PutRequest.
func (c *keyCollector) addPut(request []byte, wasExecuted bool) {
	const ignoreValueField = 5 // PutRequest.ignore_value, which is omitted if false
	r := kvcheck.Range{Key: fieldValue(request, keyField)}
	if wasExecuted {
		c.written = append(c.written, r)
		c.hasIgnoreValuePut = c.hasIgnoreValuePut || hasField(request, ignoreValueField)
	} else {
		c.unwritten = append(c.unwritten, r)
	}
}

// addDeleteRange collects the range of an encoded DeleteRangeRequest.
func (c *keyCollector) addDeleteRange(request []byte, wasExecuted bool, numDeleted int64) {
	r := kvcheck.Range{Key: fieldValue(request, keyField), End: fieldValue(request, rangeEndField)}
	isOpenEnded := bytes.Equal(r.End, []byte{0})
	if len(r.End) > 0 && (numDeleted == 0 || numDeleted > MaxKeysPerTask || isOpenEnded) {
		// Reading this range could make etcd walk a large part of its index.
		if numDeleted > 0 {
			c.mayHaveMissedWrites = true
		}
		return
	}
	switch {
	case !wasExecuted:
		c.unwritten = append(c.unwritten, r)
	case numDeleted == 0:
		c.read = append(c.read, r)
	default:
		c.written = append(c.written, r)
	}
}

// isRejectedByMember reports whether a gRPC status code indicates that etcd
// itself rejected the request, as opposed to a network failure, a timeout or an
// authorization error.
func isRejectedByMember(code int) bool {
	switch codes.Code(code) {
	case codes.OutOfRange, codes.InvalidArgument, codes.FailedPrecondition, codes.NotFound, codes.Unknown,
		codes.Internal, codes.Aborted:
		return true
	}
	return false
}
