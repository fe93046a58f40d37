package decode

import "bytes"

// A splitter finds the ends of the JSON messages in a body that arrives in chunks, and the ends of the
// records in those messages. A json.Decoder would block on its input, and could not give up on one large
// object. A message ends at its closing brace and not at the line break after it, because that is when a
// client can act on it.
//
// The zero value is at the start of a body, and finds no records. A splitter does not validate the messages.
type splitter struct {
	// recordDepth is the number of objects that enclose the array of records, or zero if there is none.
	recordDepth int

	depth                              int
	isInString, isEscaped, isInRecords bool
	// size and numObjects count the bytes and the nested objects of the current message, or else of the last.
	size, numObjects int
	// isMalformed is set for good once something other than white space has appeared between messages.
	isMalformed bool
}

// A boundary says what ends with the last byte of a part.
type boundary uint8

const (
	noBoundary boundary = iota
	endOfRecord
	endOfMessage
)

// cut returns the next part of the current message, and the rest of data. part is empty if data has no
// more messages.
func (s *splitter) cut(data []byte) (part, rest []byte, end boundary) {
	if s.depth == 0 {
		data = bytes.TrimLeft(data, jsonSpace)
		if s.isMalformed = s.isMalformed || (len(data) > 0 && data[0] != '{'); s.isMalformed || len(data) == 0 {
			return nil, nil, noBoundary
		}
		s.size, s.numObjects, s.isInRecords = 0, 0, false
	}

	n := 0
	for ; n < len(data) && end == noBoundary; n++ {
		switch c := data[n]; {
		case s.isEscaped:
			s.isEscaped = false
		case c == '"':
			s.isInString = !s.isInString
		case s.isInString:
			s.isEscaped = c == '\\'
		case c == '{':
			s.depth++
			s.numObjects++
		case c == '}':
			end = s.closeObject()
		case (c == '[' || c == ']') && s.depth == s.recordDepth:
			s.isInRecords = c == '['
		}
	}
	s.size += n
	return data[:n], data[n:], end
}

func (s *splitter) closeObject() boundary {
	s.depth--
	switch {
	case s.depth == 0:
		return endOfMessage
	case s.isInRecords && s.depth == s.recordDepth:
		return endOfRecord
	}
	return noBoundary
}
