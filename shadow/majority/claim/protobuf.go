package claim

// This file scans the protobuf wire format without unmarshaling it.

import (
	"iter"

	"google.golang.org/protobuf/encoding/protowire"
)

// envelopeLen returns the size of the tag and length prefix that start a RangeStreamResponse, or
// zero if data doesn't contain both yet.
func envelopeLen(data []byte) int {
	if len(data) == 0 {
		return 0
	}
	_, n := protowire.ConsumeVarint(data[1:])
	if n < 0 {
		return 0
	}
	return 1 + n
}

// countTxnParts counts the comparisons, operations and requests in an encoded TxnRequest. It stops
// once the result exceeds limit.
func countTxnParts(txn []byte, limit int) (count int) {
	// These are the field numbers of TxnRequest.compare and RequestOp.request_txn.
	const compareField, nestedTxnField = 1, 4
	for number, op := range messageFields(txn) {
		if count++; count > limit {
			break
		}
		if number == compareField {
			continue
		}
		for number, request := range messageFields(op) {
			if count++; number == nestedTxnField {
				count += countTxnParts(request, limit-count)
			}
		}
	}
	return count
}

// messageFields yields the number and payload of each field in b, stopping at the first malformed
// field. The payload is nil unless the field is length-delimited.
func messageFields(b []byte) iter.Seq2[protowire.Number, []byte] {
	return func(yield func(protowire.Number, []byte) bool) {
		for len(b) > 0 {
			number, wireType, n := protowire.ConsumeField(b)
			if n < 0 {
				return
			}
			var content []byte
			if wireType == protowire.BytesType {
				_, _, tagLen := protowire.ConsumeTag(b)
				content, _ = protowire.ConsumeBytes(b[tagLen:])
			}
			if !yield(number, content) {
				return
			}
			b = b[n:]
		}
	}
}
