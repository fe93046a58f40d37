package claim

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/pkg/inspect"
	"github.com/etcd-parallax/parallax/shadow/internal/decode"
)

func marshal(t *testing.T, m proto.Message) []byte {
	encoded, err := proto.Marshal(m)
	require.NoError(t, err)
	return encoded
}

// A collector passes the decoded messages of a call to an Extractor, as the gate does.
type collector struct {
	decode.IgnoreResponses
	request   decode.Request
	extractor *Extractor
	claims    []Claim
	// decodedBytes is the size of the parts of the current response, and loss is that of the last response.
	decodedBytes int
	loss         decode.Loss
}

func startCall(conn *decode.Conn, method string, request []byte) (inspect.Inspector, *collector) {
	c := new(collector)
	inspector, half := conn.Start(inspect.Call{Method: method}, c), len(request)/2
	inspector.RequestData(request[:half], len(request), false)
	inspector.RequestData(request[half:], len(request), true)
	return inspector, c
}

func newConn() *decode.Conn { return new(decode.Budget).NewConn() }

func (*collector) WantsRequest() bool    { return true }
func (*collector) WantsRecords(int) bool { return true }

func (c *collector) OnRequest(request decode.Request) {
	const minRevision = 5
	c.request = request
	c.extractor = NewExtractor(request.Message, minRevision, c)
}

func (c *collector) OnClaim(claim Claim) { c.claims = append(c.claims, claim) }
func (*collector) OnRecord(Record)       {}

func (c *collector) OnPart(part proto.Message) {
	c.decodedBytes += proto.Size(part)
	c.extractor.AddPart(part)
}

func (c *collector) OnResponse(response decode.Response) {
	if c.loss = response.Loss; c.loss == decode.NoLoss {
		c.extractor.EndResponse()
	}
}

// claimsOf returns the claims decoded from responses that arrive in chunks of the given size.
func claimsOf(t *testing.T, method string, req proto.Message, chunkSize int, responses ...proto.Message) []Claim {
	inspector, c := startCall(newConn(), method, marshal(t, req))
	require.Equal(t, decode.NoLoss, c.request.Loss, "the request was rejected")
	for _, resp := range responses {
		encoded, fedBytes := marshal(t, resp), 0
		c.decodedBytes = 0
		for chunk := range slices.Chunk(encoded, chunkSize) {
			chunk = bytes.Clone(chunk)
			fedBytes += len(chunk)
			inspector.ResponseData(chunk, len(encoded), fedBytes == len(encoded))
			clear(chunk) // the proxy reuses its buffer
			if held := fedBytes - c.decodedBytes; held > chunkSize+maxRandomValue+100 {
				t.Fatalf("the decoder holds %d bytes, want at most one record", held)
			}
		}
		require.Equal(t, decode.NoLoss, c.loss, "the response was rejected")
	}
	return c.claims
}

const maxRandomValue = PartBytes / 3

func randomRecords(seed uint64, count int) (kvs []*mvccpb.KeyValue) {
	rng := rand.New(rand.NewPCG(seed, 0))
	for i := range count {
		kvs = append(kvs, &mvccpb.KeyValue{
			Key:         fmt.Appendf(nil, "k%03d", i),
			Value:       bytes.Repeat([]byte{byte(i)}, rng.IntN(maxRandomValue)>>(4*rng.IntN(2))),
			ModRevision: 1 + rng.Int64N(1000),
		})
	}
	return kvs
}

