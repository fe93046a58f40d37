package decode

import (
	"bytes"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/pkg/inspect"
)

// Start returns the inspector that decodes a call for its consumers, which are called in the given order.
// Nil consumers are left out. If none remains, the result is nil.
func (conn *Conn) Start(info inspect.Call, consumers ...Consumer) inspect.Inspector {
	var present []Consumer
	for _, consumer := range consumers {
		if consumer != nil {
			present = append(present, consumer)
		}
	}
	if present == nil {
		return nil
	}

	c := &call{conn: conn, method: methods[info.Method], consumers: present}
	c.wantsRequest = c.method.newRequest != nil && slices.ContainsFunc(present, Consumer.WantsRequest)
	if c.wantsRequest && info.Method == pb.KV_Txn_FullMethodName {
		if c.request.token = info.Token; !c.charge() {
			c.lose(&c.request, OverLimit)
		}
	}
	if info.IsJSON {
		return &jsonCall{call: c, responses: splitter{recordDepth: c.method.jsonRecords.depth()}}
	}
	return c
}

// A call is the [inspect.Inspector] of a gRPC call. A jsonCall shares everything but its parsing.
type call struct {
	conn      *Conn
	method    method
	consumers []Consumer

	wantsRequest      bool
	request, response message
	// keptBytes is the size of the request that the consumers may keep, and chargedBytes is the call's share
	// of the connection's memory.
	keptBytes, chargedBytes int
}

// A message is a request or a response that is arriving.
type message struct {
	// buffered holds the bytes that cannot be decoded yet.
	buffered []byte
	loss     Loss
	token    string // see Request.Token

	// The remaining fields are used only for a response.
	prefix        prefix
	isUnwanted    bool // no consumer needs the rest
	isUnwrapped   bool // the start of a RangeStream's envelope has been removed
	isAfterRecord bool // a JSON response has been decoded up to the end of a record
}

// lose gives up on m, and releases its memory.
func (c *call) lose(m *message, loss Loss) {
	m.buffered, m.token, m.loss = nil, "", loss
	c.charge()
}

// charge updates the call's share of the connection's memory, and reports whether the limits allow it.
func (c *call) charge() bool {
	growth := len(c.request.buffered) + len(c.request.token) + c.keptBytes + len(c.response.buffered) - c.chargedBytes
	c.chargedBytes += growth
	return c.conn.charge(growth)
}

// buffer makes data the undecoded bytes of m, and loses m if there is no memory for them. The few bytes of
// a header or a flag are always allowed, so that a consumer knows whose events it has lost.
func (c *call) buffer(m *message, data []byte) {
	m.buffered = data
	if !c.charge() && len(data) > prefixLen {
		c.lose(m, OverLimit)
	}
}

// RequestData implements [inspect.Inspector].
func (c *call) RequestData(data []byte, size int, isLast bool) {
	if !c.wantsRequest {
		return
	}

	// Most requests arrive in a single chunk and don't need to be buffered.
	if m := &c.request; m.loss == NoLoss && (len(m.buffered) > 0 || !isLast) {
		c.buffer(m, append(m.buffered, data...))
		data = m.buffered
	}
	if isLast {
		c.endRequest(size, func(request proto.Message) (int, bool) { return unmarshalRequest(data, request) })
	}
}

// endRequest hands a complete request of size bytes to the consumers. unmarshal fills in the message, and
// returns the number of its parts.
func (c *call) endRequest(size int, unmarshal func(proto.Message) (numParts int, ok bool)) {
	request := Request{Size: size, Token: c.request.token, Loss: c.request.loss}
	c.request = message{}
	c.wantsRequest = c.method.hasManyRequests

	if request.Loss == NoLoss {
		request.Message = c.method.newRequest()
		numParts, ok := unmarshal(request.Message)
		if !ok {
			request = Request{Size: size, Loss: Unreadable}
		} else if !c.method.hasManyRequests {
			c.keptBytes = size + len(request.Token) + numParts*txnPartBytes
			for put := range request.Puts {
				c.keptBytes -= len(put.GetValue())
			}
		}
	}
	if !c.charge() {
		request, c.keptBytes = Request{Size: size, Loss: OverLimit}, 0
		c.charge()
	}

	for _, consumer := range c.consumers {
		consumer.OnRequest(request)
	}
	for put := range request.Puts {
		put.Value = nil
	}
}

