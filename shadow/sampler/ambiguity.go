package sampler

import (
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protowire"
)

// IsUnambiguous reports whether every protobuf decoder finds the same keys in a request to a KV
// method. data is the start of the request, and size is its full length in bytes.
//
// Parallax reads keys with its own credential, so it must read only those that etcd has authorized
// the client to use. If a request encodes a field twice, decoders disagree on whether the first
// value counts, or the last, or a merger of both. A client could then show one key to etcd and
// another to Parallax. No client library produces such a request.
func IsUnambiguous(method string, data []byte, size int) bool {
	request := field{data: data, value: uint64(size)}
	if method == pb.KV_Txn_FullMethodName {
		return isUnambiguousTxn(request, 0)
	}
	return hasDistinctFields(request)
}

func isUnambiguousTxn(txn field, depth int) bool {
	// All fields of a transaction are lists. Whatever was not captured can add operations, but
	// cannot change the earlier ones, so a truncated transaction is acceptable.
	const maxDepth = 100
	for rest := txn.data; len(rest) > 0; {
		number, part, n := consumeField(rest)
		if n == 0 {
			return txn.isTruncated()
		}
		rest = rest[n:]

		if number == txnCompare && !hasDistinctFields(part) {
			return false
		}
		if (number == txnSuccess || number == txnFailure) && (depth > maxDepth || !isUnambiguousOp(part, depth)) {
			return false
		}
	}
	return true
}

// isUnambiguousOp reports whether op consists of at most one request, which is unambiguous.
func isUnambiguousOp(op field, depth int) bool {
	number, request, n := consumeField(op.data)
	switch {
	case n != len(op.data) || request.missingBytes() != op.missingBytes():
		return false
	case number == opTxn:
		return isUnambiguousTxn(request, depth+1)
	}
	return hasDistinctFields(request)
}

// hasDistinctFields reports whether message is known to have no field twice.
func hasDistinctFields(message field) bool {
	const maxFields = 32 // about twice as many as any request has
	seen := make([]protowire.Number, 0, maxFields)
	var last field
	for rest := message.data; len(rest) > 0; {
		number, next, n := consumeField(rest)
		if n == 0 || len(seen) == maxFields || slices.Contains(seen, number) {
			return false
		}
		seen, last, rest = append(seen, number), next, rest[n:]
	}

	// If a large value was cut off, a second key could follow it, unless the value ends the message.
	return last.missingBytes() == message.missingBytes()
}
