package majority

import (
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/sampler"
)

// isWriteByMethod holds the methods whose responses can reveal a change of keys, and whether
// they can make one.
var isWriteByMethod = map[string]bool{
	pb.KV_Put_FullMethodName:            true,
	pb.KV_Txn_FullMethodName:            true,
	pb.KV_DeleteRange_FullMethodName:    true,
	pb.Lease_LeaseRevoke_FullMethodName: true,
	"/v3lockpb.Lock/Lock":               true,
	"/v3lockpb.Lock/Unlock":             true,
	"/v3electionpb.Election/Campaign":   true,
	"/v3electionpb.Election/Proclaim":   true,
	"/v3electionpb.Election/Resign":     true,
	"/v3electionpb.Election/Leader":     false,
	"/v3electionpb.Election/Observe":    false,
	pb.KV_Range_FullMethodName:          false,
	pb.KV_RangeStream_FullMethodName:    false,
	pb.Watch_Watch_FullMethodName:       false,
}

// A Gate decides on the responses of one client connection, and implements proxy.Gate.
// None of its methods blocks or takes a lock. Only the goroutine that shows it the
// responses may ask for the decisions.
type Gate struct {
	watcher *Watcher
	header  pb.ResponseHeader // reused for decoding
	held    responses
	// watchConn is the last connection of the member's watch that was alive at a decision.
	watchConn *cluster.Conn
}

// responses describes those that await a decision.
type responses struct {
	count     int64
	hasWrite  bool
	span      span
	clusterID uint64
	memberID  quorum.MemberID
}

// NewGate returns the Gate for a new connection.
func (w *Watcher) NewGate() *Gate { return &Gate{watcher: w} }

// Poll returns nil if the responses so far may be relayed. Otherwise, it returns a channel
// that is closed when that may have changed.
func (g *Gate) Poll() <-chan struct{} {
	if g.held.count == 0 {
		return nil
	}
	s := g.watcher.latest.Load()
	result, v := g.decide(s)
	if result == silent {
		if latest := v.unprotectedUpTo.Load(); latest > 0 {
			v.unprotectedUpTo.CompareAndSwap(latest, g.held.span.last)
			result = agreedTooLate
		}
	}
	if result.mustWait() {
		return s.replaced
	}
	g.finish(result)
	return nil
}

// Expire ends the wait, and reports whether the responses may be relayed. If nobody has
// vouched for them or disputed them, later ones do not wait until a majority has caught up.
func (g *Gate) Expire() bool {
	result, v := g.decide(g.watcher.latest.Load())
	if result == silent {
		v.unprotectedUpTo.Store(g.held.span.last)
	}
	g.finish(result)
	return result != disputed
}

// Discard ends the wait because the connection was closed, as by a drain. The responses
// count as withheld if they are disputed.
func (g *Gate) Discard() {
	if result, _ := g.decide(g.watcher.latest.Load()); result == disputed {
		g.finish(result)
	}
}

// decide returns the verdict on the held responses, and their member.
func (g *Gate) decide(s *snapshot) (verdict, *voter) {
	v := s.byID[g.held.memberID]
	switch {
	case g.watcher.cfg.Guard.IsPaused():
		return agreedTooLate, v
	case v == nil || g.held.clusterID != s.clusterID:
		return silent, &g.watcher.nonVoters
	}
	result := s.decide(g.held.memberID, g.held.span, time.Now())
	switch conn := v.conn.Load(); {
	case conn.Alive():
		g.watchConn = conn
	case conn == nil || len(s.voters) == 1 || result == disputed:
	case conn == g.watchConn:
		result = agreedTooLate // the member is stopping, and a wait would delay the failover
	default:
		result = silent // the watch of an earlier process says nothing about this one
	}
	return result, v
}

func (g *Gate) finish(result verdict) {
	switch result {
	case agreed:
		g.watcher.protected.Add(g.held.count)
	case disputed:
		g.watcher.withheld.Add(g.held.count)
	default:
		g.watcher.countUnprotected(g.held.count, g.held.hasWrite)
	}
	g.held = responses{}
}

