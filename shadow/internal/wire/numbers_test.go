package wire

import (
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

func TestFieldNumbers_MatchDescriptors(t *testing.T) {
	for _, tc := range []struct {
		message proto.Message
		name    protoreflect.Name
		number  protoreflect.FieldNumber
	}{
		{&mvccpb.KeyValue{}, "key", KeyField},
		{&pb.RangeRequest{}, "key", KeyField},
		{&pb.PutRequest{}, "key", KeyField},
		{&pb.DeleteRangeRequest{}, "key", KeyField},
		{&pb.RangeRequest{}, "range_end", RangeEndField},
		{&pb.DeleteRangeRequest{}, "range_end", RangeEndField},
		{&pb.RangeResponse{}, "header", ResponseHeader},
		{&pb.PutResponse{}, "header", ResponseHeader},
		{&pb.DeleteRangeResponse{}, "header", ResponseHeader},
		{&pb.TxnResponse{}, "header", ResponseHeader},
		{&pb.WatchResponse{}, "header", ResponseHeader},
		{&mvccpb.KeyValue{}, "mod_revision", KVModRevision},
		{&pb.ResponseHeader{}, "cluster_id", headerClusterID},
		{&pb.ResponseHeader{}, "member_id", headerMemberID},
		{&pb.ResponseHeader{}, "revision", HeaderRevision},
		{&pb.RangeRequest{}, "revision", RangeRevision},
		{&pb.RangeRequest{}, "serializable", rangeSerializable},
		{&pb.RangeRequest{}, "keys_only", RangeKeysOnly},
		{&pb.RangeResponse{}, "kvs", RangeResponseKVs},
		{&pb.RangeResponse{}, "count", RangeResponseCount},
		{&pb.RangeStreamResponse{}, "range_response", RangeStreamResponse},
		{&pb.PutRequest{}, "value", PutValue},
		{&pb.PutRequest{}, "ignore_value", PutIgnoreValue},
		{&pb.TxnRequest{}, "compare", TxnCompare},
		{&pb.TxnRequest{}, "success", TxnSuccess},
		{&pb.TxnRequest{}, "failure", TxnFailure},
		{&pb.TxnResponse{}, "succeeded", TxnResponseSucceeded},
		{&pb.TxnResponse{}, "responses", TxnResponseResults},
		{&pb.Compare{}, "key", CompareKey},
		{&pb.RequestOp{}, "request_range", OpRange},
		{&pb.RequestOp{}, "request_put", OpPut},
		{&pb.RequestOp{}, "request_delete_range", OpDelete},
		{&pb.RequestOp{}, "request_txn", OpTxn},
		{&pb.ResponseOp{}, "response_range", OpRange},
		{&pb.ResponseOp{}, "response_put", OpPut},
		{&pb.ResponseOp{}, "response_delete_range", OpDelete},
		{&pb.ResponseOp{}, "response_txn", OpTxn},
		{&pb.WatchResponse{}, "events", WatchResponseEvents},
		{&mvccpb.Event{}, "kv", EventKV},
	} {
		field := tc.message.ProtoReflect().Descriptor().Fields().ByName(tc.name)
		require.NotNil(t, field, "%T has no field %s", tc.message, tc.name)
		assert.Equal(t, field.Number(), tc.number, field.FullName())
	}
}