// A list's claims must be true and cover its range, no matter how the list is split into chunks and
// messages.
func FuzzExtractor_CutsList(f *testing.F) {
	f.Add(uint64(1), byte(0), uint16(0), byte(0), false)
	f.Add(uint64(2), byte(40), uint16(16000), byte(0), false)
	f.Add(uint64(3), byte(40), uint16(1000), byte(0), true)
	f.Add(uint64(4), byte(40), uint16(65535), byte(7), false)
	f.Add(uint64(5), byte(2), uint16(0), byte(1), true)
	f.Fuzz(func(t *testing.T, seed uint64, count byte, chunkSize uint16, keysPerMessage byte, hasMore bool) {
		kvs := randomRecords(seed, int(count%64))
		hasMore = hasMore && len(kvs) > 0
		req := &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")}
		last := &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: 1000}, Kvs: kvs, More: hasMore}
		method, responses := pb.KV_Range_FullMethodName, []proto.Message{last}
		if keysPerMessage > 0 {
			method, responses = pb.KV_RangeStream_FullMethodName, nil
			for n := int(keysPerMessage); len(last.Kvs) > n; last.Kvs = last.Kvs[n:] {
				part := &pb.RangeResponse{Kvs: last.Kvs[:n]}
				responses = append(responses, &pb.RangeStreamResponse{RangeResponse: part})
			}
			responses = append(responses, &pb.RangeStreamResponse{RangeResponse: last})
		}

		coveredUpTo := req.Key
		for _, c := range claimsOf(t, method, req, 1+int(chunkSize), responses...) {
			inRange := slices.DeleteFunc(slices.Clone(kvs), func(kv *mvccpb.KeyValue) bool {
				return bytes.Compare(kv.Key, c.Key) < 0 || bytes.Compare(kv.Key, c.End) >= 0
			})
			if c.Content != ContentOf(false, inRange...) {
				t.Fatalf("after %q, the claim %+v has the wrong content", coveredUpTo, c)
			}
			if !bytes.Equal(c.Key, coveredUpTo) {
				t.Fatalf("the claim %+v does not start at %q", c, coveredUpTo)
			}
			if c.Size > 2*PartBytes {
				t.Fatalf("after %q, the claim %+v is too large", coveredUpTo, c)
			}
			coveredUpTo = c.End
		}
		want := req.RangeEnd
		if hasMore {
			want = append(bytes.Clone(kvs[len(kvs)-1].Key), 0)
		}
		if !bytes.Equal(coveredUpTo, want) {
			t.Errorf("the claims end at %q, want %q", coveredUpTo, want)
		}
	})
}

// The responses below are at revision 9, so a write finds the records of revision 8.
var (
	header     = &pb.ResponseHeader{Revision: 9}
	keyA, keyZ = []byte("a"), []byte("z")
	records    = []*mvccpb.KeyValue{{Key: keyA, ModRevision: 3}}
)

// describe formats claims for comparison. For example, `"a".."z"@9 has 1` means that the range holds
// one record at revision 9.
func describe(claims []Claim) string {
	var parts []string
	for _, c := range claims {
		keys := fmt.Sprintf("%q@%d", c.Key, c.Revision)
		if len(c.End) > 0 {
			keys = fmt.Sprintf("%q..%q@%d", c.Key, c.End, c.Revision)
		}
		if c.KeysOnly {
			keys += " without values"
		}
		switch {
		case !c.IsVerifiable():
			parts = append(parts, "unverifiable")
		case c.Kind == Equality:
			parts = append(parts, keys+" is equal")
		default:
			parts = append(parts, fmt.Sprint(keys, " has ", c.Count))
		}
	}
	return strings.Join(parts, ", ")
}

func TestExtractor_ClaimsLists(t *testing.T) {
	for _, tt := range []struct {
		req     *pb.RangeRequest
		numKeys int64 // in the whole range; the response has only the first
		want    string
	}{
		{&pb.RangeRequest{}, 1, `"a".."z"@9 has 1`},
		{&pb.RangeRequest{Revision: 5}, 1, `"a".."z"@5 has 1`},
		{&pb.RangeRequest{KeysOnly: true}, 1, `"a".."z"@9 without values has 1`},
		{&pb.RangeRequest{Limit: 1}, 51, `"a".."a\x00"@9 has 1`},
		{&pb.RangeRequest{Limit: 1, SortOrder: pb.RangeRequest_DESCEND}, 50, `"a".."z"@9 is equal`},
		{&pb.RangeRequest{Limit: 1, SortOrder: pb.RangeRequest_DESCEND}, 51, "unverifiable"},
		{&pb.RangeRequest{KeysOnly: true, SortTarget: pb.RangeRequest_MOD}, 1, `"a".."z"@9 without values is equal`},
		{&pb.RangeRequest{KeysOnly: true, SortTarget: pb.RangeRequest_VALUE}, 1, `"a".."z"@9 is equal`},
		{&pb.RangeRequest{CountOnly: true}, 1, "unverifiable"},
		{&pb.RangeRequest{MinModRevision: 3}, 1, `"a".."z"@9 is equal`},
		{&pb.RangeRequest{MaxModRevision: 3}, 1, `"a".."z"@9 is equal`},
		{&pb.RangeRequest{MinCreateRevision: 3}, 1, `"a".."z"@9 is equal`},
		{&pb.RangeRequest{MaxCreateRevision: 3}, 1, `"a".."z"@9 is equal`},
	} {
		tt.req.Key, tt.req.RangeEnd = keyA, keyZ
		resp := &pb.RangeResponse{Header: header, Kvs: records, Count: tt.numKeys, More: tt.numKeys > 1}
		claims := claimsOf(t, pb.KV_Range_FullMethodName, tt.req, 1, resp)
		require.Equal(t, tt.want, describe(claims), "%v", tt.req)
		if claims[0].IsVerifiable() {
			assert.Equal(t, keyZ, claims[0].RequestEnd, "%v", tt.req)
		}
	}
}

