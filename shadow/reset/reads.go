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

// canRenew reports whether w can continue a cache that l has filled during r. The Resetter's lock must be held.
func (c *Conn) canRenew(l read, w Watch, r *reset) bool {
	if !l.at.After(r.beganAt) || !l.keys.Covers(w.Keys) {
		return false
	}

	// Outside the registry, this may be another client with kube-apiserver's options, which reloads in its own way.
	if l.kind != anyCache && w.IsKubernetes {
		return !w.IsInRegistry && w.StartRevision >= l.revision && (c.info.IsHTTP1 || c.wasToldToList(l, r))
	}

	// A watch that starts before a list's revision does not continue that list. Locks, Vitess and Patroni start at
	// it. Some clients of one key, however, continue after its record's own revision.
	if w.StartRevision < l.revision {
		return l.keys.IsSingleKey() && (c.info.IsHTTP1 || c.wasToldToList(l, r))
	}

	// l can still be another goroutine's. Nothing tells that apart while the cluster is idle, or after a rollback,
	// unless the client has been told to list. That error would fail a waiter for a lock, though.
	skipsRevisions := w.StartRevision > l.revision+1 && l.claimant != c && !c.info.IsHTTP1
	isWaiter := l.kind == firstRecord && (w.Keys.IsSingleKey() || w.StartRevision == l.revision)
	isAmbiguous := skipsRevisions || c.mayBeIdleAt(l, r)
	return isWaiter || !isAmbiguous || c.wasToldToList(l, r)
}

// mayBeIdleAt reports whether a drained client could resume its watch from l's revision. Over HTTP/1.1, that is
// ignored, because the error counts as a list.
func (c *Conn) mayBeIdleAt(l read, r *reset) bool {
	return l.revision <= r.resumesUpTo && !c.info.IsHTTP1
}

// wasToldToList reports whether the client had got r's error when it asked for l. Some clients reconnect in order to
// list, so c can take over the error of a closed connection. The Resetter's lock must be held.
func (c *Conn) wasToldToList(l read, r *reset) bool {
	if l.erredAt.After(r.beganAt) {
		return true
	}
	errors := c.client().errors
	for i, e := range errors {
		if e.at.After(r.beganAt) && !e.at.After(l.at) && e.keys.Overlaps(l.keys) && c.isAvailable(e) {
			errors[i].claimant = c
			return true
		}
	}
	return false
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

// A clientLog holds what is known about a client beyond one connection.
type clientLog struct {
	// reads is used over HTTP/1.1, where a client lists and watches on different connections.
	reads readLog
	// errors has the keys and the time of each watch that has got the error, claimed by its connection.
	errors readLog
}

// client returns the log of c's client. The Resetter's lock must be held.
func (c *Conn) client() *clientLog {
	log, ok := c.resetter.clients.Get(c.info.Client)
	if !ok {
		log = new(clientLog)
		c.resetter.clients.Add(c.info.Client, log)
	}
	return log
}

// log returns the reads that can excuse c's watches. The Resetter's lock must be held.
func (c *Conn) log() *readLog {
	if c.info.IsHTTP1 {
		return &c.client().reads
	}
	return &c.reads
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
		isNoWorse := old.keys.Covers(l.keys) && (old.kind == anyCache || old.kind == l.kind)
		// Without an error, a later revision can excuse a watch that the old one cannot.
		isSettled := old.revision == l.revision || old.erredAt.After(latest.beganAt) || c.info.IsHTTP1
		return isNoWorse && isSettled && old.revision <= l.revision && old.erredAt.Equal(l.erredAt) &&
			old.at.After(latest.beganAt) && c.isAvailable(old)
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
		if c.isAvailable(l) && c.canRenew(l, w, r) {
			log[i].claimant = c
			return true
		}
	}
	return false
}
