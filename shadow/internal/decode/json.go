package decode

// This file decodes the calls of etcd's JSON gateway. They carry the same messages as gRPC calls, so the
// consumers see no difference.

import (
	"bytes"
	"slices"
	"strings"

	"github.com/go-json-experiment/json"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/pkg/inspect"
)

// jsonPrefixLen has room for a header with four values of 20 digits, inside the envelope of a stream.
const jsonPrefixLen = 256

// jsonSpace holds the characters that JSON treats as white space.
const jsonSpace = " \t\r\n"

// Like etcd, ignore unknown fields. protojson rejects a field that occurs twice, which makes a request
// unambiguous.
var jsonOptions = protojson.UnmarshalOptions{DiscardUnknown: true}

// A jsonArray is the text that opens and closes a message that has nothing but an array of records.
type jsonArray struct{ opening, closing string }

// depth returns the number of objects that enclose the array.
func (a jsonArray) depth() int { return strings.Count(a.opening, "{") }

// A jsonCall is the [inspect.Inspector] of a gateway call.
type jsonCall struct {
	*call
	requests, responses splitter
	// start holds the first jsonPrefixLen bytes of the current response.
	start []byte
	// revision is that of the latest response. errorCode is the gRPC status in the member's error, if any.
	revision  int64
	errorCode int
	// isAfterLineBreak is set if the last byte of the response so far is a line break.
	isAfterLineBreak bool
}

// RequestData implements [inspect.Inspector].
func (c *jsonCall) RequestData(data []byte, _ int, _ bool) {
	for len(data) > 0 && c.wantsRequest {
		var p piece
		p, data = c.requests.cut(data)

		m := &c.request
		if c.requests.isMalformed || c.requests.numObjects > maxTxnParts {
			c.lose(m, Unreadable)
		} else if m.loss == NoLoss {
			c.buffer(m, append(m.buffered, p.data...))
		}

		if text := m.buffered; p.isLast || c.requests.isMalformed {
			c.endRequest(c.requests.size, func(request proto.Message) (int, bool) {
				return c.requests.numObjects, unmarshalJSONRequest(text, request)
			})
			c.wantsRequest = c.wantsRequest && !c.requests.isMalformed
		}
	}
}

// ResponseData implements [inspect.Inspector].
func (c *jsonCall) ResponseData(data []byte, _ int, _ bool) {
	c.isAfterLineBreak = bytes.HasSuffix(data, []byte("\n"))
	for len(data) > 0 {
		var p piece
		if p, data = c.responses.cut(data); len(p.data) == 0 {
			continue
		}

		c.start = append(c.start, p.data[:min(len(p.data), jsonPrefixLen-len(c.start))]...)
		if c.wantsRecords(c.responses.size) {
			c.decodePiece(p)
		}
		if p.isLast {
			c.endJSONResponse()
		}
	}
}

// decodePiece decodes the records that p completes, and buffers the rest. For example, if a chunk ends within B,
// `{"kvs":[A,B],"count":"2"}` is decoded as `{"kvs":[A]}` and `{"kvs":[B],"count":"2"}`.
func (c *jsonCall) decodePiece(p piece) {
	m := &c.response
	switch {
	case p.isLast:
		c.decodeBufferedAnd(p.data, "")
		return
	case p.recordsEnd > 0:
		c.decodeBufferedAnd(p.data[:p.recordsEnd], c.method.jsonRecords.closing)
	}
	if m.loss == NoLoss {
		c.buffer(m, append(m.buffered, p.data[p.recordsEnd:]...))
	}
}

// decodeBufferedAnd decodes the buffered part of the response and data, which closing completes to a message.
func (c *jsonCall) decodeBufferedAnd(data []byte, closing string) {
	m := &c.response
	var opening string
	if m.isAfterRecord {
		opening = c.method.jsonRecords.opening
	} else if _, hasHeader := jsonHeader(c.start); !hasHeader {
		return // an error, whose details are an array too
	}

	text := slices.Concat([]byte(opening), m.buffered, data, []byte(closing))
	if rest := bytes.TrimLeft(text[len(opening):], jsonSpace); rest[0] == ',' {
		rest[0] = ' ' // it follows a record that has been decoded
	}
	m.isAfterRecord = true
	c.buffer(m, nil)

	if part := c.method.newResponse(); unmarshalJSONResponse(text, part) == nil {
		c.emit(part)
	} else {
		c.lose(m, Unreadable)
	}
}

func (c *jsonCall) endJSONResponse() {
	header, hasHeader := jsonHeader(c.start)
	start := c.start
	c.start = nil
	if !hasHeader {
		// This is an error, which in gRPC would be no response either. If its code comes after a long
		// message, it stays unknown.
		var failure struct {
			Code int `json:"code"`
		}
		_ = json.Unmarshal(start, &failure)
		c.errorCode, c.response = failure.Code, message{}
		c.charge()
		return
	}

	c.revision = max(c.revision, header.Revision)
	c.endResponse(header)
}

// Position implements [inspect.JSONStream]. Some clients read a stream line by line, and the line break
// after a message can arrive later than the message.
func (c *jsonCall) Position() (hasResponse, isBetweenMessages bool) {
	return c.revision > 0, c.revision > 0 && c.responses.depth == 0 && c.isAfterLineBreak
}

// End implements [inspect.Inspector].
func (c *jsonCall) End(code int, wasInterrupted bool) {
	switch {
	case c.errorCode != 0:
		code = c.errorCode
	case code == 0 && c.revision == 0 && !c.method.hasManyRequests:
		// The call has succeeded without a readable response. An intermediary may have compressed it.
		code, wasInterrupted = inspect.NoCode, true
	case code > int(codes.Canceled):
		// The proxy has guessed this code from the HTTP status. A NotFound from a member without a gateway
		// must not pass for proof that etcd has authorized a transaction.
		code = int(codes.Unknown)
	}
	c.call.End(code, wasInterrupted)
}
