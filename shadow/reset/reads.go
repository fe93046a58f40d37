package reset

// This file decides whether a client has listed again, which excuses its watch.

import (
	"cmp"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/pkg/keyspan"
	"github.com/etcd-parallax/parallax/shadow/internal/decode"
)

// A read is a Range or RangeStream that has asked for more than a count, and has been answered.
type read struct {
	keys keyspan.Span
	kind readKind
	// revision is the one whose records the read has returned.
	revision int64
	// at is when the client asked, and erredAt is when its connection had last got a reset's error by then.
	at, erredAt time.Time
	// claimant is the last connection that the read has excused, or nil.
	claimant *Conn
}

// A readKind says which caches a read can fill.
type readKind int

const (
	// anyCache is an ordinary list or get.
	anyCache readKind = iota
	// notKubernetes asks only for keys, or for the past. kube-apiserver does that for its own clients and to learn
	// the size of its objects, but begins to fill its cache with the present records.
	notKubernetes
	// firstRecord asks for one record of a range. That is all that a waiter for a lock or a leader reads.
	firstRecord
)

// A readCall consumes a read during a reset.
type readCall struct {
	decode.IgnoreResponses
	conn *Conn
	read *read // nil unless the request has arrived, and counts
}

func (*readCall) WantsRequest() bool { return true }

func (c *readCall) OnRequest(r decode.Request) {
	request, ok := r.Message.(*pb.RangeRequest)
	if !ok || request.GetCountOnly() {
		return
	}

	c.read = &read{keys: r.Keys(), revision: max(0, request.GetRevision()), at: time.Now(), erredAt: c.conn.lastError()}
	switch {
	case request.GetLimit() == 1 && len(request.GetRangeEnd()) > 0:
		c.read.kind = firstRecord
	case request.GetKeysOnly() || request.GetRevision() > 0:
		c.read.kind = notKubernetes
	}
}

func (c *readCall) OnResponse(response decode.Response) {
	// Only the last message of a RangeStream has a header.
	if c.read != nil && response.Header.Revision > 0 {
		c.read.revision = cmp.Or(c.read.revision, response.Header.Revision)
		c.conn.onRead(*c.read)
	}
}

// canRenew reports whether w can continue a cache that l has filled during r.
func (c *Conn) canRenew(l read, w Watch, r *reset) bool {
	// A watch that starts before a list's revision does not continue that list. Locks, Vitess and Patroni start at it.
	fits := l.keys.Covers(w.Keys) && w.StartRevision >= l.revision && (l.kind == anyCache || !w.IsKubernetes)

	// An error would fail a waiter for a lock, and would end an HTTP/1.1 connection.
	isWaiter := l.kind == firstRecord && (w.Keys.IsSingleKey() || w.StartRevision == l.revision)
	return fits && l.at.After(r.beganAt) && (isWaiter || c.info.IsHTTP1 || !r.doubts(l))
}

// doubts reports whether a drained client's resumed watch could pass for one that continues l, although l is another
// goroutine's. Nothing tells them apart while the cluster is idle, unless the client has been told to list.
func (r *reset) doubts(l read) bool {
	return l.revision <= r.resumesUpTo && !l.erredAt.After(r.beganAt)
}

// maxReads limits the length of a readLog.
const maxReads = 256

// A readLog holds the reads of a client during a reset, oldest first.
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

// isAvailable reports whether no other open connection than c has claimed l. The Resetter's lock must be held.
func (c *Conn) isAvailable(l read) bool { return l.claimant == c || !c.resetter.conns[l.claimant] }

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

func (c *Conn) onRead(l read) {
	c.resetter.mu.Lock()
	defer c.resetter.mu.Unlock()
	if len(c.resetter.resets) == 0 {
		return
	}

	// Skip a read that adds nothing, such as the second page of a list.
	latest := c.resetter.resets[len(c.resetter.resets)-1]
	isAsGood := func(old read) bool {
		isNoWorse := old.keys.Covers(l.keys) && old.revision <= l.revision &&
			(old.kind == anyCache || old.kind == l.kind)
		return isNoWorse && old.at.After(latest.beganAt) && !latest.doubts(old) && c.isAvailable(old)
	}
	if log := c.log(); !slices.ContainsFunc(*log, isAsGood) {
		log.add(l)
	}
}

// isExcused reports whether a read during r excuses w, and if so, reserves the latest such read for c. The
// Resetter's lock must be held.
func (c *Conn) isExcused(w Watch, r *reset) bool {
	log := *c.log()
	for i, l := range slices.Backward(log) {
		if c.canRenew(l, w, r) && c.isAvailable(l) {
			log[i].claimant = c
			return true
		}
	}
	return false
}