func TestExtractor_CutsOnlyOrderedListAfterLargeRecord(t *testing.T) {
	resp := &pb.RangeResponse{Header: header, Kvs: []*mvccpb.KeyValue{{Key: keyA, Value: make([]byte, PartBytes)}}}
	for want, req := range map[string]*pb.RangeRequest{
		`"a"@9 has 1`: {Key: keyA},

		`"a".."a\x00"@9 has 1, "a\x00".."z"@9 has 0`: {Key: keyA, RangeEnd: keyZ},

		`"a".."z"@9 is equal`: {Key: keyA, RangeEnd: keyZ, SortOrder: pb.RangeRequest_DESCEND},
	} {
		assert.Equal(t, want, describe(claimsOf(t, pb.KV_Range_FullMethodName, req, 2*PartBytes, resp)))
	}
}

func TestExtractor_ClaimsEachMessageOfRangeStream(t *testing.T) {
	claims := claimsOf(t, pb.KV_RangeStream_FullMethodName, &pb.RangeRequest{Key: keyA, RangeEnd: keyZ}, 1,
		&pb.RangeStreamResponse{RangeResponse: &pb.RangeResponse{Kvs: records}},
		&pb.RangeStreamResponse{RangeResponse: &pb.RangeResponse{}},
		&pb.RangeStreamResponse{RangeResponse: &pb.RangeResponse{Header: header}})
	assert.Equal(t, `"a".."a\x00"@5 has 1, "a\x00".."z"@9 has 0`, describe(claims))
}

// A corrupt revision must not move the claim to a revision that no peer can read.
func TestExtractor_TrustsHeaderOverRevisionOfRecord(t *testing.T) {
	resp := &pb.RangeResponse{Header: header, Kvs: []*mvccpb.KeyValue{{Key: keyA, ModRevision: 1000}}}
	claims := claimsOf(t, pb.KV_Range_FullMethodName, &pb.RangeRequest{Key: keyA}, 1, resp)
	assert.Equal(t, `"a"@9 has 1`, describe(claims))
}

func TestExtractor_ClaimsDeletedRecords(t *testing.T) {
	req := &pb.DeleteRangeRequest{Key: keyA, RangeEnd: keyZ}
	for want, resp := range map[string]*pb.DeleteRangeResponse{
		`"a".."z"@9 has 0`: {Header: header},
		`"a".."z"@8 has 1`: {Header: header, Deleted: 1, PrevKvs: records},
		"":                 {Header: header, Deleted: 1},
	} {
		assert.Equal(t, want, describe(claimsOf(t, pb.KV_DeleteRange_FullMethodName, req, 1, resp)))
	}
}

