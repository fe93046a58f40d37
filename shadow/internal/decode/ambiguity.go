package decode

// Parallax reads keys with its own credential, so it must read only those that etcd has authorized the
// client to use. If a request encodes a field twice, decoders disagree on whether the first value counts,
// or the last, or a merger of both. A client could then show one key to etcd and another to Parallax. No
// client library produces such a request, so this file rejects it.

import (
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

const (
	// Transactions are decoded before etcd validates them, so their size must be capped here. A part is a
	// comparison, an operation or its request. Each takes about txnPartBytes of memory, however small it is
	// on the wire: a megabyte of empty comparisons would take over 60 MB.
	maxTxnParts  = 2048
	txnPartBytes = 128
	// maxTxnDepth bounds the recursion over nested transactions.
	maxTxnDepth = 100
)

// unmarshalRequest decodes data into request, and returns the number of its parts if it is a transaction.
// ok is false if the request is malformed or ambiguous, or has too many parts. Unknown fields are kept.
func unmarshalRequest(data []byte, request proto.Message) (numParts int, ok bool) {
	switch request.(type) {
	case *pb.TxnRequest:
		ok = isUnambiguousTxn(data, 0, &numParts)
	case *pb.WatchRequest:
		_, ok = onlyField(data)
	default:
		ok = hasDistinctFields(data)
	}
	return numParts, ok && proto.Unmarshal(data, request) == nil
}

// isUnambiguousTxn reports whether every decoder finds the same keys in a TxnRequest that is nested in
// depth other transactions. It adds the parts to numParts, and gives up beyond maxTxnParts.
func isUnambiguousTxn(txn []byte, depth int, numParts *int) bool {
	const compareField, nestedTxnField = 1, 4 // in a TxnRequest and a RequestOp
	return eachField(txn, func(part field) bool {
		*numParts++
		isUnambiguous := true
		if part.number != compareField {
			*numParts++
			part, isUnambiguous = onlyField(part.content)
		}

		switch {
		case !isUnambiguous || *numParts > maxTxnParts:
			return false
		case part.number == nestedTxnField:
			return depth < maxTxnDepth && isUnambiguousTxn(part.content, depth+1, numParts)
		}
		return hasDistinctFields(part.content)
	})
}

// onlyField returns the field of a message that consists of a oneof. ok is false if there is a second
// field. etcd up to 3.6 would keep the last one, whereas the protobuf standard merges both.
func onlyField(message []byte) (only field, ok bool) {
	ok = eachField(message, func(f field) bool {
		isFirst := only.number == 0
		only = f
		return isFirst
	})
	return only, ok
}

// hasDistinctFields reports whether message is well formed, and no field number occurs twice in it.
func hasDistinctFields(message []byte) bool {
	const maxFields = 32 // about twice as many as any request has
	seen := make([]protowire.Number, 0, maxFields)
	return eachField(message, func(f field) bool {
		if len(seen) == maxFields || slices.Contains(seen, f.number) {
			return false
		}
		seen = append(seen, f.number)
		return true
	})
}
