package decode

import "google.golang.org/protobuf/encoding/protowire"

// A field is one field of a protobuf message. Its slices point into the message.
type field struct {
	number   protowire.Number
	wireType protowire.Type
	encoded  []byte // the whole field, with its tag
	content  []byte // set for bytes, or for a nested message
	value    int64  // set for a varint
}

func (f field) hasBytes(number protowire.Number) bool {
	return f.number == number && f.wireType == protowire.BytesType
}

func (f field) isInteger(number protowire.Number) bool {
	return f.number == number && f.wireType == protowire.VarintType
}

// eachField calls visit for each field of message. It returns false as soon as visit does, or if a field is
// malformed.
func eachField(message []byte, visit func(field) bool) bool {
	for len(message) > 0 {
		var f field
		var tagLen, n int
		f.number, f.wireType, tagLen = protowire.ConsumeTag(message)
		if tagLen < 0 || !f.number.IsValid() {
			return false
		}

		switch rest := message[tagLen:]; f.wireType {
		case protowire.BytesType:
			f.content, n = protowire.ConsumeBytes(rest)
		case protowire.VarintType:
			var value uint64
			value, n = protowire.ConsumeVarint(rest)
			f.value = int64(value)
		default:
			n = protowire.ConsumeFieldValue(f.number, f.wireType, rest)
		}
		if n < 0 {
			return false
		}

		f.encoded, message = message[:tagLen+n], message[tagLen+n:]
		if !visit(f) {
			return false
		}
	}
	return true
}
