package claim

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
)

func marshal(t *testing.T, m proto.Message) []byte {
	encoded, err := proto.Marshal(m)
	require.NoError(t, err)
	return encoded
}

// claimsOf returns the claims decoded from responses that arrive in chunks of the given size.
func claimsOf(t *testing.T, method string, req proto.Message, chunkSize int, responses ...proto.Message) []Claim {
	var claims []Claim
	d := &Decoder{method: method, emit: func(c Claim) { claims = append(claims, c) }}
	if !d.AddRequest(marshal(t, req), true) {
		t.Fatal("the request was rejected")
	}
	for _, resp := range responses {
		chunks := slices.Collect(slices.Chunk(marshal(t, resp), chunkSize))
		for i, chunk := range chunks {
			chunk = bytes.Clone(chunk)
			if !d.AddResponse(chunk, i == len(chunks)-1) {
				t.Fatal("the response was rejected")
			}
			clear(chunk) // the proxy reuses its buffer
			if limit := chunkSize + maxRandomValue + 100; d.Size() > limit {
				t.Fatalf("the decoder holds %d bytes, want at most one record", d.Size())
			}
		}
	}
	return claims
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
func FuzzDecoder_CutsList(f *testing.F) {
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
			isTooNew := func(kv *mvccpb.KeyValue) bool { return kv.ModRevision > c.Revision }
			if c.Content != ContentOf(false, inRange...) {
				t.Fatalf("after %q, the claim %+v has the wrong content", coveredUpTo, c)
			}
			if slices.ContainsFunc(inRange, isTooNew) {
				t.Fatalf("after %q, the claim %+v is older than one of its records", coveredUpTo, c)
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

func TestDecoder_ClaimsEvents(t *testing.T) {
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
			d := &Decoder{method: pb.KV_Txn_FullMethodName}
			if got := d.AddRequest(marshal(t, req), true); got != want {
				t.Errorf("%d comparisons are decoded: %t, want %t", numCompares, got, want)
			}
		}
	}
}
