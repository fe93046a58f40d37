package decode

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/pkg/inspect"
)

const (
	rangeMethod  = pb.KV_Range_FullMethodName
	streamMethod = pb.KV_RangeStream_FullMethodName
	putMethod    = pb.KV_Put_FullMethodName
	deleteMethod = pb.KV_DeleteRange_FullMethodName
	txnMethod    = pb.KV_Txn_FullMethodName
	watchMethod  = pb.Watch_Watch_FullMethodName
	leaseMethod  = pb.Lease_LeaseGrant_FullMethodName
)

var (
	responseHeader = &pb.ResponseHeader{ClusterId: 1<<63 + 1, MemberId: 1<<63 + 2, Revision: 9, RaftTerm: 2}
	wantHeader     = Header{ClusterID: 1<<63 + 1, MemberID: 1<<63 + 2, Revision: 9}
)

func marshal(m proto.Message) []byte { return testutil.Must(proto.Marshal(m)) }

func records(valueSizes ...int) (kvs []*mvccpb.KeyValue) {
	for i, size := range valueSizes {
		value := bytes.Repeat([]byte("v"), size)
		kvs = append(kvs, &mvccpb.KeyValue{Key: fmt.Append(nil, i), ModRevision: 5, Value: value})
	}
	return kvs
}

// A recorder is a Consumer that keeps what it receives. The zero value wants everything.
type recorder struct {
	ignoresRequest, ignoresRecords bool

	requests  []Request // copies, as they were during OnRequest
	kept      Request   // the latest request itself
	parts     []proto.Message
	responses []recordedResponse
	numAsked  int // calls of WantsRecords
	ends      []string
}

// A recordedResponse is a response with the merger of its parts, which is nil if there were none.
type recordedResponse struct {
	Response
	merged proto.Message
}

func (r *recorder) WantsRequest() bool { return !r.ignoresRequest }

func (r *recorder) OnRequest(request Request) {
	r.kept = request
	request.Message = proto.Clone(request.Message)
	r.requests = append(r.requests, request)
}

func (r *recorder) WantsRecords(int) bool {
	r.numAsked++
	return !r.ignoresRecords
}

func (r *recorder) OnPart(part proto.Message) { r.parts = append(r.parts, proto.Clone(part)) }

func (r *recorder) OnResponse(end Response) {
	var merged proto.Message
	for _, part := range r.parts {
		if merged == nil {
			merged = part.ProtoReflect().New().Interface()
		}
		proto.Merge(merged, part)
	}
	r.parts, r.responses = nil, append(r.responses, recordedResponse{end, merged})
}

func (r *recorder) End(code int, wasInterrupted bool) {
	r.ends = append(r.ends, fmt.Sprint(code, wasInterrupted))
}

// start starts a call on a connection with a budget of its own.
func start(method string, consumers ...Consumer) inspect.Inspector {
	return new(Budget).NewConn().Start(inspect.Call{Method: method}, consumers...)
}

// feed passes message to receive in chunks whose sizes cycle through chunkSizes, or whole if there are
// none. Like the proxy, it overwrites each chunk afterward.
func feed(receive func([]byte, int, bool), message []byte, chunkSizes ...int) {
	for i, rest := 0, message; i == 0 || len(rest) > 0; i++ {
		n := len(rest)
		if len(chunkSizes) > 0 {
			n = min(n, chunkSizes[i%len(chunkSizes)])
		}
		chunk := bytes.Clone(rest[:n])
		rest = rest[n:]
		receive(chunk, len(message), len(rest) == 0)
		clear(chunk)
	}
}

func decodeRequest(method string, request []byte, chunkSizes ...int) Request {
	r := &recorder{}
	feed(start(method, r).RequestData, request, chunkSizes...)
	return r.requests[0]
}

func decodeResponse(method string, response []byte, chunkSizes ...int) recordedResponse {
	r := &recorder{}
	feed(start(method, r).ResponseData, response, chunkSizes...)
	return r.responses[0]
}

func requireEqualMessages(t *testing.T, want, got proto.Message) {
	t.Helper()
	if !proto.Equal(want, got) {
		t.Fatalf("got the message {%v}, want {%v}", got, want)
	}
}

