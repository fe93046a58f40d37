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

// A piece is the part of one message that is in one chunk.
type piece struct {
	data []byte
	// recordsEnd is the end of the last record that ends in data, or zero.
	recordsEnd int
	isLast     bool
}

// cut returns the next piece of the current message, and the rest of data. The piece is empty if data has no
// more messages.
func (s *splitter) cut(data []byte) (p piece, rest []byte) {
	if s.depth == 0 {
		data = bytes.TrimLeft(data, jsonSpace)
		if s.isMalformed = s.isMalformed || (len(data) > 0 && data[0] != '{'); s.isMalformed || len(data) == 0 {
			return piece{}, nil
		}
		s.size, s.numObjects, s.isInRecords = 0, 0, false
	}

	n := 0
	for n < len(data) && !p.isLast {
		if s.isInString {
			n += s.skipString(data[n:])
			continue
		}

		c := data[n]
		switch n++; {
		case c == '"':
			s.isInString = true
		case c == '{':
			s.depth++
			s.numObjects++
		case c == '}':
			s.depth--
			if p.isLast = s.depth == 0; s.isInRecords && s.depth == s.recordDepth {
				p.recordsEnd = n
			}
		case (c == '[' || c == ']') && s.depth == s.recordDepth:
			s.isInRecords = c == '['
		}
	}
	s.size += n
	p.data = data[:n]
	return p, data[n:]
}

// skipString consumes data up to its first quote, and returns the number of those bytes. Values are most of a
// message, so it does not look at each byte.
func (s *splitter) skipString(data []byte) int {
	text, _, hasQuote := bytes.Cut(data, []byte{'"'})

	// Each backslash escapes the next byte, so only the run of them at the end matters.
	numBackslashes := len(text) - len(bytes.TrimRight(text, `\`))
	if numBackslashes == len(text) && s.isEscaped {
		numBackslashes++
	}
	if s.isEscaped = numBackslashes%2 == 1; !hasQuote {
		return len(text)
	}

	s.isInString, s.isEscaped = s.isEscaped, false
	return len(text) + 1
}
