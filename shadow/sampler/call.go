package sampler

import (
	"math/rand/v2"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/shadow/internal/decode"
)

// StartCall returns the consumer for a new call of a gRPC method, or nil if the call is not sampled.
func (s *Sampler) StartCall(method string) decode.Consumer {
	switch trigger := triggerFor(method); {
	case trigger == TriggerWatch && !s.IsOff():
		// Watch streams are long-lived, so admit each response instead of the stream. Follow the stream
		// even during a pause, because a consumer cannot be attached later.
		return &watchCall{call: call{sampler: s, trigger: trigger}}
	case trigger != "" && s.admit(trigger):
		return &call{sampler: s, trigger: trigger}
	}
	return nil
}

// A call is the [decode.Consumer] of a sampled call. It turns the call into tasks.
type call struct {
	sampler *Sampler
	trigger Trigger

	request decode.Request
	// valueSizes holds the length of each put's value, which the request loses after OnRequest.
	valueSizes map[*pb.PutRequest]int

	response     response
	numResponses int
}

// A response holds what the sampler needs of the response that is arriving.
type response struct {
	// txn is the response of a transaction, and list holds the records of a list or of watch events.
	txn  *pb.TxnResponse
	list list
}

// WantsRequest implements [decode.Consumer].
func (*call) WantsRequest() bool { return true }

// OnRequest implements [decode.Consumer].
func (c *call) OnRequest(request decode.Request) {
	c.request = request
	for put := range request.Puts {
		if c.valueSizes == nil {
			c.valueSizes = map[*pb.PutRequest]int{}
		}
		c.valueSizes[put] = len(put.GetValue())
	}
}

// WantsRecords implements [decode.Consumer].
func (c *call) WantsRecords(int) bool {
	switch c.request.Message.(type) {
	case *pb.TxnRequest:
		return true
	case *pb.RangeRequest:
		return !c.response.list.isFull()
	}
	return false
}

// OnPart implements [decode.Consumer].
func (c *call) OnPart(part proto.Message) {
	switch part := part.(type) {
	case *pb.TxnResponse:
		c.response.txn = part
	case *pb.RangeResponse:
		c.response.list.addRange(part)
	}
}

// OnResponse implements [decode.Consumer]. A response shows that etcd has authorized the request.
func (c *call) OnResponse(end decode.Response) {
	ended := c.response
	c.response = response{}

	// A RangeStream has several responses. Sample the first, and ever fewer of the later ones.
	if c.numResponses++; rand.IntN(c.numResponses) > 0 {
		return
	}
	switch {
	case c.request.Loss == decode.OverLimit || end.Loss == decode.OverLimit:
		c.sampler.cfg.Metrics.countDrops(dropMemory, 1)
	case c.request.Message == nil || end.Loss != decode.NoLoss:
		c.sampler.cfg.Metrics.countDrops(dropIncomplete, 1)
	default:
		c.submit(c.tasksForResponse(ended, end.Header.Revision), c.request.Size+ended.list.bytes)
	}
}

// End implements [decode.Consumer].
func (c *call) End(code int, wasInterrupted bool) {
	txn, isTxn := c.request.Message.(*pb.TxnRequest)
	switch {
	case c.numResponses > 0:
	case wasInterrupted:
		c.sampler.cfg.Metrics.countDrops(dropIncomplete, 1)
	case isTxn && isRejectedWhileApplying(code):
		c.submit(c.tasksForRejectedTxn(txn), c.request.Size)
	}
}

// submit queues the tasks from size bytes of messages.
func (c *call) submit(tasks []*task, size int) {
	c.sampler.chargeForSize(c.trigger, size)
	c.sampler.enqueue(tasks)
}