// An exampleCall holds the messages of a typical call, for tests to encode and feed to the decoder.
type exampleCall struct {
	method            string
	request, response proto.Message
}

// exampleCalls returns a call of each decoded method. Their responses have the given records, of which
// there must be at least one.
func exampleCalls(kvs []*mvccpb.KeyValue) []exampleCall {
	key, end := []byte("a"), []byte("z")
	list, put := &pb.RangeRequest{Key: key, RangeEnd: end}, &pb.PutRequest{Key: key, Value: kvs[0].Value, Lease: 5}
	listed := &pb.RangeResponse{Header: responseHeader, Kvs: kvs, More: true, Count: 300}
	watched := &pb.WatchResponse{Header: responseHeader, WatchId: 3, Fragment: true}
	for _, kv := range kvs {
		watched.Events = append(watched.Events, &mvccpb.Event{Kv: kv, PrevKv: kvs[0]})
	}
	return []exampleCall{
		{rangeMethod, list, listed},
		{streamMethod, list, &pb.RangeStreamResponse{RangeResponse: listed}},
		{putMethod, put, &pb.PutResponse{Header: responseHeader, PrevKv: kvs[0]}},
		{deleteMethod, &pb.DeleteRangeRequest{Key: key}, &pb.DeleteRangeResponse{Header: responseHeader, PrevKvs: kvs}},
		{
			txnMethod,
			&pb.TxnRequest{Compare: []*pb.Compare{{Key: key}}, Success: ops(put, list), Failure: ops(txnOf(put))},
			&pb.TxnResponse{Header: responseHeader, Succeeded: true, Responses: []*pb.ResponseOp{
				{Response: &pb.ResponseOp_ResponseRange{ResponseRange: listed}},
			}},
		},
		{watchMethod, createWatch(&pb.WatchCreateRequest{Key: key, StartRevision: 3}), watched},
	}
}

func TestCall_PropertyChunkingDoesNotChangeMessages(t *testing.T) {
	for seed := range uint64(200) {
		rng := rand.New(rand.NewPCG(seed, 0))
		randomSizes := func() []int {
			sizes := make([]int, 1+rng.IntN(6))
			for i := range sizes {
				sizes[i] = 1 + rng.IntN(1<<rng.IntN(11))
			}
			return sizes
		}
		for _, example := range exampleCalls(records(randomSizes()...)) {
			want := example.response
			if wrapped, ok := want.(*pb.RangeStreamResponse); ok {
				want = wrapped.GetRangeResponse()
			}

			r := &recorder{}
			call := start(example.method, r)
			feed(call.RequestData, marshal(example.request), randomSizes()...)
			require.Len(t, r.requests, 1)
			require.Equal(t, proto.Size(example.request), r.requests[0].Size)
			requireEqualMessages(t, example.request, r.requests[0].Message)

			// Each response follows another on the same call, as in a stream.
			for i, chunkSizes := range [][]int{randomSizes(), nil, randomSizes()} {
				feed(call.ResponseData, marshal(example.response), chunkSizes...)
				require.Len(t, r.responses, i+1)
				require.Equal(t, Response{Header: wantHeader}, r.responses[i].Response, "seed %d", seed)
				requireEqualMessages(t, want, r.responses[i].merged)
			}
		}
	}
}

func TestCall_DecodesOnlyListsAndWatchesInParts(t *testing.T) {
	for _, example := range exampleCalls(records(100, 100)) {
		r, response := &recorder{}, marshal(example.response)
		start(example.method, r).ResponseData(response[:len(response)-1], len(response), false)
		hasParts := slices.Contains([]string{rangeMethod, streamMethod, watchMethod}, example.method)
		assert.Equal(t, hasParts, len(r.parts) > 0, example.method)
	}
}

func TestCall_DecodesLaterRequestsOnlyOfWatch(t *testing.T) {
	for _, example := range exampleCalls(records(1)) {
		r := &recorder{}
		call := start(example.method, r)
		feed(call.RequestData, marshal(example.request), 3)
		feed(call.RequestData, nil)
		assert.Equal(t, example.method == watchMethod, len(r.requests) == 2, example.method)
	}
}

