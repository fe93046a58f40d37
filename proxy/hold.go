package proxy

// This file keeps a request from the member if its inspector refuses it, and answers the client instead.
//
// In HTTP/2, the member gets an RST_STREAM just before the frame that would complete the request. It then
// discards that frame but still counts it, so flow control stays intact and the other calls go on. In
// HTTP/1.1, the end of the request is dropped, and the connection ends with the error. Where neither is
// possible, the connection is closed.

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"net"
	"slices"

	"golang.org/x/net/http2"

	"github.com/etcd-parallax/parallax/pkg/inspect"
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

// screen waits up to [MaxHold] for the verdicts on the requests that end in b, and returns the bytes to
// forward instead of b. before is the position in the client's HTTP/2 frames at the start of b. After an
// error, nothing more may be forwarded.
func (c *conn) screen(b []byte, before frameScanner) ([]byte, error) {
	refused := c.awaitVerdicts(c.held)
	c.held = nil
	switch {
	case c.state.Load() == stateClosed:
		return nil, net.ErrClosed
	case c.isFenced():
		c.dropRequest()
		return nil, net.ErrClosed
	case len(refused) == 0:
		return b, nil
	}
	if c.proxy.refusedLogLimiter.Allow() {
		c.proxy.cfg.Logger.Warn("refused a transaction that would make etcd diverge",
			"client", c.accepted.RemoteAddr(), "common_name", c.identify().CommonName,
			"hint", "the transaction writes, and has a read that fails, such as of a compacted revision "+
				"(etcd issue 18667); fix the client, or upgrade to etcd 3.7")
	}

	// cuts maps each position in b at which to insert an RST_STREAM to its stream.
	cuts, lastFrames := map[int]uint32{}, before.lastDataFrames(b)
	for id := range refused {
		isJSON := c.tap.Refuse(id)
		offset, canCut := lastFrames[id]
		canAnswer := canCut && !isJSON // the body of a gateway's error would disturb flow control
		if c.http1 != nil {
			canAnswer = c.tap.IsNextToAnswer(id)
		}
		if !canAnswer || c.tapDisabled.Load() {
			c.close()
			return nil, errRequestRefused
		}
		cuts[offset] = id
	}

	// Queue the errors first. Some members answer the discarded frame with an error of their own.
	for id, status := range refused {
		c.aborts.add(id, inspect.Ending{Status: status})
	}
	c.wakeCopyToClient()
	if c.http1 != nil {
		return nil, errRequestRefused
	}

	var out bytes.Buffer
	start := 0
	for _, offset := range slices.Sorted(maps.Keys(cuts)) {
		out.Write(b[start:offset])
		_ = http2.NewFramer(&out, nil).WriteRSTStream(cuts[offset], http2.ErrCodeCancel) // it writes to memory
		start = offset
	}
	return append(out.Bytes(), b[start:]...), nil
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
