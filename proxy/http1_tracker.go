package proxy

import (
	"sync"
	"time"

	"github.com/etcd-parallax/parallax/proxy/http1"
)

// An http1Tracker follows an HTTP/1.1 connection to determine whether a request is waiting for its
// response. It is safe for concurrent use.
//
// HTTP/1.1 has no equivalent of a GOAWAY frame that the proxy could insert. To drain such a
// connection, the proxy closes it together with the end of a response, when no other request can be
// in transit.
type http1Tracker struct {
	mu               sync.Mutex
	clientSentLast   bool          // the most recent bytes came from the client
	response         http1.Scanner // follows the current response
	isComplete       bool          // the end of that response has been seen
	isInvalid        bool          // that response cannot be parsed, so its end will not be seen
	awaitingResponse bool          // the client has not been sent its complete response yet
	lastWriteAt      time.Time     // when bytes were last written to the client
	sawResponse      bool          // a response other than 100 Continue has started
}

// onRequestBytes must be called before client bytes are forwarded to the member.
func (t *http1Tracker) onRequestBytes() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.clientSentLast = true
	t.awaitingResponse = true
}

// onResponseBytes parses b and reports whether it completes a response. It must be called before b
// is written to the client, because the client may send its next request as soon as it has received
// b.
func (t *http1Tracker) onResponseBytes(b []byte) (complete bool) {
	t.mu.Lock()
	defer t.mu.Unlock()

	// Requests are not parsed. The first member bytes after any client bytes are taken to start a
	// new response, which assumes that the client doesn't pipeline.
	if t.clientSentLast {
		t.clientSentLast = false
		t.response, t.isComplete, t.isInvalid = http1.Scanner{IsResponse: true}, false, false
	}

	// The response to a HEAD request is never complete, because it declares a body that is not sent.
	for len(b) > 0 && !t.isInvalid {
		part, rest, err := t.response.Scan(b)
		b, t.isComplete, t.isInvalid = rest, part.IsEnd, err != nil
	}

	// After only a 100 Continue, the scanner is between messages, but none has ended.
	t.sawResponse = t.sawResponse || t.isComplete || t.isInvalid || !t.response.IsBetweenMessages()
	return t.isComplete
}

// onResponseWritten must be called after response bytes have been written to the client.
func (t *http1Tracker) onResponseWritten() {
	t.mu.Lock()
	defer t.mu.Unlock()

	// The client's next request may have arrived between the write and this call.
	t.awaitingResponse = t.clientSentLast || !t.isComplete
	t.lastWriteAt = time.Now()
}

// hasResponse reports whether the member has responded to any request.
func (t *http1Tracker) hasResponse() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.sawResponse
}

// http1WatchPause is how long an unfinished response must be silent to count as a watch.
const http1WatchPause = 300 * time.Millisecond

// isIdle reports whether no request is waiting for its response. A response that has paused for
// http1WatchPause is assumed to be a watch, which never ends by itself, and does not count.
func (t *http1Tracker) isIdle() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return !t.clientSentLast && (!t.awaitingResponse || time.Since(t.lastWriteAt) >= http1WatchPause)
}
