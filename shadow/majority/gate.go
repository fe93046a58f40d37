package majority

import (
	"slices"
	"strings"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/config/endpoint"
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
// None of its methods waits for I/O. Only the goroutine that shows it the responses may ask
// for the decisions.
type Gate struct {
	watcher  *Watcher
	endpoint endpoint.Endpoint
	// header is that of the latest complete response, or zero.
	header  pb.ResponseHeader
	held    responses
	records recordWait
	// watchConn is the last connection of the member's watch that was alive at a decision.
	watchConn *cluster.Conn
	// bufferedBytes is what the decoders of its calls hold.
	bufferedBytes atomic.Int64
}

// responses describes those that await a decision.
type responses struct {
	count     int64
	hasWrite  bool
	span      span
	clusterID uint64
	memberID  quorum.MemberID
}

// NewGate returns the Gate for a new connection to ep.
func (w *Watcher) NewGate(ep endpoint.Endpoint) *Gate {
	return &Gate{watcher: w, endpoint: ep, records: recordWait{watcher: w}}
}

// Poll returns nil if the responses so far may be relayed. Otherwise, it returns a channel
// that is closed when that may have changed.
func (g *Gate) Poll() <-chan struct{} {
	if g.held.count == 0 && g.records.isIdle() {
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
	// The records come second, because the watches then confirm most of them.
	if changed := g.records.poll(s, g.member(s)); changed != nil {
		return changed
	}
	g.finish(s, result)
	return nil
}

// Expire ends the wait, and reports whether the responses may be relayed. If nobody has
// vouched for them or disputed them, later ones do not wait until a majority has caught up.
func (g *Gate) Expire() bool {
	s := g.watcher.latest.Load()
	result, v := g.decide(s)
	if result == silent {
		v.unprotectedUpTo.Store(g.held.span.last)
	}
	if g.records.isDisputed(s) {
		result = disputed
	}
	g.records.expire()
	g.finish(s, result)
	return result != disputed
}

// Discard ends the wait because the connection was closed, as by a drain. The responses
// count as withheld if they are disputed.
func (g *Gate) Discard() {
	s := g.watcher.latest.Load()
	if result, _ := g.decide(s); result == disputed || g.records.isDisputed(s) {
		g.finish(s, disputed)
	}
}

// member returns the member whose records may be verified, or nil.
func (g *Gate) member(s *snapshot) *cluster.Member {
	view := g.watcher.cfg.Members.View()
	switch {
	case g.watcher.cfg.Guard.IsPaused() || view.ClusterID != s.clusterID:
		return nil
	case g.header.GetMemberId() == 0:
		return view.MemberAt(g.endpoint)
	case g.header.GetClusterId() != s.clusterID:
		return nil
	}
	return view.Member(quorum.MemberID(g.header.GetMemberId()))
}

// decide returns the verdict on the changes that the held responses reveal, and their member.
func (g *Gate) decide(s *snapshot) (verdict, *voter) {
	v := s.byID[g.held.memberID]
	switch {
	case g.held.count == 0:
		return agreed, v
	case g.watcher.cfg.Guard.IsPaused():
		return agreedTooLate, v
	case v == nil || g.held.clusterID != s.clusterID:
		return silent, g.watcher.nonVoters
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

// finish counts each response once, with the worse of the results for its changes and records.
func (g *Gate) finish(s *snapshot, result verdict) {
	w := g.watcher
	switch result {
	case agreed:
		remaining := g.held.count
		for _, m := range g.records.ended {
			if m.gap != noGap && s.tie != TieOverData {
				w.unverified[m.gap].Add(1)
				remaining--
			}
		}
		if s.tie == TieOverData {
			w.unverified[gapTie].Add(remaining)
		} else {
			w.protected.Add(remaining)
		}
	case disputed:
		w.withheld.Add(max(g.held.count, 1)) // an incomplete response is not held yet
	default:
		w.countUnprotected(g.held.count, g.held.hasWrite)
	}
	g.held = responses{}
	g.records.ended = nil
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
	c := &call{
		gate: g, method: method, atStart: g.watcher.latest.Load(),
		isWrite: isWrite, isNested: method == pb.KV_RangeStream_FullMethodName,
	}
	if showsRecords(method) {
		c.decoder = &decoder{method: method, emit: c.addClaim}
	}
	if c.isNested {
		c.locate()
	}
	return c
}

// maxHeaderEnd is the offset by which a header of four varints has ended, even if nested.
const maxHeaderEnd = 56

// A call decodes the header of each response, which etcd encodes first, and its claims.
type call struct {
	gate              *Gate
	method            string
	atStart           *snapshot
	prefix            [maxHeaderEnd]byte
	prefixLen         int
	isWrite, isNested bool
	// origin stands for the header that only the last message of a RangeStream has. Its
	// revision is zero if the member is unknown.
	origin *pb.ResponseHeader

	// decoder is nil if the responses show no records, or if it was dropped because of gap.
	decoder *decoder
	gap     gap
	// verifyUntil is zero unless the client's deadline limits the verification.
	verifyUntil time.Time
	// bufferedBytes is the call's share of the Gate's.
	bufferedBytes int64
	// message is nil until the current response has made a claim.
	message *message
}

// locate sets c.origin, with a revision that the member had before it got the request.
func (c *call) locate() {
	view := c.gate.watcher.cfg.Members.View()
	c.origin = &pb.ResponseHeader{ClusterId: view.ClusterID}
	if m := view.MemberAt(c.gate.endpoint); m != nil {
		c.origin.MemberId = uint64(m.ID)
		c.origin.Revision = m.LastProbe().Status.GetHeader().GetRevision()
		if v := c.atStart.byID[m.ID]; v != nil {
			c.origin.Revision = max(c.origin.Revision, v.recent.Load().reached())
		}
	}
	c.decoder.minRevision = c.origin.Revision
}

func (c *call) addClaim(claim claim) {
	if c.message == nil {
		c.message = new(message)
	}
	c.gate.records.claims = append(c.gate.records.claims, pendingClaim{claim, c.message})
}

func (c *call) RequestData(data []byte, _ int, isLast bool) bool {
	if c.decoder != nil {
		c.checkDecoder(c.decoder.addRequest(data, isLast))
	}
	return true
}

// checkDecoder drops the decoder if its input is invalid, or needs too much memory.
func (c *call) checkDecoder(isValid bool) {
	if !isValid || !c.reserve(int64(c.decoder.size())) {
		c.dropDecoder(gapUnverifiable)
	}
}

func (c *call) dropDecoder(reason gap) {
	c.decoder = nil
	c.gap = reason
	c.reserve(0)
}

// SetTimeout implements tap.TimeoutInspector. Verifying makes a list several times as expensive,
// so on overloaded members, it has to leave most of the time to the list itself.
func (c *call) SetTimeout(timeout time.Duration) {
	if timeout > 0 && c.method != pb.Watch_Watch_FullMethodName {
		c.verifyUntil = time.Now().Add(max(timeout/timeoutDivisor, overloadTime))
	}
}

// reserve changes the memory of c, and reports whether that is within the limits.
func (c *call) reserve(size int64) bool {
	growth := size - c.bufferedBytes
	c.bufferedBytes = size
	onConn := c.gate.bufferedBytes.Add(growth)
	total := c.gate.watcher.bufferedBytes.Add(growth)
	return growth <= 0 || onConn <= reservedBytes || (onConn <= maxConnBytes && total <= maxTotalBytes)
}

func (c *call) ResponseData(data []byte, size int, isLast bool) bool {
	c.prefixLen += copy(c.prefix[c.prefixLen:], data)
	// A short response costs little, and waits only for the peers.
	isOverdue := size > partBytes && !c.verifyUntil.IsZero() && time.Now().After(c.verifyUntil)
	if c.decoder != nil && isOverdue {
		c.dropDecoder(gapSlow)
	}
	if c.decoder != nil {
		c.checkDecoder(c.decoder.addResponse(data, isLast))
	}
	if isLast { // a client cannot use a part of a message
		c.endMessage()
	}
	return true
}

func (c *call) endMessage() {
	g := c.gate
	encoded := firstField(c.prefix[:c.prefixLen])
	if c.isNested {
		encoded = firstField(encoded)
	}
	c.prefixLen = 0
	ended := c.message
	c.message = nil
	if c.gap != noGap {
		ended = &message{gap: c.gap}
	}
	if c.gap != noGap && c.method == pb.Watch_Watch_FullMethodName { // the next message starts anew
		c.decoder = &decoder{method: c.method, emit: c.addClaim}
		c.gap = noGap
	}

	switch {
	case proto.Unmarshal(encoded, &g.header) == nil && g.header.GetRevision() > 0:
		g.held.add(&g.header, c.isWrite && !c.precedesRequest(&g.header))
	case c.isNested && ended != nil && c.origin.GetRevision() > 0:
		g.held.add(c.origin, false)
	case c.isWrite || ended != nil: // other messages, such as the cancellation of a watch, need no revision
		g.watcher.countUnprotected(1, c.isWrite)
		return
	default:
		return
	}
	if ended != nil {
		g.records.ended = append(g.records.ended, ended)
	}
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
	c.reserve(0)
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
