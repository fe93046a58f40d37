package decode

import (
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/pkg/keyspan"
)

// A Request is a complete request of a client.
type Request struct {
	// Message has the method's request type, or is nil if there is a Loss. It keeps unknown fields.
	Message proto.Message
	// Size is the length of the request as the client sent it, in bytes.
	Size int
	// Token is the auth token of a transaction without a Loss. It must not be logged.
	Token string
	Loss  Loss
}

// IsLinearizable reports whether the response must reflect every write that was committed before the
// call. It is false for a lost request, and for a watch.
func (r Request) IsLinearizable() bool {
	switch request := r.Message.(type) {
	case *pb.PutRequest, *pb.DeleteRangeRequest:
		return true
	case *pb.RangeRequest:
		return !request.GetSerializable()
	case *pb.TxnRequest:
		// As in etcd, comparisons do not count, so a transaction without operations is serializable.
		needsQuorum := func(op *pb.RequestOp) bool { return !op.GetRequestRange().GetSerializable() }
		return slices.ContainsFunc(request.GetSuccess(), needsQuorum) ||
			slices.ContainsFunc(request.GetFailure(), needsQuorum)
	}
	return false
}

// Keys returns a span that covers all keys that the request names, or may name if it is lost. It is empty
// for a watch, and for a count, which puts no key into a cache.
func (r Request) Keys() keyspan.Span {
	switch request := r.Message.(type) {
	case nil:
		return keyspan.All()
	case *pb.RangeRequest:
		return keysOfRange(request)
	case *pb.PutRequest:
		return keyspan.Of(request.GetKey(), nil)
	case *pb.DeleteRangeRequest:
		return keyspan.Of(request.GetKey(), request.GetRangeEnd())
	case *pb.TxnRequest:
		return keysOfTxn(request)
	}
	return keyspan.Span{}
}

func keysOfRange(request *pb.RangeRequest) keyspan.Span {
	if request.GetCountOnly() {
		return keyspan.Span{}
	}
	return keyspan.Of(request.GetKey(), request.GetRangeEnd())
}

func keysOfTxn(txn *pb.TxnRequest) (keys keyspan.Span) {
	add := func(key, end []byte) { keys = keys.Union(keyspan.Of(key, end)) }
	for _, compared := range txn.GetCompare() {
		add(compared.GetKey(), compared.GetRangeEnd())
	}
	for _, op := range slices.Concat(txn.GetSuccess(), txn.GetFailure()) {
		switch op := op.GetRequest().(type) {
		case *pb.RequestOp_RequestRange:
			keys = keys.Union(keysOfRange(op.RequestRange))
		case *pb.RequestOp_RequestPut:
			add(op.RequestPut.GetKey(), nil)
		case *pb.RequestOp_RequestDeleteRange:
			add(op.RequestDeleteRange.GetKey(), op.RequestDeleteRange.GetRangeEnd())
		case *pb.RequestOp_RequestTxn:
			keys = keys.Union(keysOfTxn(op.RequestTxn))
		}
	}
	return keys
}

// Puts yields each put of the request, including those in both branches of nested transactions.
func (r Request) Puts(yield func(*pb.PutRequest) bool) {
	switch request := r.Message.(type) {
	case *pb.PutRequest:
		yield(request)
	case *pb.TxnRequest:
		yieldPuts(request, yield)
	}
}

func yieldPuts(txn *pb.TxnRequest, yield func(*pb.PutRequest) bool) (wantsMore bool) {
	for _, ops := range [...][]*pb.RequestOp{txn.GetSuccess(), txn.GetFailure()} {
		for _, op := range ops {
			if put := op.GetRequestPut(); (put != nil && !yield(put)) || !yieldPuts(op.GetRequestTxn(), yield) {
				return false
			}
		}
	}
	return true
}

// Watch returns the keys of the watch that a request on a Watch stream creates, and the revision from which that
// watch continues, which is zero if it starts at the present. ok is false if it is known not to create a watch.
func (r Request) Watch() (keys keyspan.Span, startRevision int64, ok bool) {
	request, ok := r.Message.(*pb.WatchRequest)
	if !ok {
		return keyspan.All(), 1, true // it is lost, and might create any watch
	}
	create := request.GetCreateRequest()
	return keyspan.Of(create.GetKey(), create.GetRangeEnd()), max(0, create.GetStartRevision()), create != nil
}
