package proxy

// This file relays an HTTP/1.1 connection, in which ending a call ends the connection.

import (
	"bytes"
	"encoding/json"
	"io"
	"net/http"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/etcd-parallax/parallax/pkg/inspect"
)

// An http1Conn is the [protocol] of an HTTP/1.1 connection.
type http1Conn struct {
	http1Tracker
	conn *conn
}

func (*http1Conn) isHTTP2() bool { return false }

// writeToMember drops the end of a refused request, and with it the rest of the connection.
func (h *http1Conn) writeToMember(b []byte) error {
	c := h.conn
	h.onRequestBytes()
	refused, err := c.inspectRequest(b)
	if err != nil {
		return err
	}
	if len(refused) == 0 {
		_, err = c.member.Write(b)
		return err
	}

	canAnswer := true
	for id := range refused {
		c.tap.Refuse(id)
		canAnswer = canAnswer && c.tap.IsNextToAnswer(id)
	}
	if err := c.answerRefused(refused, canAnswer); err != nil {
		return err
	}
	return errRequestRefused
}

// forwardToClient tries to end a call only after b. The gateway flushes after each message, so most reads end where
// a watch can end.
func (h *http1Conn) forwardToClient(b []byte) error {
	c := h.conn
	if err := c.forwardEndOfChunk(b); err != nil {
		return err
	}
	if last := h.takeLastBytes(); last != nil {
		return h.endWith(last)
	}
	return nil
}

// writeToClient closes a connection that is being drained at the end of a response.
func (h *http1Conn) writeToClient(b []byte) error {
	c := h.conn
	isDraining := c.isDraining()
	if isDraining && !c.drainGraceStarted {
		c.startDrainGrace(maxDrainGrace, h.closeOnceIdle)
	}
	if len(b) == 0 {
		return nil // the read was interrupted
	}

	// The tracker must parse every chunk, even if the connection is not draining.
	isLast := h.onResponseBytes(b) && isDraining
	c.noteResponse()
	if isLast {
		return h.endWith(b)
	}
	if _, err := c.client.Write(b); err != nil {
		return err
	}
	h.onResponseWritten()
	return nil
}

// endWith writes the end of a response, and closes the connection. It sends those bytes and the FIN in one segment.
// Otherwise the client could reuse the connection for another request before it sees the close.
func (h *http1Conn) endWith(last []byte) error {
	c := h.conn
	c.client.Cork()
	if _, err := c.client.Write(last); err != nil {
		return err
	}
	_ = c.client.CloseWrite() // if the client has disconnected, the next read reports it
	c.startLingering()
	return nil
}

// closeOnceIdle polls, because a watch counts as idle once its response pauses, and no I/O signals that.
func (h *http1Conn) closeOnceIdle() {
	h.conn.closeIfIdle()
	if h.conn.state.Load() < stateLingering {
		time.AfterFunc(http1WatchPause, h.closeOnceIdle)
	}
}

// takeLastBytes returns the bytes that end a due call, and with it the HTTP/1.1 connection. It returns nil if no
// call can end at the current position.
func (h *http1Conn) takeLastBytes() []byte {
	c := h.conn
	for id, e := range c.aborts.due() {
		if e.LastMessage == nil {
			c.aborts.remove(id)
			return errorResponse(e.Status) // the request was refused, so no response has begun
		}

		ending, isOpen := c.tap.StreamEnding(id, e.LastMessage)
		if !isOpen || ending != nil {
			c.aborts.remove(id)
		}
		if ending != nil {
			return ending
		}
	}
	return nil
}

// errorResponse returns the gateway's response for a status. Its body has the fields of all versions of etcd.
func errorResponse(s inspect.Status) []byte {
	body, _ := json.Marshal(map[string]any{"code": int(s.Code), "error": s.Message, "message": s.Message})
	status := http.StatusBadRequest
	switch s.Code {
	case codes.PermissionDenied:
		status = http.StatusForbidden
	case codes.Unavailable:
		status = http.StatusServiceUnavailable
	default:
	}
	return lastResponse(status, "application/json", string(body))
}

// lastResponse returns an HTTP/1.1 response of the proxy's own, after which the connection must be closed.
func lastResponse(status int, contentType, body string) []byte {
	response := http.Response{
		StatusCode: status, ProtoMajor: 1, ProtoMinor: 1, Close: true,
		Header: http.Header{"Content-Type": {contentType}}, ContentLength: int64(len(body)),
		Body: io.NopCloser(strings.NewReader(body)),
	}
	var b bytes.Buffer
	_ = response.Write(&b) // writing to memory cannot fail
	return b.Bytes()
}
