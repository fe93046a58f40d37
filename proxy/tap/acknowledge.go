package tap

// This file finds the gateway writes whose status has arrived ahead of their body. Unlike gRPC's status,
// "200 OK" comes first, and some clients read no further.

import (
	"maps"
	"net/http"

	"github.com/etcd-parallax/parallax/pkg/inspect"
)

// gatewayReads lists the gatewayMethods that change nothing.
var gatewayReads = []string{rangeMethod, watchMethod, leaderMethod, observeMethod}

// onGatewayStatus notes the HTTP status of a gateway call.
func (s *stream) onGatewayStatus(status int) {
	s.httpStatus = status
	if s.isGatewayWrite && status == http.StatusOK {
		s.tap.acknowledged[s.id] = s
	}
}

// HasBareAcknowledgement reports whether the member has sent the status of a successful gateway write, but
// not yet the whole message, without which the inspector does not know of the write.
func (t *Tap) HasBareAcknowledgement() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	maps.DeleteFunc(t.acknowledged, func(_ uint32, s *stream) bool { return !s.awaitsMessage() })
	return len(t.acknowledged) > 0
}

// ForgetAcknowledgements makes [Tap.HasBareAcknowledgement] ignore the statuses that have been fed so far.
func (t *Tap) ForgetAcknowledgements() {
	t.mu.Lock()
	defer t.mu.Unlock()
	clear(t.acknowledged)
}

func (s *stream) awaitsMessage() bool {
	stream, isInspected := s.inspector.(inspect.JSONStream)
	if !isInspected {
		return false
	}
	hasResponse, _ := stream.Position()
	return !hasResponse
}
