package wire

import "google.golang.org/protobuf/encoding/protowire"

// lastRangeRequestField is the highest field number of RangeRequest. The fields up to range_end are
// length-delimited, and all others are varints.
const lastRangeRequestField = 13

// A RangeRequestScanner determines whether an encoded RangeRequest asks for a serializable read. It
// accepts the request in parts of any size, and does not buffer them.
//
// A client must not be able to make a member serve a serializable read that the scanner takes to be
// linearizable. The scanner therefore accepts only known fields with one-byte tags. For example,
// gogo/protobuf truncates field numbers to 32 bits, so it reads the field 1<<32 + 7 as
// serializable.
type RangeRequestScanner struct {
	// IsSerializable is true if any occurrence of the request's serializable field is nonzero, even
	// though members use only the last occurrence.
	IsSerializable bool

	fieldNumber byte   // the field whose varint is being read, or 0
	varint      uint64 // the bits of that varint so far
	varintShift uint8  // the position of its next bits
	bytesToSkip uint64 // the unread bytes of a key
}

// Scan consumes the next part of the request. It returns false if the encoding is invalid or
// ambiguous.
func (s *RangeRequestScanner) Scan(data []byte) (isValid bool) {
	for len(data) > 0 {
		// Skip the contents of key or range_end.
		if s.bytesToSkip > 0 {
			n := min(s.bytesToSkip, uint64(len(data)))
			s.bytesToSkip -= n
			data = data[n:]
			continue
		}

		b := data[0]
		data = data[1:]

		// Between fields, the next byte is a tag.
		if s.fieldNumber == 0 {
			if !isRangeRequestTag(b) {
				return false
			}
			s.fieldNumber = b >> 3
			s.varint = 0
			s.varintShift = 0
			continue
		}

		// Otherwise, the byte is part of the varint that follows the tag.
		if s.varintShift == 63 && b > 1 {
			// Reject a varint that overflows 64 bits, because protobuf decoders interpret it in
			// different ways.
			return false
		}
		s.varint |= uint64(b&0x7f) << s.varintShift
		s.varintShift += 7
		if b >= 0x80 {
			continue
		}

		// The varint is complete. It is a length for key and range_end, and a value otherwise.
		if s.fieldNumber <= RangeEndField {
			s.bytesToSkip = s.varint
		}
		if s.fieldNumber == rangeSerializable && s.varint != 0 {
			s.IsSerializable = true
		}
		s.fieldNumber = 0
	}
	return true
}

// IsAtFieldBoundary reports whether the bytes scanned so far end with a complete field, as those of
// a whole request must.
func (s *RangeRequestScanner) IsAtFieldBoundary() bool {
	return s.fieldNumber == 0 && s.bytesToSkip == 0
}

// isRangeRequestTag reports whether b is the complete tag of a field of RangeRequest, with the wire
// type of that field.
func isRangeRequestTag(b byte) bool {
	field := b >> 3
	wireType := protowire.Type(b & 7)
	if field == 0 || field > lastRangeRequestField {
		return false
	}
	if field <= RangeEndField {
		return wireType == protowire.BytesType
	}
	return wireType == protowire.VarintType
}
