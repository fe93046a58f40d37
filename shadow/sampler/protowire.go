package sampler

// This file reads protobuf messages directly from their wire format. Captured
// messages may be truncated, and proto.Unmarshal rejects those.

import (
	"errors"
	"io"
	"iter"

	"google.golang.org/protobuf/encoding/protowire"
)

// Protobuf field numbers that several etcd messages share.
const (
	keyField      = 1 // key in RangeRequest, PutRequest and DeleteRangeRequest
	rangeEndField = 2 // range_end in RangeRequest and DeleteRangeRequest
	headerField   = 1 // header in every response
)

// malformedFieldCode is the error code that consumeField returns for a field
// that it does not support. It can be any protowire error code other than the
// code for truncated input.
const malformedFieldCode = -2

// A bytesField is a length-delimited protobuf field, such as a string or a
// nested message.
type bytesField struct {
	// number is the field number. It is 0 if the field has another wire type or
	// is malformed.
	number protowire.Number
	value  []byte
	// isComplete is false if the message was truncated within value.
	isComplete bool
}

// bytesFields iterates over the length-delimited fields of an encoded message.
// The value of the last field may be truncated. If the message is malformed,
// the iteration ends with a field whose number is 0.
func bytesFields(message []byte) iter.Seq[bytesField] {
	return func(yield func(bytesField) bool) {
		for offset := 0; offset < len(message); {
			field, n := consumeField(message[offset:])
			offset += n
			switch {
			case errors.Is(protowire.ParseError(n), io.ErrUnexpectedEOF):
				// The message was truncated within a tag, a length or a number.
				return
			case n >= 0 && field.number == 0:
				continue
			case !yield(field) || n < 0:
				return
			}
		}
	}
}

// consumeField parses the first field of b and returns its encoded length, or a
// negative protowire error code. field is set only if it is length-delimited.
func consumeField(b []byte) (field bytesField, n int) {
	number, wireType, tagLen := protowire.ConsumeTag(b)
	if tagLen < 0 {
		return bytesField{}, tagLen
	}
	b = b[tagLen:]

	switch wireType {
	case protowire.StartGroupType:
		// etcd's messages have no groups, and finding the end of one is slow.
		return bytesField{}, malformedFieldCode
	case protowire.BytesType:
		size, sizeLen := protowire.ConsumeVarint(b)
		if sizeLen < 0 {
			return bytesField{}, sizeLen
		}
		rest := b[sizeLen:]
		available := uint64(len(rest))
		field = bytesField{number: number, value: rest[:min(size, available)], isComplete: size <= available}
		return field, tagLen + sizeLen + len(field.value)
	default:
		valueLen := protowire.ConsumeFieldValue(number, wireType, b)
		if valueLen < 0 {
			return bytesField{}, valueLen
		}
		return bytesField{}, tagLen + valueLen
	}
}

// fieldValue returns the value of the first length-delimited field with the
// given number. It returns nil if there is no such field or it is truncated.
func fieldValue(message []byte, number protowire.Number) []byte {
	for field := range bytesFields(message) {
		if field.number == number && field.isComplete {
			return field.value
		}
	}
	return nil
}

// partialFieldValue is like fieldValue, but returns the available bytes of a
// truncated field.
func partialFieldValue(message []byte, number protowire.Number) []byte {
	for field := range bytesFields(message) {
		if field.number == number {
			return field.value
		}
	}
	return nil
}

// hasField reports whether message contains a field with the given number, of
// any wire type.
func hasField(message []byte, number protowire.Number) bool {
	for len(message) > 0 {
		if found, _, _ := protowire.ConsumeTag(message); found == number {
			return true
		}
		_, n := consumeField(message)
		if n < 0 {
			return false
		}
		message = message[n:]
	}
	return false
}

// trimTruncatedField returns the longest prefix of message that consists of
// complete, well-formed fields.
func trimTruncatedField(message []byte) []byte {
	for offset := 0; offset < len(message); {
		field, n := consumeField(message[offset:])
		if n < 0 || (field.number > 0 && !field.isComplete) {
			return message[:offset]
		}
		offset += n
	}
	return message
}
