package decode

import (
	"testing"

	"github.com/stretchr/testify/assert"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/pkg/keyspan"
)

// ops returns the operations of a transaction that make the given requests.
func ops(requests ...proto.Message) (result []*pb.RequestOp) {
	for _, request := range requests {
		op := &pb.RequestOp{}
		switch request := request.(type) {
		case *pb.RangeRequest:
			op.Request = &pb.RequestOp_RequestRange{RequestRange: request}
		case *pb.PutRequest:
			op.Request = &pb.RequestOp_RequestPut{RequestPut: request}
		case *pb.DeleteRangeRequest:
			op.Request = &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: request}
		case *pb.TxnRequest:
			op.Request = &pb.RequestOp_RequestTxn{RequestTxn: request}
		}
		result = append(result, op)
	}
	return result
}

func txnOf(requests ...proto.Message) *pb.TxnRequest {
	return &pb.TxnRequest{Success: ops(requests...)}
}

func createWatch(request *pb.WatchCreateRequest) *pb.WatchRequest {
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: request}}
}

func TestRequest_Keys(t *testing.T) {
	a, k, z := []byte("a"), []byte("k"), []byte("z")
	count := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, CountOnly: true}
	nestedDelete := ops(txnOf(&pb.DeleteRangeRequest{Key: k, RangeEnd: z}))
	for name, tc := range map[string]struct {
		request proto.Message
		want    keyspan.Span
	}{
		"count":          {count, keyspan.Span{}},
		"count in a txn": {txnOf(count, &pb.RangeRequest{Key: k}), keyspan.Of(k, nil)},
		"list":           {&pb.RangeRequest{Key: a, RangeEnd: z}, keyspan.Of(a, z)},
		"put":            {&pb.PutRequest{Key: k}, keyspan.Of(k, nil)},
		"put in a txn":   {txnOf(&pb.PutRequest{Key: k}), keyspan.Of(k, nil)},
		"delete":         {&pb.DeleteRangeRequest{Key: a, RangeEnd: z}, keyspan.Of(a, z)},
		"nested":         {&pb.TxnRequest{Compare: []*pb.Compare{{Key: a}}, Failure: nestedDelete}, keyspan.Of(a, z)},
		"watch":          {createWatch(&pb.WatchCreateRequest{Key: k}), keyspan.Span{}},
		"lost":           {nil, keyspan.All()},
	} {
		assert.Equal(t, tc.want, Request{Message: tc.request}.Keys(), name)
	}
}

func TestRequest_IsLinearizable(t *testing.T) {
	get, serializable := &pb.RangeRequest{}, &pb.RangeRequest{Serializable: true}
	for name, tc := range map[string]struct {
		request proto.Message
		want    bool
	}{
		"get":                     {get, true},
		"serializable get":        {serializable, false},
		"put":                     {&pb.PutRequest{}, true},
		"delete":                  {&pb.DeleteRangeRequest{}, true},
		"only comparisons":        {&pb.TxnRequest{Compare: []*pb.Compare{{}}}, false},
		"only serializable gets":  {txnOf(serializable, serializable), false},
		"one linearizable get":    {txnOf(serializable, get), true},
		"put in the other branch": {&pb.TxnRequest{Success: ops(serializable), Failure: ops(&pb.PutRequest{})}, true},
		"watch":                   {&pb.WatchRequest{}, false},
		"lost":                    {nil, false},
	} {
		assert.Equal(t, tc.want, Request{Message: tc.request}.IsLinearizable(), name)
	}
}

func TestRequest_Watch(t *testing.T) {
	a := []byte("a")
	for start, want := range map[int64]int64{-1: 0, 0: 0, 3: 3} {
		keys, got, ok := Request{Message: createWatch(&pb.WatchCreateRequest{Key: a, StartRevision: start})}.Watch()
		assert.True(t, ok)
		assert.Equal(t, keyspan.Of(a, nil), keys)
		assert.Equal(t, want, got)
	}

	keys, start, ok := Request{Loss: Unreadable}.Watch()
	assert.True(t, ok && keys == keyspan.All() && start > 0, "a lost request might create any watch")
	_, _, ok = Request{Message: &pb.WatchRequest{}}.Watch()
	assert.False(t, ok, "a request that creates no watch")
}