var malformedResponses = map[string][]byte{
	"truncated tag":               {0x80},
	"missing value":               {0x10},
	"truncated varint":            {0x10, 0x80},
	"overflowing varint":          append([]byte{0x10}, bytes.Repeat([]byte{0xff}, 30)...),
	"field number 0":              {0x00, 0x00},
	"group without an end":        {0x7b},
	"truncated fixed64":           {0x79, 1, 2, 3},
	"truncated header":            {0x0a, 0x05},
	"length beyond the message":   {0x5a, 0x05, 0x08, 0x01},
	"length beyond the header":    append(wrap(1, []byte{0x2a, 0x02}), 0x18, 0x01),
	"varint beyond the header":    append(wrap(1, []byte{0x18, 0x80}), 0x01),
	"length that overflows int":   protowire.AppendVarint([]byte{0x5a}, 1<<63),
	"number that overflows int32": append(protowire.AppendVarint(nil, (1<<32+2)<<3), 0x01),
}

func TestCall_LosesOnlyMalformedResponse(t *testing.T) {
	for _, example := range exampleCalls(records(1)) {
		for name, response := range malformedResponses {
			if example.method == streamMethod {
				response = wrap(1, response)
			}
			for _, chunkSize := range []int{1, 100} {
				r := &recorder{}
				call := start(example.method, r)
				feed(call.ResponseData, response, chunkSize)
				feed(call.ResponseData, marshal(example.response), chunkSize)
				assert.Equal(t, Unreadable, r.responses[0].Loss, "%s: %s", example.method, name)
				assert.Equal(t, NoLoss, r.responses[1].Loss, "%s: after %s", example.method, name)
			}
		}
	}
}

func TestStart_ReturnsNilWithoutConsumers(t *testing.T) {
	// Unlike Nil, IsType rejects an interface that holds a nil pointer.
	assert.IsType(t, nil, start(rangeMethod, nil, nil))
}

// Each message ends in a malformed field, so decoding it would cause a loss.
func TestCall_DecodesNothingThatNoConsumerWants(t *testing.T) {
	for _, example := range exampleCalls(records(1000)) {
		var budget Budget
		r := &recorder{ignoresRequest: true, ignoresRecords: true}
		call := budget.NewConn().Start(inspect.Call{Method: example.method}, r)
		withoutBuffering := func(receive func([]byte, int, bool)) func([]byte, int, bool) {
			return func(data []byte, size int, isLast bool) {
				receive(data, size, isLast)
				require.Zero(t, budget.totalBytes.Load(), example.method)
			}
		}
		feed(withoutBuffering(call.RequestData), append(marshal(example.request), 0), 5)
		feed(withoutBuffering(call.ResponseData), append(marshal(example.response), 0), 5)

		assert.Empty(t, r.requests, example.method)
		assert.Equal(t, []recordedResponse{{Response: Response{Header: wantHeader}}}, r.responses, example.method)
		assert.Equal(t, 1, r.numAsked, example.method)
	}
}

func TestCall_ReadsOnlyHeaderOfOtherMethods(t *testing.T) {
	r := &recorder{}
	call := start(leaseMethod, r)
	feed(call.RequestData, marshal(&pb.LeaseGrantRequest{TTL: 5}))
	feed(call.ResponseData, marshal(&pb.LeaseGrantResponse{Header: responseHeader, TTL: 5}))
	assert.Empty(t, r.requests)
	assert.Equal(t, []recordedResponse{{Response: Response{Header: wantHeader}}}, r.responses)
	assert.False(t, HasRecords(leaseMethod))
	assert.True(t, HasRecords(rangeMethod))
}

func TestCall_StopsDecodingResponseOnceUnwanted(t *testing.T) {
	var budget Budget
	r, response := &recorder{}, marshal(&pb.RangeResponse{Header: responseHeader, Kvs: records(10, 1000, 10)})
	call := budget.NewConn().Start(inspect.Call{Method: streamMethod}, r)
	response = wrap(1, response)
	call.ResponseData(response[:500], len(response), false)
	require.Positive(t, budget.totalBytes.Load())

	r.ignoresRecords = true
	call.ResponseData(response[500:600], len(response), false)
	assert.Zero(t, budget.totalBytes.Load())
	r.ignoresRecords = false // too late for this response
	call.ResponseData(response[600:], len(response), true)
	feed(call.ResponseData, response, 100)

	for i, numRecords := range []int{1, 3} {
		assert.Equal(t, Response{Header: wantHeader}, r.responses[i].Response)
		assert.Len(t, r.responses[i].merged.(*pb.RangeResponse).GetKvs(), numRecords)
	}
}

