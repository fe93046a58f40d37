package proxy

import (
	"bufio"
	"bytes"
	"net/http"
	"sync"
	"time"
)

// An http1Follower is shown all that a client and its member say in HTTP/1.1, and knows whether a request waits for its
// answer. Nothing can be added there that asks a client to go, as a GOAWAY does. What is left is to end the connection
// together with an answer: no other request is on its way then.
type http1Follower struct {
	mu        sync.Mutex
	asked     bool // the client has spoken last
	answer    http1Answer
	waits     bool      // for an answer, or for the rest of it
	wrote     time.Time // when the client was last sent something
	hasAnswer bool      // an answer has begun
}

// asks is called before the member is sent what the client says.
func (f *http1Follower) asks() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.asked, f.waits = true, true
}

// answers is called before the client is sent what the member says: once it has that, it may ask anew. True: it is the
// end of an answer.
func (f *http1Follower) answers(b []byte) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.asked {
		f.asked, f.answer = false, http1Answer{}
	}
	f.answer.add(b)
	f.hasAnswer = f.hasAnswer || f.answer.body || len(f.answer.head) > 0 // no more than a 100 Continue leaves neither
	return f.answer.whole
}

// sent is called when it was sent.
func (f *http1Follower) sent() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.waits, f.wrote = f.asked || !f.answer.whole, time.Now()
}

// answered says whether a request had an answer.
func (f *http1Follower) answered() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.hasAnswer
}

// idle says whether no request waits. An answer that pauses is taken for a watch, which has no end of its own.
func (f *http1Follower) idle() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return !f.asked && (!f.waits || time.Since(f.wrote) >= maxGoAwayDelay)
}

// http1Answer is one, as far as it has come. That of a HEAD is never whole, as it announces a body that does not come.
type http1Answer struct {
	head    []byte // until it is complete
	body    bool   // the head is
	chunked bool
	left    int64  // bytes of the body still to come, unless it is chunked; less than 0: nobody knows
	end     []byte // the last bytes of what is chunked
	whole   bool
}

const (
	endOfHead = "\r\n\r\n"

	// lastChunk ends an answer in chunks. No member says this within one: JSON and metrics have no carriage return.
	// Where trailers follow it, the answer is not found to be whole.
	lastChunk = "\r\n0\r\n\r\n"

	// maxHTTP1Head bounds what is kept of a head that does not end. Those of etcd have some hundred bytes.
	maxHTTP1Head = 64 << 10
)

func (a *http1Answer) add(b []byte) {
	for !a.body {
		a.head = append(a.head, b...)
		n := bytes.Index(a.head, []byte(endOfHead))
		if n < 0 && len(a.head) <= maxHTTP1Head {
			return
		}
		r, err := http.ReadResponse(bufio.NewReader(bytes.NewReader(a.head)), nil)
		if err != nil { // it is not understood, and so its end is not known
			a.body, a.left, a.head = true, -1, nil
			return
		}
		_ = r.Body.Close()
		a.body = r.StatusCode >= http.StatusOK // what comes before an answer (100 Continue) is a head, and no more
		a.chunked, a.left = len(r.TransferEncoding) > 0, r.ContentLength
		a.end, b, a.head = []byte(endOfHead), a.head[n+len(endOfHead):], nil
	}
	if a.chunked {
		a.end = append(a.end, b[max(0, len(b)-len(lastChunk)):]...)
		a.end = a.end[max(0, len(a.end)-len(lastChunk)):]
		a.whole = string(a.end) == lastChunk
		return
	}
	a.left -= int64(len(b))
	a.whole = a.left == 0
}