// ResponseData implements [inspect.Inspector].
func (c *call) ResponseData(data []byte, size int, isLast bool) {
	c.response.prefix.add(data)
	if c.wantsRecords(size) {
		// Complete a buffered record on its own, so that the rest of data is not copied.
		n := missingFieldBytes(c.response.buffered)
		if c.method.hasParts && n > 0 && n < uint64(len(data)) {
			c.decodeParts(data[:n], false)
			data = data[n:]
		}
		if c.response.loss == NoLoss {
			c.decodeParts(data, isLast)
		}
	}
	if isLast {
		c.endResponse(c.response.prefix.header(c.method.isWrapped))
	}
}

// wantsRecords reports whether the current response, of size bytes, is still to be decoded.
func (c *call) wantsRecords(size int) bool {
	m := &c.response
	if c.method.newResponse == nil || m.isUnwanted || m.loss != NoLoss {
		return false
	}

	// Ask them all, because a consumer may decide about the response when it is first asked.
	m.isUnwanted = true
	for _, consumer := range c.consumers {
		if consumer.WantsRecords(size) {
			m.isUnwanted = false
		}
	}
	if m.isUnwanted {
		c.buffer(m, nil)
	}
	return !m.isUnwanted
}

// decodeParts decodes as much of the response as has arrived with data, and buffers the rest.
func (c *call) decodeParts(data []byte, isLast bool) {
	m := &c.response
	isOwnBuffer := len(m.buffered) > 0
	if isOwnBuffer {
		data = append(m.buffered, data...)
	}

	start, end := c.decodablePart(data, isLast)
	if end > start || isLast {
		part := c.method.newResponse()
		if !c.method.unmarshalResponse(data[start:end], part) {
			c.lose(m, Unreadable)
			return
		}
		c.emit(part)
	}

	// Copy the undecoded tail, because the proxy reuses its buffer. Skip the copy if data is our own buffer
	// and nothing was consumed; otherwise a large record would be recopied for every chunk.
	if end > 0 || !isOwnBuffer {
		data = bytes.Clone(data[end:])
	}
	c.buffer(m, data)
}

// decodablePart returns the bounds of the part of data that can be decoded now. It relies on a property
// of protobuf: any run of complete fields is itself a valid message.
func (c *call) decodablePart(data []byte, isLast bool) (start, end int) {
	if c.method.isWrapped && !c.response.isUnwrapped && len(data) > 0 {
		// Skip the one-byte tag and the length of the envelope.
		_, n := protowire.ConsumeVarint(data[1:])
		if n < 0 && !isLast {
			return 0, 0
		}
		start, c.response.isUnwrapped = max(0, 1+n), true
	}
	if isLast {
		return start, len(data)
	}

	for end = start; c.method.hasParts && end < len(data); {
		_, _, n := protowire.ConsumeField(data[end:])
		if n < 0 {
			break
		}
		end += n
	}
	return start, end
}

func (c *call) emit(part proto.Message) {
	for _, consumer := range c.consumers {
		consumer.OnPart(part)
	}
}

func (c *call) endResponse(header Header) {
	response := Response{Header: header, Loss: c.response.loss}
	c.response = message{}
	c.charge()
	for _, consumer := range c.consumers {
		consumer.OnResponse(response)
	}
}

// End implements [inspect.Inspector].
func (c *call) End(code int, wasInterrupted bool) {
	c.conn.charge(-c.chargedBytes)
	for _, consumer := range c.consumers {
		consumer.End(code, wasInterrupted)
	}
}
