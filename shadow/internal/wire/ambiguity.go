package wire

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
	request := Field{Data: data, Value: uint64(size)}
	if method == pb.KV_Txn_FullMethodName {
		return isUnambiguousTxn(request, 0)
	}
	return hasDistinctFields(request)
}

// isUnambiguousTxn implements [IsUnambiguous] for a TxnRequest that is nested in depth other
// transactions.
//
// All fields of a TxnRequest are repeated fields. Bytes that were not captured can add operations
// but cannot change the earlier operations, so a truncated transaction is acceptable.
func isUnambiguousTxn(txn Field, depth int) bool {
	// The client controls the nesting, so bound the recursion. Exceeding this limit rejects the
	// whole request, whereas exceeding the sampler's lower limit only leaves the deeper keys unsampled.
	const maxDepth = 100
	for rest := txn.Data; len(rest) > 0; {
		number, part, n := consumeField(rest)
		if n == 0 {
			// The capture may have ended inside a tag or a length. If nothing was cut off, the
			// field is malformed or has an unexpected wire type.
			return txn.IsTruncated()
		}
		rest = rest[n:]

		if number == TxnCompare && !hasDistinctFields(part) {
			return false
		}
		if (number == TxnSuccess || number == TxnFailure) && (depth > maxDepth || !isUnambiguousOp(part, depth)) {
			return false
		}
	}
	return true
}

// isUnambiguousOp reports whether the RequestOp op holds at most one request, and whether that
// request is unambiguous.
func isUnambiguousOp(op Field, depth int) bool {
	number, request, n := consumeField(op.Data)
	switch {
	case n != len(op.Data) || request.missingBytes() != op.missingBytes():
		// The request does not fill op exactly, so a second request may follow, either in the
		// captured bytes or beyond them. It would override the first, because RequestOp is a oneof.
		return false
	case number == OpTxn:
		return isUnambiguousTxn(request, depth+1)
	}
	return hasDistinctFields(request)
}

// hasDistinctFields reports whether message is known to have no field twice.
func hasDistinctFields(message Field) bool {
	const maxFields = 32 // about twice as many as any request has
	seen := make([]protowire.Number, 0, maxFields)
	var last Field
	for rest := message.Data; len(rest) > 0; {
		number, next, n := consumeField(rest)
		if n == 0 || len(seen) == maxFields || slices.Contains(seen, number) {
			return false
		}
		seen, last, rest = append(seen, number), next, rest[n:]
	}

	// The bytes that were not captured could hide a second key, unless they all belong to the last
	// captured field. A put with a truncated value therefore passes, but not if a lease follows the
	// value.
	return last.missingBytes() == message.missingBytes()
}

// CountTxnParts counts the comparisons, operations and requests in an encoded TxnRequest. It stops
// once the result exceeds limit. The result can be too low unless txn passes [IsUnambiguous].
func CountTxnParts(txn []byte, limit int) (count int) {
	for number, op := range (Field{Data: txn}).fields {
		if count++; count > limit {
			break
		}
		if number == TxnCompare {
			continue
		}
		for number, request := range op.fields {
			if count++; number == OpTxn {
				count += CountTxnParts(request.Data, limit-count)
			}
		}
	}
	return count
}