func (w *Watcher) countUnprotected(count int64, hasWrite bool) {
	w.unprotected.Add(count)
	if hasWrite {
		w.unprotectedWriteAt.Store(new(time.Now()))
	}
}

// StartCall is a tap.Inspector.
func (g *Gate) StartCall(method string) sampler.CallInspector {
	isWrite, isHeld := isWriteByMethod[method]
	if !isHeld {
		// With TLS, the JSON gateway is also served over HTTP/2.
		if strings.HasPrefix(method, "/v3/") || strings.HasPrefix(method, "/v3beta/") {
			g.watcher.countUnprotected(1, true)
		}
		return nil
	}
	return &call{
		gate: g, atStart: g.watcher.latest.Load(),
		isWrite: isWrite, isNested: method == pb.KV_RangeStream_FullMethodName,
	}
}

// maxHeaderEnd is the offset by which a header of four varints has ended, even if nested.
const maxHeaderEnd = 56

// A call decodes the header of each response, which etcd encodes first.
type call struct {
	gate              *Gate
	atStart           *snapshot
	prefix            [maxHeaderEnd]byte
	prefixLen         int
	isWrite, isNested bool
}

func (*call) RequestData([]byte, int, bool) bool { return true }

func (c *call) ResponseData(data []byte, _ int, isLast bool) bool {
	c.prefixLen += copy(c.prefix[c.prefixLen:], data)
	if !isLast {
		return true // a client cannot use a part of a message
	}
	encoded := firstField(c.prefix[:c.prefixLen])
	if c.isNested {
		encoded = firstField(encoded)
	}
	c.prefixLen = 0

	switch g := c.gate; {
	case proto.Unmarshal(encoded, &g.header) == nil && g.header.GetRevision() > 0:
		g.held.add(&g.header, c.isWrite && !c.precedesRequest(&g.header))
	case c.isWrite: // other messages, such as the cancellation of a watch, need no revision
		g.watcher.countUnprotected(1, true)
	}
	return true
}

// precedesRequest reports whether the member had the revision of a response before it got
// the request, which therefore changed nothing.
func (c *call) precedesRequest(header *pb.ResponseHeader) bool {
	v := c.atStart.byID[quorum.MemberID(header.GetMemberId())]
	if v == nil || !v.conn.Load().Alive() || header.GetClusterId() != c.atStart.clusterID {
		return false // the revisions may be those of another log
	}
	return slices.ContainsFunc(c.atStart.pairs, func(p comparison) bool {
		_, ok := p.other(quorum.MemberID(header.GetMemberId()))
		return ok && p.hasReached(header.GetRevision())
	})
}

// End counts a call that goes on without being decoded, for example a compressed one.
func (c *call) End(code int, wasInterrupted bool) {
	if wasInterrupted && code < 0 {
		c.gate.watcher.countUnprotected(1, c.isWrite)
	}
}

func (r *responses) add(header *pb.ResponseHeader, isWrite bool) {
	s := span{header.GetRevision(), header.GetRevision()}
	if isWrite {
		s.after--
	}
	if r.count > 0 {
		s = span{min(s.after, r.span.after), max(s.last, r.span.last)}
	}
	r.count++
	r.span, r.hasWrite = s, r.hasWrite || isWrite
	r.clusterID = header.GetClusterId()
	r.memberID = quorum.MemberID(header.GetMemberId())
}

// firstField returns as much of field 1 as the start of a message contains, or nil if the
// message starts with something else.
func firstField(b []byte) []byte {
	number, wireType, tagLen := protowire.ConsumeTag(b)
	if tagLen < 0 || number != 1 || wireType != protowire.BytesType {
		return nil
	}
	size, sizeLen := protowire.ConsumeVarint(b[tagLen:])
	if sizeLen < 0 {
		return nil
	}
	b = b[tagLen+sizeLen:]
	return b[:min(size, uint64(len(b)))]
}
