package decode

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

// A method describes the messages of a gRPC method. For the zero value, only response headers are read.
type method struct {
	newRequest, newResponse func() proto.Message
	// hasParts is set if each record of a response is a field of its own. Other responses are decoded
	// whole, because what their records mean depends on whether the call changed anything.
	hasParts bool
	// jsonRecords is the zero value unless the gateway's responses are decoded in parts too.
	jsonRecords jsonArray
	// isWrapped is set if each response wraps a RangeResponse in its only field.
	isWrapped bool
	// hasManyRequests is set if the client can send more than one request.
	hasManyRequests bool
}

var methods = map[string]method{
	pb.KV_Range_FullMethodName: {
		newRequest: newMessage[pb.RangeRequest], newResponse: newMessage[pb.RangeResponse], hasParts: true,
		jsonRecords: jsonArray{`{"kvs":[`, `]}`},
	},
	pb.KV_RangeStream_FullMethodName: {
		newRequest: newMessage[pb.RangeRequest], newResponse: newMessage[pb.RangeResponse], hasParts: true,
		isWrapped: true,
	},
	pb.KV_Put_FullMethodName: {newRequest: newMessage[pb.PutRequest], newResponse: newMessage[pb.PutResponse]},
	pb.KV_Txn_FullMethodName: {newRequest: newMessage[pb.TxnRequest], newResponse: newMessage[pb.TxnResponse]},
	pb.KV_DeleteRange_FullMethodName: {
		newRequest: newMessage[pb.DeleteRangeRequest], newResponse: newMessage[pb.DeleteRangeResponse],
	},
	pb.Watch_Watch_FullMethodName: {
		newRequest: newMessage[pb.WatchRequest], newResponse: newMessage[pb.WatchResponse], hasParts: true,
		jsonRecords: jsonArray{`{"result":{"events":[`, `]}}`}, hasManyRequests: true,
	},
}

func newMessage[T any, P interface {
	*T
	proto.Message
}]() proto.Message {
	return P(new(T))
}

// HasRecords reports whether the requests and responses of the gRPC method are decoded. Of any other
// method, a [Consumer] gets only the response headers.
func HasRecords(name string) bool { return methods[name].newRequest != nil }

// unmarshalResponse decodes a part of a response, and reports whether it is valid.
func (m method) unmarshalResponse(data []byte, part proto.Message) bool {
	if m.hasParts {
		return unmarshalPart(data, part)
	}
	return proto.UnmarshalOptions{DiscardUnknown: true}.Unmarshal(data, part) == nil
}