func TestExtractor_ClaimsTransactions(t *testing.T) {
	type op struct {
		req  *pb.RequestOp
		resp *pb.ResponseOp
	}
	get := op{
		&pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: keyA}}},
		&pb.ResponseOp{Response: &pb.ResponseOp_ResponseRange{ResponseRange: &pb.RangeResponse{Kvs: records}}},
	}
	put := func(previous *mvccpb.KeyValue) op {
		return op{
			&pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: keyA}}},
			&pb.ResponseOp{Response: &pb.ResponseOp_ResponsePut{ResponsePut: &pb.PutResponse{PrevKv: previous}}},
		}
	}
	remove := func(previous ...*mvccpb.KeyValue) op {
		req := &pb.DeleteRangeRequest{Key: keyZ}
		resp := &pb.DeleteRangeResponse{Deleted: int64(len(previous)), PrevKvs: previous}
		return op{
			&pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: req}},
			&pb.ResponseOp{Response: &pb.ResponseOp_ResponseDeleteRange{ResponseDeleteRange: resp}},
		}
	}
	nest := func(inner op) op {
		req := &pb.TxnRequest{Success: []*pb.RequestOp{inner.req}}
		resp := &pb.TxnResponse{Succeeded: true, Responses: []*pb.ResponseOp{inner.resp}}
		return op{
			&pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: req}},
			&pb.ResponseOp{Response: &pb.ResponseOp_ResponseTxn{ResponseTxn: resp}},
		}
	}
	recordZ := &mvccpb.KeyValue{Key: keyZ}
	compares := []*pb.Compare{{Key: keyA}, {Key: keyA, RangeEnd: keyZ}}

	for name, tt := range map[string]struct {
		compares  []*pb.Compare
		hasFailed bool
		ops       []op // of the branch taken
		want      string
	}{
		"deletion":                  {ops: []op{remove(recordZ)}, want: `"z"@8 has 1`},
		"deletion of an absent key": {ops: []op{remove(), get}, want: `"z"@9 has 0, "a"@9 has 1`},
		"read after a deletion":     {ops: []op{remove(recordZ), get}, want: `"z"@8 has 1, "a"@9 has 1`},
		"put with prev_kv":          {ops: []op{put(records[0])}, want: `"a"@8 has 1`},
		"reads around a nested put": {ops: []op{get, nest(put(nil)), get}, want: `"a"@8 has 1, "a"@9 has 1`},

		"true comparisons":       {compares: compares, want: `"a"@9 is equal, "a".."z"@9 is equal`},
		"false comparisons":      {compares: compares, hasFailed: true, want: `"a"@9 is equal, unverifiable`},
		"comparisons and a read": {compares: compares, ops: []op{get}, want: `"a"@9 has 1, "a".."z"@9 is equal`},
		"successful swap":        {compares: compares, ops: []op{put(nil)}, want: ""},
		"failed swap":            {compares: compares[:1], hasFailed: true, ops: []op{get}, want: `"a"@9 has 1`},
	} {
		req, resp := &pb.TxnRequest{Compare: tt.compares}, &pb.TxnResponse{Header: header, Succeeded: !tt.hasFailed}
		for _, o := range tt.ops {
			req.Success, resp.Responses = append(req.Success, o.req), append(resp.Responses, o.resp)
		}
		if tt.hasFailed {
			req.Success, req.Failure = nil, req.Success
		}
		assert.Equal(t, tt.want, describe(claimsOf(t, pb.KV_Txn_FullMethodName, req, 1, resp)), name)
	}
}

func TestExtractor_ClaimsEvents(t *testing.T) {
	key := []byte("k")
	first, second := &mvccpb.KeyValue{Key: key, ModRevision: 3}, &mvccpb.KeyValue{Key: key, ModRevision: 5}
	resp := &pb.WatchResponse{Header: &pb.ResponseHeader{Revision: 9}, Events: []*mvccpb.Event{
		{Kv: second, PrevKv: first},
		{Type: mvccpb.DELETE, Kv: &mvccpb.KeyValue{Key: key, ModRevision: 8}},
	}}
	want := []Claim{
		{Key: key, Revision: 5, Content: ContentOf(false, second)},
		{Key: key, Revision: 4, Content: ContentOf(false, first)},
		{Key: key, Revision: 8},
	}
	for _, chunkSize := range []int{1, 7, 1000} {
		got := claimsOf(t, pb.Watch_Watch_FullMethodName, &pb.WatchRequest{}, chunkSize, resp)
		if !reflect.DeepEqual(got, want) {
			t.Errorf("got %+v, want %+v", got, want)
		}
	}
}

