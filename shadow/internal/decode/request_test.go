package decode

import (
	"testing"

	"github.com/stretchr/testify/assert"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/pkg/inspect"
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

func TestRequest_Read(t *testing.T) {
	a, z := []byte("a"), []byte("z")
	for request, isPeek := range map[*pb.RangeRequest]bool{
		{Key: a, Limit: 1}:              false,
		{Key: a, RangeEnd: z, Limit: 2}: false,
		{Key: a, RangeEnd: z, Limit: 1}: true,
		{Key: a, KeysOnly: true}:        true,
	} {
		got, ok := Request{Message: request}.Read()
		assert.True(t, ok, request)
		assert.Equal(t, inspect.Read{Keys: keyspan.Of(a, request.GetRangeEnd()), IsPeek: isPeek}, got, request)
	}
	for _, request := range []proto.Message{&pb.RangeRequest{Key: a, CountOnly: true}, nil} {
		_, ok := Request{Message: request}.Read()
		assert.False(t, ok, request)
	}
}

func TestRequest_Watch(t *testing.T) {
	a := []byte("a")
	keys := keyspan.Of(a, nil)
	for create, want := range map[*pb.WatchCreateRequest]inspect.Watch{
		{Key: a, PrevKv: true}:                   {Keys: keys},
		{Key: a, StartRevision: -1}:              {Keys: keys},
		{Key: a, StartRevision: 3}:               {Keys: keys, StartRevision: 3},
		{Key: a, StartRevision: 3, PrevKv: true}: {Keys: keys, StartRevision: 3, IsKubernetes: true},
	} {
		got, ok := Request{Message: createWatch(create)}.Watch()
		assert.True(t, ok, create)
		assert.Equal(t, want, got, create)
	}

	got, ok := Request{Loss: Unreadable}.Watch()
	assert.True(t, ok, "a lost request might create any watch")
	assert.Equal(t, inspect.UnknownWatch(), got)
	_, ok = Request{Message: &pb.WatchRequest{}}.Watch()
	assert.False(t, ok, "a request that creates no watch")
}

// The watch cache of kube-apiserver 1.38 does not ask for previous values.
func TestRequest_RecognizesKubernetesWithoutPreviousValues(t *testing.T) {
	for name, tt := range map[string]struct {
		key, end       string
		startRevision  int64
		progress, want bool
	}{
		"the watch cache":           {"/registry/pods/", "/registry/pods0", 3, true, true},
		"--etcd-prefix=/":           {"/pods/", "/pods0", 3, true, true},
		"etcd's gRPC resolver":      {"/services/web/", "/services/web0", 3, false, false},
		"a watch of the present":    {"/registry/pods/", "/registry/pods0", 0, true, false},
		"one key":                   {"/locks/", "", 3, true, false},
		"no slash at the beginning": {"config/", "config0", 3, true, false},
		"no slash at the end":       {"/config", "/confih", 3, true, false},
	} {
		got, _ := Request{Message: createWatch(&pb.WatchCreateRequest{
			Key: []byte(tt.key), RangeEnd: []byte(tt.end), StartRevision: tt.startRevision, ProgressNotify: tt.progress,
		})}.Watch()
		assert.Equal(t, tt.want, got.IsKubernetes, name)
	}
}