func TestCall_SharesMessagesAmongConsumers(t *testing.T) {
	first, second := &recorder{}, &recorder{ignoresRequest: true, ignoresRecords: true}
	call, response := start(putMethod, first, nil, second), marshal(&pb.PutResponse{Header: responseHeader})
	feed(call.RequestData, marshal(&pb.PutRequest{Key: []byte("a"), Value: []byte("red")}))
	feed(call.ResponseData, response)
	call.End(5, true)

	assert.Same(t, first.kept.Message, second.kept.Message, "the request is decoded once")
	for _, r := range []*recorder{first, second} {
		assert.Equal(t, "red", string(r.requests[0].Message.(*pb.PutRequest).GetValue()))
		assert.Equal(t, 1, r.numAsked)
		assert.Equal(t, response, marshal(r.responses[0].merged))
		assert.Equal(t, []string{"5 true"}, r.ends)
	}
}

// FuzzCall checks that no bytes cause a panic or leak memory, whether or not memory is short and wherever
// the call is cut off. With enough memory, the result must not depend on the chunks either.
func FuzzCall(f *testing.F) {
	examples := exampleCalls(records(3, 200))
	for i, example := range examples {
		request, response := marshal(example.request), marshal(example.response)
		f.Add(uint8(i), request, response, []byte{0}, uint16(100))
		f.Add(uint8(i), response, request, []byte{6, 0, 30}, uint16(3))
		for _, malformed := range malformedResponses {
			f.Add(uint8(i), malformed, slices.Concat(response, malformed), []byte{2, 90}, uint16(0))
		}
	}

	f.Fuzz(func(t *testing.T, index uint8, request, response, sizes []byte, cut uint16) {
		if len(request)+len(response) > maxConnBytes/2 {
			t.Skip("the messages may be lost to the memory limit")
		}
		method := examples[int(index)%len(examples)].method
		var chunkSizes []int
		for _, size := range sizes {
			chunkSizes = append(chunkSizes, 1+int(size))
		}
		run := func(heldBytes int, chunkSizes []int) *recorder {
			var budget Budget
			conn, r := budget.NewConn(), &recorder{}
			conn.charge(heldBytes)
			call := conn.Start(inspect.Call{Method: method}, r)
			feed(call.RequestData, request, chunkSizes...)
			feed(call.ResponseData, response, chunkSizes...)
			if n := int(cut); n > 0 && n < len(request) {
				call.RequestData(request[:n], len(request), false)
			}
			if n := int(cut); n > 0 && n < len(response) {
				call.ResponseData(response[:n], len(response), false)
			}
			call.End(0, cut > 0)

			conn.charge(-heldBytes)
			require.Zero(t, conn.bytes)
			require.Zero(t, budget.totalBytes.Load())
			require.Len(t, r.requests, 1)
			require.Len(t, r.responses, 1)
			require.Equal(t, r.requests[0].Loss == NoLoss, r.requests[0].Message != nil)
			return r
		}

		want, got, starved := run(0, nil), run(0, chunkSizes), run(maxConnBytes, chunkSizes)
		require.Equal(t, want.requests[0].Loss, got.requests[0].Loss)
		requireEqualMessages(t, want.requests[0].Message, got.requests[0].Message)
		require.Equal(t, want.responses[0].Response, got.responses[0].Response)
		require.Equal(t, want.responses[0].Header, starved.responses[0].Header)

		// Decoding in parts relies on how etcd encodes a response. If a field that is not repeated occurs
		// again with the value zero, the merger of the parts keeps the earlier value.
		merged := want.responses[0].merged
		encoded := marshal(merged)
		if method == streamMethod {
			encoded = wrap(1, encoded)
		}
		if merged != nil && bytes.Equal(response, encoded) {
			requireEqualMessages(t, merged, got.responses[0].merged)
		}
	})
}
