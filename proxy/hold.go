package proxy

// This file keeps a request from the member if its inspector refuses it, and answers the client instead. Each
// protocol has its way to drop the request.

import (
	"context"
	"errors"
	"net"

	"github.com/etcd-parallax/parallax/pkg/inspect"
	"github.com/etcd-parallax/parallax/proxy/tap"
)

var errRequestRefused = errors.New("the request was refused")

// A heldRequest has just ended, and must not be forwarded before its verdict has arrived.
type heldRequest struct {
	id      uint32
	verdict <-chan inspect.Status
}

// Hold implements [inspect.Control].
func (c *conn) Hold(id uint32, verdict <-chan inspect.Status) {
	c.held = append(c.held, heldRequest{id, verdict})
}

// inspectRequest shows b, the client's next bytes, to the tap. It waits up to [MaxHold] for the verdicts on the
// held requests that end in b, and returns the refusals by call. After an error, nothing more may be forwarded.
//
// The protocol's tracker must have seen b. The tap can cause a response, the trailers that end a watch, and the
// tracker must never see a response before its request.
func (c *conn) inspectRequest(b []byte) (refused map[uint32]inspect.Status, err error) {
	c.feedTap(tap.ClientToServer, b)
	if c.held == nil {
		return nil, nil
	}

	refused, c.held = c.awaitVerdicts(c.held), nil
	switch {
	case c.state.Load() == stateClosed:
		return nil, net.ErrClosed
	case c.isFenced():
		c.dropRequest()
		return nil, net.ErrClosed
	}
	return refused, nil
}

// answerRefused has copyToClient send the errors of the refused requests. If that is impossible, it closes the
// connection instead, and fails.
func (c *conn) answerRefused(refused map[uint32]inspect.Status, canAnswer bool) error {
	if !canAnswer || c.tapDisabled.Load() {
		c.close()
		return errRequestRefused
	}
	for id, status := range refused {
		c.aborts.add(id, inspect.Ending{Status: status})
	}
	c.wakeCopyToClient()
	return nil
}

// awaitVerdicts returns the refusals by stream. A request whose verdict is late counts as accepted.
func (c *conn) awaitVerdicts(held []heldRequest) map[uint32]inspect.Status {
	// The proxy's context would end the wait when a shutdown begins, although requests are still relayed.
	ctx, cancel := context.WithTimeout(context.Background(), MaxHold)
	defer cancel()

	refused := map[uint32]inspect.Status{}
	for _, request := range held {
		// Prefer a verdict that has arrived, even if an earlier one has used up the time.
		var refusal inspect.Status
		select {
		case refusal = <-request.verdict:
		case <-c.closed:
		case <-ctx.Done():
			if len(request.verdict) > 0 {
				refusal = <-request.verdict
			}
		}
		if refusal != (inspect.Status{}) {
			refused[request.id] = refusal
		}
	}
	return refused
}