func TestDecoder_RejectsTransactionWithTooManyParts(t *testing.T) {
	nest := func(txn *pb.TxnRequest) *pb.TxnRequest {
		return &pb.TxnRequest{Failure: []*pb.RequestOp{{Request: &pb.RequestOp_RequestTxn{RequestTxn: txn}}}}
	}
	for numCompares, want := range map[int]bool{128: true, 100_000: false} {
		txn := &pb.TxnRequest{Compare: slices.Repeat([]*pb.Compare{{}}, numCompares)}
		for _, req := range []*pb.TxnRequest{txn, nest(nest(txn))} {
			_, c := startCall(newConn(), pb.KV_Txn_FullMethodName, marshal(t, req))
			if got := c.request.Loss == decode.NoLoss; got != want {
				t.Errorf("%d comparisons are decoded: %t, want %t", numCompares, got, want)
			}
		}
	}
}

func TestDecoder_RejectsInvalidMessages(t *testing.T) {
	for _, method := range []string{
		pb.KV_Range_FullMethodName, pb.KV_Put_FullMethodName, pb.KV_DeleteRange_FullMethodName,
		pb.KV_Txn_FullMethodName, pb.Watch_Watch_FullMethodName,
	} {
		for name, response := range map[string]string{"truncated": "\x0a\x05", "malformed header": "\x0a\x01\x08"} {
			inspector, c := startCall(newConn(), method, nil)
			require.Equal(t, decode.NoLoss, c.request.Loss)
			inspector.ResponseData([]byte(response), len(response), true)
			assert.Equal(t, decode.Unreadable, c.loss, "%s: %s", method, name)
		}
	}

	twoKeys := slices.Concat(marshal(t, &pb.RangeRequest{Key: keyA}), marshal(t, &pb.RangeRequest{Key: keyZ}))
	_, c := startCall(newConn(), pb.KV_Range_FullMethodName, twoKeys)
	assert.Equal(t, decode.Unreadable, c.request.Loss, "a request with two keys")
}

func TestDecoder_RetainsKeysButNotValues(t *testing.T) {
	large := make([]byte, cluster.MaxResponseBytes/4)
	for want, put := range map[decode.Loss]*pb.PutRequest{
		decode.NoLoss: {Key: keyA, Value: large}, decode.OverLimit: {Key: large},
	} {
		inner := &pb.TxnRequest{Failure: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: put}}}}
		txn := &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestTxn{RequestTxn: inner}}}}
		requests := map[string]proto.Message{pb.KV_Put_FullMethodName: put, pb.KV_Txn_FullMethodName: txn}
		for method, req := range requests {
			conn, request := newConn(), marshal(t, req)
			var last *collector
			for range 5 { // more than a connection can hold
				_, last = startCall(conn, method, request)
			}
			assert.Equal(t, want, last.request.Loss, method)
			for kept := range last.request.Puts {
				assert.Equal(t, keyA, kept.GetKey(), method)
				assert.Empty(t, kept.GetValue(), method)
			}
		}
	}
}

func TestClaim_IsConfirmedOnlyBySameRecords(t *testing.T) {
	first, last := &mvccpb.KeyValue{Key: keyA, Value: keyA}, &mvccpb.KeyValue{Key: keyZ}
	for field, changed := range map[string]*mvccpb.KeyValue{
		"key":             {Key: keyZ, Value: keyA},
		"value":           {Key: keyA, Value: keyZ},
		"create revision": {Key: keyA, Value: keyA, CreateRevision: 1},
		"mod revision":    {Key: keyA, Value: keyA, ModRevision: 1},
		"version":         {Key: keyA, Value: keyA, Version: 1},
		"lease":           {Key: keyA, Value: keyA, Lease: 1},
	} {
		resp := &pb.RangeResponse{Kvs: []*mvccpb.KeyValue{changed, last}}
		assert.False(t, Claim{Content: ContentOf(false, first, last)}.IsConfirmedBy(resp), field)

		// etcd 3.7 omits the lease from keys-only responses.
		keysOnly := Claim{KeysOnly: true, Content: ContentOf(true, first, last)}
		assert.Equal(t, field == "lease", keysOnly.IsConfirmedBy(resp), field)
	}
}
