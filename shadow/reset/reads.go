package reset

// This file decides whether a client has listed again, which excuses its watch.

import (
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/pkg/keyspan"
	"github.com/etcd-parallax/parallax/shadow/internal/decode"
)

// A read is a Range or RangeStream that asks for more than a count.
type read struct {
	keys keyspan.Span
	// isPeek is set if the request asks only for keys, or for only one record of a range.
	isPeek bool
	at     time.Time
	// claimant is the last connection that the read has excused, or nil.
	claimant *Conn
}

// A readCall consumes a read during a reset.
type readCall struct {
	decode.IgnoreResponses
	conn *Conn
}

func (readCall) WantsRequest() bool { return true }

func (c readCall) OnRequest(r decode.Request) {
	request, ok := r.Message.(*pb.RangeRequest)
	if ok && !request.GetCountOnly() {
		isFirstOfRange := request.GetLimit() == 1 && len(request.GetRangeEnd()) > 0
		c.conn.onRead(read{keys: r.Keys(), isPeek: request.GetKeysOnly() || isFirstOfRange, at: time.Now()})
	}
}

// maxReads limits the length of a readLog.
const maxReads = 256

// A readLog holds the reads that a client has asked for during a reset, oldest first.
//
// A read excuses the watches of one connection at a time. That matters over HTTP/1.1, where the processes
// of a host share a log: the list of one APISIX worker renews no other worker's cache.
type readLog []read

func (l *readLog) add(r read) {
	if len(*l) >= maxReads {
		// Forget a get before a list. Many gets can arrive between a long list and its watch.
		i := max(0, slices.IndexFunc(*l, func(old read) bool { return old.keys.IsSingleKey() }))
		*l = slices.Delete(*l, i, i+1)
	}
	*l = append(*l, r)
}

// find returns the latest read during r that has asked for at least as much as needed does, or nil. It skips the
// reads that another open connection than c has claimed.
func (l readLog) find(needed read, r *reset, c *Conn) *read {
	for i, candidate := range slices.Backward(l) {
		covers := candidate.keys.Covers(needed.keys) && (!candidate.isPeek || needed.isPeek)
		isClaimed := candidate.claimant != c && c.resetter.conns[candidate.claimant]
		if covers && candidate.at.After(r.beganAt) && !isClaimed {
			return &l[i]
		}
	}
	return nil
}

// log returns the reads of c's client. The Resetter's lock must be held.
func (c *Conn) log() *readLog {
	if !c.info.IsHTTP1 {
		return &c.reads
	}
	log, ok := c.resetter.gatewayReads.Get(c.info.Client)
	if !ok {
		log = new(readLog)
		c.resetter.gatewayReads.Add(c.info.Client, log)
	}
	return log
}

func (c *Conn) onRead(r read) {
	c.resetter.mu.Lock()
	defer c.resetter.mu.Unlock()

	// Skip a read that adds nothing, such as the second page of a list.
	if resets := c.resetter.resets; len(resets) > 0 && c.log().find(r, resets[len(resets)-1], c) == nil {
		c.log().add(r)
	}
}

// isExcused reports whether a read during r excuses w, and if so, reserves that read for c. The Resetter's lock must
// be held.
func (c *Conn) isExcused(w Watch, r *reset) bool {
	// A peek is all that a waiter for a lock reads before it watches. kube-apiserver, however, peeks to
	// learn the revision and the size of its objects, which renews no cache.
	found := c.log().find(read{keys: w.Keys, isPeek: !w.IsKubernetes}, r, c)
	if found != nil {
		found.claimant = c
	}
	return found != nil
}
