// Package http1 finds the messages in one direction of an HTTP/1.1 connection, from chunks of any size.
// Package net/http parses each header, but its body readers block, so the framing of bodies (RFC 9112,
// Sections 6 and 7) is done here. Only a header or a line of a chunked body is ever buffered.
package http1

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"math"
	"net/http"
	"strconv"
)

// MaxHeaderBytes limits how much of an unterminated header is buffered. The headers of etcd and its
// clients are far shorter, even with a JWT.
const MaxHeaderBytes = 8 << 10

var (
	// ErrTooLong means that a header or a line exceeds [MaxHeaderBytes].
	ErrTooLong = errors.New("the header is too long")
	// ErrUpgraded means that the server has switched to another protocol, such as WebSocket.
	ErrUpgraded = errors.New("the connection has switched protocols")
)

// A Scanner follows the requests or the responses of a connection. The zero value expects a request. It is
// not safe for concurrent use.
type Scanner struct {
	// IsResponse makes the Scanner expect responses. IsForHead must be set while the next one answers a HEAD
	// request, because it then declares a body that is not sent.
	IsResponse, IsForHead bool

	state state
	// text holds the header or the line that is incomplete.
	text []byte
	// remaining is the number of unread bytes in a body or a chunk.
	remaining int64
}

type state uint8

const (
	inHeader state = iota
	inSizedBody
	inEndlessBody // the body ends with the connection
	inChunkSize
	inChunk
	inChunkEnd // the line break after a chunk's data
	inTrailer
)

// A Part is what one call of [Scanner.Scan] has found. The zero value means nothing so far.
type Part struct {
	// Request or Response is set if a header has ended. Its Body must not be used. Informational responses,
	// such as 100 Continue, are skipped.
	Request  *http.Request
	Response *http.Response
	// Body holds the next bytes of the body, without the framing of chunks. It is a part of the input.
	Body []byte
	// IsEnd is set if the message has ended.
	IsEnd bool
}

// Scan consumes the start of b, which must not be empty, and returns the rest. After an error, the Scanner
// must not be used again.
func (s *Scanner) Scan(b []byte) (part Part, rest []byte, err error) {
	if s.state == inSizedBody || s.state == inEndlessBody || s.state == inChunk {
		n := min(int64(len(b)), s.remaining)
		switch s.remaining -= n; {
		case s.remaining > 0:
		case s.state == inChunk:
			s.state = inChunkEnd
		default:
			s.state, part.IsEnd = inHeader, true
		}
		part.Body = b[:n]
		return part, b[n:], nil
	}

	line, rest, isComplete := bytes.Cut(b, []byte("\n"))
	if len(s.text)+len(line) >= MaxHeaderBytes {
		return Part{}, nil, ErrTooLong
	}
	s.text = append(s.text, b[:len(b)-len(rest)]...)
	if isComplete {
		part, err = s.endLine()
	}
	return part, rest, err
}

// endLine handles the line that has just been added to s.text.
func (s *Scanner) endLine() (Part, error) {
	text, line := s.text, bytes.TrimSpace(s.text)
	endsHeader := bytes.HasSuffix(text, []byte("\n\r\n")) || bytes.HasSuffix(text, []byte("\n\n"))
	if s.state == inHeader && len(line) > 0 && !endsHeader {
		return Part{}, nil
	}

	s.text = nil
	switch {
	case s.state == inHeader && endsHeader:
		return s.parseHeader(text)
	case s.state == inChunkSize:
		digits, _, _ := bytes.Cut(line, []byte(";")) // the rest is an extension
		size, err := strconv.ParseUint(string(digits), 16, 63)
		if s.state, s.remaining = inChunk, int64(size); size == 0 {
			s.state = inTrailer
		}
		return Part{}, err
	case s.state == inChunkEnd:
		s.state = inChunkSize
	case s.state == inTrailer && (string(text) == "\r\n" || string(text) == "\n"):
		// A line of spaces continues a field. Ending there would pair later responses with the wrong requests.
		s.state = inHeader
		return Part{IsEnd: true}, nil
	}
	return Part{}, nil // a field of the trailer, or an empty line between two messages
}

func (s *Scanner) parseHeader(text []byte) (part Part, err error) {
	reader := bufio.NewReaderSize(bytes.NewReader(text), len(text))
	if !s.IsResponse {
		if part.Request, err = http.ReadRequest(reader); err != nil {
			return Part{}, err
		}
		part.IsEnd = s.startBody(part.Request.TransferEncoding, part.Request.ContentLength)
		return part, nil
	}

	part.Response, err = http.ReadResponse(reader, nil) //nolint:bodyclose // it reads from memory
	switch {
	case err != nil:
		return Part{}, err
	case part.Response.StatusCode == http.StatusSwitchingProtocols:
		return Part{}, ErrUpgraded
	case part.Response.StatusCode < http.StatusOK:
		return Part{}, nil
	}
	// A 204 or a 304 has no body, even if its header says that the body is chunked.
	hasNoBody := s.IsForHead || part.Response.Body == http.NoBody
	part.IsEnd = hasNoBody || s.startBody(part.Response.TransferEncoding, part.Response.ContentLength)
	return part, nil
}

// startBody prepares for the body that a header has declared, and reports whether there is none.
func (s *Scanner) startBody(transferEncoding []string, contentLength int64) (isEmpty bool) {
	switch {
	case len(transferEncoding) > 0: // net/http accepts only "chunked"
		s.state = inChunkSize
	case contentLength > 0:
		s.state, s.remaining = inSizedBody, contentLength
	case contentLength < 0:
		s.state, s.remaining = inEndlessBody, math.MaxInt64
	}
	return s.state == inHeader
}

// IsBetweenMessages reports whether no part of a message has been scanned since the last one ended.
func (s *Scanner) IsBetweenMessages() bool { return s.state == inHeader && len(s.text) == 0 }

// CanEnd reports whether the body of the current message can be ended at this position.
func (s *Scanner) CanEnd() bool {
	return (s.state == inChunkSize && len(s.text) == 0) || s.state == inEndlessBody
}

// Ending returns the bytes that add data to the body of the current message and end it, provided that the
// connection is closed after them. It returns nil unless [Scanner.CanEnd].
func (s *Scanner) Ending(data []byte) []byte {
	switch {
	case !s.CanEnd():
		return nil
	case s.state == inEndlessBody:
		return data
	}
	return fmt.Appendf(nil, "%x\r\n%s\r\n0\r\n\r\n", len(data), data)
}
