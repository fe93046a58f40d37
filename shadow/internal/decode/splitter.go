package decode

import "bytes"

// A splitter finds the ends of the JSON objects in a body that arrives in chunks. A json.Decoder would
// block on its input, and could not give up on one large object. An object ends at its closing brace and
// not at the line break after it, because that is when a client can act on it.
//
// The zero value is at the start of a body. A splitter does not validate the objects.
type splitter struct {
	depth                 int
	isInString, isEscaped bool
	// size and numObjects count the bytes and the nested objects of the current object, or else of the last.
	size, numObjects int
	// isMalformed is set for good once something other than white space has appeared between objects.
	isMalformed bool
}

// cut returns the next part of the current object, and the rest of data. isLast is set if part ends the
// object. part is empty if data has no more objects.
func (s *splitter) cut(data []byte) (part, rest []byte, isLast bool) {
	if s.depth == 0 {
		data = bytes.TrimLeft(data, " \t\r\n")
		if s.isMalformed = s.isMalformed || (len(data) > 0 && data[0] != '{'); s.isMalformed || len(data) == 0 {
			return nil, nil, false
		}
		s.size, s.numObjects = 0, 0
	}

	n := 0
	for ; n < len(data) && !isLast; n++ {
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
			s.depth--
			isLast = s.depth == 0
		}
	}
	s.size += n
	return data[:n], data[n:], isLast
}
