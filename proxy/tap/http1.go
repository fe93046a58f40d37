package tap

// This file follows an HTTP/1.1 connection. Each gateway call gets a stream, as it would in HTTP/2.

import (
	"cmp"
	"errors"
	"net/http"

	"github.com/etcd-parallax/parallax/pkg/inspect"
	"github.com/etcd-parallax/parallax/proxy/http1"
)

// maxPipelined limits the requests that are waiting for their response. One more makes the tap fail.
const maxPipelined = 1 << 10

// A pipeline is the state of an HTTP/1.1 connection.
type pipeline struct {
	scanners [2]http1.Scanner // indexed by Direction
	// sending is the request whose bytes are arriving.
	sending exchange
	// unanswered holds the requests whose response has not ended, oldest first. Responses come in that order.
	unanswered []exchange
}

// An exchange is one request and its response.
type exchange struct {
	streamID uint32 // zero unless it is a gateway call
	isHead   bool
}

func newPipeline() *pipeline {
	return &pipeline{scanners: [2]http1.Scanner{ServerToClient: {IsResponse: true}}}
}

// answering returns the request that the member's next bytes belong to. It is zero if there is none, as
// when the member rejects a malformed request.
func (p *pipeline) answering() exchange {
	if len(p.unanswered) == 0 {
		return exchange{}
	}
	return p.unanswered[0]
}

// parseHTTP1 consumes the next bytes of one direction of an HTTP/1.1 connection. It returns a non-empty
// reason if the tap must fail.
func (t *Tap) parseHTTP1(dir Direction, b []byte) (reason FailureReason) {
	p := t.pipeline
	for len(b) > 0 && reason == "" {
		p.scanners[ServerToClient].IsForHead = p.answering().isHead
		part, rest, err := p.scanners[dir].Scan(b)
		b = rest
		switch {
		case errors.Is(err, http1.ErrTooLong):
			reason = ReasonMemory
		case err != nil:
			reason = ReasonNotHTTP2
		case dir == ClientToServer:
			reason = t.onRequestPart(part)
		default:
			t.onResponsePart(part)
		}
	}
	return reason
}

func (t *Tap) onRequestPart(part http1.Part) (reason FailureReason) {
	p := t.pipeline
	if request := part.Request; request != nil {
		if len(p.unanswered) == maxPipelined {
			return ReasonMemory
		}
		t.onRequest(inspect.Request{
			Path: request.RequestURI, UserAgent: request.UserAgent(), IsUpgrade: request.Header.Get("Upgrade") != "",
		})
		p.sending = exchange{isHead: request.Method == http.MethodHead}
		if request.Method == http.MethodPost && gatewayMethod(request.RequestURI) != "" {
			p.sending.streamID = (t.highestStreamID+1)&maxStreamID | 1 // 1, 3, 5 and so on
			// The gateway passes on the fields that begin with Grpc-Metadata-.
			h := request.Header
			token := cmp.Or(h.Get("Grpc-Metadata-Token"), h.Get("Authorization"), h.Get("Grpc-Metadata-Authorization"))
			fields := &headerFields{isPost: true, path: request.RequestURI, token: token}
			reason = t.startCall(p.sending.streamID, fields)
		}
		p.unanswered = append(p.unanswered, p.sending)
	}

	if s := t.streams[p.sending.streamID]; s != nil {
		s.inspectBody(ClientToServer, part.Body)
		if part.IsEnd {
			reason = t.onEndStream(ClientToServer, s.id, codeNone)
		}
	}
	return reason
}

func (t *Tap) onResponsePart(part http1.Part) {
	p := t.pipeline
	if s := t.streams[p.answering().streamID]; s != nil {
		if part.Response != nil {
			s.responseStarted = true
			s.onGatewayStatus(part.Response.StatusCode)
		}
		s.inspectBody(ServerToClient, part.Body)
		if part.IsEnd {
			t.onEndStream(ServerToClient, s.id, codeNone)
		}
	}
	if part.IsEnd && len(p.unanswered) > 0 {
		p.unanswered = p.unanswered[1:]
	}
}

// IsNextToAnswer reports whether the next bytes on an HTTP/1.1 connection would begin the response to
// the call id.
func (t *Tap) IsNextToAnswer(id uint32) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.streams[id] != nil && t.pipeline.answering().streamID == id &&
		t.pipeline.scanners[ServerToClient].IsBetweenMessages()
}

// StreamEnding returns the bytes that end the gateway call id on an HTTP/1.1 connection with a last message, right
// after the member's bytes that have been fed so far. The connection must be closed after them. lastMessage is
// called only if the response can end here.
//
// If only isOpen is set, the caller should try again after feeding more bytes.
func (t *Tap) StreamEnding(id uint32, lastMessage func() []byte) (ending []byte, isOpen bool) {
	t.mu.Lock()
	defer t.recoverAndUnlock()
	s := t.streams[id]
	if s == nil {
		return nil, false
	}

	response := &t.pipeline.scanners[ServerToClient]
	if stream, ok := s.inspector.(inspect.JSONStream); ok && response.CanEnd() {
		if _, isBetweenMessages := stream.Position(); isBetweenMessages {
			return response.Ending(lastMessage()), true
		}
	}
	return nil, true
}
