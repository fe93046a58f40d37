package decode

// This file decodes the calls of etcd's JSON gateway. They carry the same messages as gRPC calls, so the
// consumers see no difference.

import (
	"bytes"
	"encoding/json"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/cluster/quorum"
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
		var part []byte
		var end boundary
		part, data, end = c.requests.cut(data)

		m := &c.request
		if c.requests.isMalformed || c.requests.numObjects > maxTxnParts {
			c.lose(m, Unreadable)
		} else if m.loss == NoLoss {
			c.buffer(m, append(m.buffered, part...))
		}

		if text := m.buffered; end == endOfMessage || c.requests.isMalformed {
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
		var part []byte
		var end boundary
		if part, data, end = c.responses.cut(data); len(part) == 0 {
			continue
		}

		c.start = append(c.start, part[:min(len(part), jsonPrefixLen-len(c.start))]...)
		if m := &c.response; c.wantsRecords(c.responses.size) {
			c.buffer(m, append(m.buffered, part...))
		}
		switch end {
		case endOfRecord:
			c.decodeBuffered(c.method.jsonRecords.closing)
		case endOfMessage:
			c.decodeBuffered("")
			c.endJSONResponse()
		}
	}
}

// decodeBuffered decodes the buffered part of the response, which closing completes to a message. For
// example, `{"kvs":[A,B],"count":"2"}` is decoded as `{"kvs":[A]}`, `{"kvs":[B]}` and `{"kvs":[],"count":"2"}`.
func (c *jsonCall) decodeBuffered(closing string) {
	m := &c.response
	if len(m.buffered) == 0 {
		return
	}

	var opening string
	if m.isAfterRecord {
		opening = c.method.jsonRecords.opening
	} else if _, hasHeader := jsonHeader(c.start); !hasHeader {
		return // an error, whose details are an array too
	}
	text := slices.Concat([]byte(opening), bytes.TrimLeft(m.buffered, ","+jsonSpace), []byte(closing))
	m.isAfterRecord = true
	c.buffer(m, nil)

	if part := c.method.newResponse(); c.unmarshalResponse(text, part) == nil {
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
		var failure struct{ Code int }
		_ = json.Unmarshal(start, &failure)
		c.errorCode, c.response = failure.Code, message{}
		c.charge()
		return
	}

	c.revision = max(c.revision, header.Revision)
	c.endResponse(header)
}

func (c *jsonCall) unmarshalResponse(text []byte, response proto.Message) error {
	if c.method.hasManyRequests {
		// The gateway wraps each response of a watch.
		var envelope struct{ Result json.RawMessage }
		if err := json.Unmarshal(text, &envelope); err != nil {
			return err
		}
		text = envelope.Result
	}
	return jsonOptions.Unmarshal(text, response)
}

// jsonHeader returns the header at the start of a response, which may be inside the envelope of a stream.
func jsonHeader(start []byte) (_ Header, ok bool) {
	decoder := json.NewDecoder(bytes.NewReader(start))
	for {
		switch token, _ := decoder.Token(); token {
		case json.Delim('{'), "result":
		case "header":
			var h struct {
				ClusterID uint64 `json:"cluster_id,string"`
				MemberID  uint64 `json:"member_id,string"`
				Revision  int64  `json:"revision,string"`
			}
			err := decoder.Decode(&h)
			return Header{h.ClusterID, quorum.MemberID(h.MemberID), h.Revision}, err == nil
		default:
			return Header{}, false
		}
	}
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
