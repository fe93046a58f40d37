package sampler

import pb "go.etcd.io/etcd/api/v3/etcdserverpb"

const (
	// A prefix of a message is enough, because keys are encoded before values.
	captureBytes          = 64 << 10
	txnCaptureBytes       = 512 << 10
	singleKeyCaptureBytes = 4 << 10

	// These limit the memory for calls in progress, on one connection and on all.
	maxConnBytes  = 1 << 20
	maxTotalBytes = 64 << 20

	// These are the bytes that are reserved for bookkeeping.
	callOverhead    = 192
	messageOverhead = 48
)

// A CallInspector receives the messages of one gRPC call. It is the same type
// as CallInspector in package proxy/tap, which documents the methods.
type CallInspector = interface {
	RequestData(data []byte, size int, isLast bool) bool
	ResponseData(data []byte, size int, isLast bool) bool
	End(code int, wasInterrupted bool)
}

// NewInspector returns a function to be called at the start of each gRPC call
// on one client connection. That function returns nil if the call is not
// sampled. It and its results must not be used concurrently.
func (s *Sampler) NewInspector() func(method string) CallInspector {
	return (&clientConn{sampler: s}).startCall
}

// A clientConn accounts for the captures of one client connection.
type clientConn struct {
	sampler       *Sampler
	reservedBytes int
}

func (conn *clientConn) startCall(method string) CallInspector {
	switch trigger := triggerFor(method); {
	case trigger == TriggerWatch && conn.sampler.limiters.Load() != nil:
		return &watchInspector{conn: conn}
	case trigger == "" || !conn.sampler.admit(trigger):
		return nil
	}
	c := &capture{conn: conn, call: Call{Method: method}, remainingBytes: captureBytes}
	if method == pb.KV_Txn_FullMethodName {
		c.remainingBytes = txnCaptureBytes
	}
	if !c.reserve(callOverhead) {
		c.End(-1, false)
		return nil
	}
	return c
}

// A capture is the [CallInspector] of a sampled call. It copies the start of
// the first request and of the responses, and queues them when the call ends.
type capture struct {
	conn *clientConn
	call Call
	// message holds what has been copied of the current message.
	message []byte
	// remainingBytes is how much more to copy of the request or, once hasRequest is
	// set, of all responses.
	remainingBytes int
	reservedBytes  int
	hasRequest     bool
	isOverLimit    bool
}

func (c *capture) RequestData(data []byte, size int, isLast bool) bool {
	if c.hasRequest {
		return true
	}
	if !c.copyPart(data, size) {
		return false
	}
	if isLast {
		c.call.Request, c.call.OmittedRequestBytes = c.message, size-len(c.message)
		c.message = nil
		c.hasRequest = true
		c.remainingBytes = captureBytes
		if triggerFor(c.call.Method) == TriggerRead && !(field{data: c.call.Request}).get(rangeEndField).isSet() {
			c.remainingBytes = singleKeyCaptureBytes
		}
	}
	return true
}

func (c *capture) ResponseData(data []byte, size int, isLast bool) bool {
	if !c.hasRequest || !c.copyPart(data, size) {
		return false
	}
	if isLast && len(c.message) > 0 {
		c.call.Responses = append(c.call.Responses, c.message)
		c.message = nil
		return c.reserve(messageOverhead)
	}
	return true
}

func (c *capture) End(code int, wasInterrupted bool) {
	s := c.conn.sampler
	c.conn.reservedBytes -= c.reservedBytes
	s.reservedBytes.Add(-int64(c.reservedBytes))
	switch {
	case c.isOverLimit:
		s.cfg.Metrics.countDrops(dropMemory, 1)
	case wasInterrupted || !c.hasRequest:
		s.cfg.Metrics.countDrops(dropIncomplete, 1)
	default:
		c.call.Code = code
		s.Observe(c.call)
	}
}

// copyPart adds data to a message of the given size, and reports whether there
// was enough memory. Announcing a size costs a client nothing, so the buffer
// grows to at most twice the bytes that have arrived.
func (c *capture) copyPart(data []byte, size int) bool {
	data = data[:min(len(data), c.remainingBytes)]
	if needed := len(c.message) + len(data); needed > cap(c.message) {
		capacity := min(2*needed, size, len(c.message)+c.remainingBytes)
		if !c.reserve(capacity - cap(c.message)) {
			return false
		}
		c.message = append(make([]byte, 0, capacity), c.message...)
	}
	c.message = append(c.message, data...)
	c.remainingBytes -= len(data)
	return true
}

// reserve accounts for n more bytes until End, which must follow at once if the
// result is false.
func (c *capture) reserve(n int) bool {
	c.reservedBytes += n
	c.conn.reservedBytes += n
	total := c.conn.sampler.reservedBytes.Add(int64(n))
	c.isOverLimit = total > maxTotalBytes || c.conn.reservedBytes > maxConnBytes
	return !c.isOverLimit
}

// A watchInspector samples each response of a Watch call as a call of its own.
// It reserves no memory between responses.
type watchInspector struct {
	conn                  *clientConn
	current               *capture // nil unless a response is being copied
	isInResponse          bool
	numToSkip, numSkipped uint8
}

func (*watchInspector) RequestData([]byte, int, bool) bool { return true }

func (w *watchInspector) ResponseData(data []byte, size int, isLast bool) bool {
	if !w.isInResponse && w.admit() {
		call := Call{Method: pb.Watch_Watch_FullMethodName}
		w.current = &capture{conn: w.conn, call: call, hasRequest: true, remainingBytes: captureBytes}
	}
	w.isInResponse = !isLast
	if c := w.current; c != nil && (!c.ResponseData(data, size, isLast) || isLast) {
		w.current = nil
		c.End(-1, false)
	}
	return true
}

func (w *watchInspector) End(code int, _ bool) {
	if w.current != nil {
		w.current.End(code, true)
	}
}

// admit decides whether to capture the next response. With many watchers,
// asking the rate limiter would be much of the cost of a response. After each
// refusal in a row, one more response is therefore skipped without asking.
func (w *watchInspector) admit() bool {
	const maxSkipped = 15
	if w.numSkipped < w.numToSkip {
		w.numSkipped++
		return false
	}
	s := w.conn.sampler
	s.cfg.Metrics.countCalls(TriggerWatch, dropRateLimited, int(w.numSkipped))
	w.numToSkip = min(w.numToSkip+1, maxSkipped)
	w.numSkipped = 0
	if s.admit(TriggerWatch) {
		w.numToSkip = 0
	}
	return w.numToSkip == 0
}
