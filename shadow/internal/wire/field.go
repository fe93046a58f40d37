package wire

import (
	"iter"

	"google.golang.org/protobuf/encoding/protowire"
)

// A Field is one field of a protobuf message, which can itself be a message.
// Captured messages may be truncated, so proto.Unmarshal would reject them. The
// zero value is an absent field.
type Field struct {
	// Data holds the captured part of a length-delimited field.
	Data []byte
	// Value is the value of a varint field, or the declared length of a length-delimited field.
	// The declared length exceeds len(Data) if the field is truncated.
	Value uint64
}

// consumeField parses the field at the start of data. The field's payload may be truncated. n is
// the number of bytes consumed. It is zero if the tag or the varint after it is malformed or cut
// off, or if etcd's messages do not use the wire type.
func consumeField(data []byte) (number protowire.Number, f Field, n int) {
	number, wireType, tagLen := protowire.ConsumeTag(data)
	if tagLen < 0 || (wireType != protowire.VarintType && wireType != protowire.BytesType) {
		return 0, Field{}, 0
	}
	value, valueLen := protowire.ConsumeVarint(data[tagLen:])
	if valueLen < 0 {
		return 0, Field{}, 0
	}

	f.Value, n = value, tagLen+valueLen
	if wireType == protowire.BytesType {
		f.Data = data[n:][:min(value, uint64(len(data)-n))]
	}
	return number, f, n + len(f.Data)
}

// fields yields the fields of f with their numbers. It stops at the end of the captured bytes, or at
// the first field that consumeField rejects.
func (f Field) fields(yield func(protowire.Number, Field) bool) {
	for rest := f.Data; len(rest) > 0; {
		number, next, n := consumeField(rest)
		if n == 0 || !yield(number, next) {
			return
		}
		rest = rest[n:]
	}
}

// All yields the fields of f with the given number.
func (f Field) All(want protowire.Number) iter.Seq[Field] {
	return func(yield func(Field) bool) {
		for number, next := range f.fields {
			if number == want && !yield(next) {
				return
			}
		}
	}
}

// Get returns the first field of f with the given number. If there is none, it returns the zero
// field, so calls can be chained. etcd would use the last occurrence, which is why requests must
// pass [IsUnambiguous].
func (f Field) Get(number protowire.Number) Field {
	for found := range f.All(number) {
		return found
	}
	return Field{}
}

// List returns up to limit of the fields of f with the given number.
func (f Field) List(number protowire.Number, limit int) []Field {
	var fields []Field
	for found := range f.All(number) {
		if fields = append(fields, found); len(fields) == limit {
			break
		}
	}
	return fields
}

// IsSet reports whether f has a value other than zero, false or empty.
func (f Field) IsSet() bool { return f.Value != 0 }

// IsTruncated reports whether the end of f was not captured. f must be length-delimited.
func (f Field) IsTruncated() bool { return uint64(len(f.Data)) < f.Value }

// missingBytes returns how much of a length-delimited field was not captured. It is zero for an
// integer.
func (f Field) missingBytes() uint64 {
	if f.Data == nil {
		return 0
	}
	return f.Value - uint64(len(f.Data))
}

// EnvelopeLen returns the size of the tag and length prefix that start a RangeStreamResponse, or
// zero if data doesn't contain both yet.
func EnvelopeLen(data []byte) int {
	if len(data) == 0 {
		return 0
	}
	_, n := protowire.ConsumeVarint(data[1:])
	if n < 0 {
		return 0
	}
	return 1 + n
}

// CompleteFieldsLen returns the size of the complete fields at the start of data.
func CompleteFieldsLen(data []byte) (size int) {
	for size < len(data) {
		_, _, n := protowire.ConsumeField(data[size:])
		if n < 0 {
			break
		}
		size += n
	}
	return size
}
