package monitor

import (
	"maps"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/shadow/compare"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// A pendingRequest is a sequence of RPCs to one replica. It is split into steps
// so that the cluster can change between them. A replica has at most one
// pending request, which fails if the replica stops.
type pendingRequest struct {
	steps []requestStep
	conn  *cluster.Conn
}

// A requestStep performs one atomic part of a request. It returns false if it
// is blocked and must be retried later.
type requestStep func() (done bool)

// nonBlockingStep returns a step that calls f and always completes.
func nonBlockingStep(f func()) requestStep {
	return func() bool {
		f()
		return true
	}
}

// A recorder passes responses to evidence in the same way as a Monitor.
type recorder struct {
	*evidence
	clock time.Time
}

func newRecorder() *recorder { return &recorder{evidence: newEvidence()} }

// now returns a later time at each call.
func (r *recorder) now() time.Time {
	r.clock = r.clock.Add(time.Millisecond)
	return r.clock
}

// observe adds a Status response whose request overlapped with no other.
func (r *recorder) observe(s StatusSample) *ledger { return r.addStatus(s, r.now(), r.now()) }

func (r *recorder) listFindings(rule divergence.Rule) []divergence.Finding {
	findings, _ := r.lists[rule].findings(slices.Collect(maps.Values(r.ledgers)))
	return findings
}

// A prober queries a model cluster, and records the responses in order of arrival.
type prober struct {
	*modelCluster
	*randomizer
	*recorder

	// confirming holds the gaps as of confirmingSince. responded holds the
	// processes that have served a later request.
	confirming      map[pair]divergence.Finding
	confirmingSince time.Time
	responded       []*ledger

	delayedProbes []*statusCall // served, but not yet recorded
	keyCheckSteps []func()      // remaining steps of the key comparison in progress
	findings      []divergence.Finding
}

// A statusCall is one Status RPC.
type statusCall struct {
	StatusSample
	requestedAt time.Time
	source      *ledger // set when the response is recorded
}

func (p *prober) startRequest(r *replica, steps ...requestStep) {
	r.request = &pendingRequest{steps: steps, conn: r.conn}
}

// advanceRequest runs the next step of the replica's pending request, if any.
func (p *prober) advanceRequest(r *replica) {
	request := r.request
	if request == nil {
		return
	}
	if !r.isRunning || r.conn != request.conn {
		r.request = nil
		return
	}
	if done := request.steps[0](); !done {
		return
	}

	request.steps = request.steps[1:]
	if len(request.steps) == 0 {
		r.request = nil
	}
}

// statusSteps returns the steps of a Status RPC, of which the last calls receive.
// Like etcd, it reads the revision, the commit index and the applied index
// separately and in that order.
func (p *prober) statusSteps(r *replica, call *statusCall, receive func(*statusCall)) []requestStep {
	return []requestStep{
		nonBlockingStep(func() { call.StatusSample, call.requestedAt = r.status(), p.now() }),
		nonBlockingStep(func() { call.RaftIndex = r.commitIndex }),
		nonBlockingStep(func() { call.AppliedIndex = r.appliedIndex }),
		nonBlockingStep(func() { receive(call) }),
	}
}

// receiveStatus records a Status response, and uses it to confirm the gaps that
// were found before the request was sent.
func (p *prober) receiveStatus(call *statusCall) {
	call.source = p.addStatus(call.StatusSample, call.requestedAt, p.now())
	if call.requestedAt.After(p.confirmingSince) {
		p.responded = append(p.responded, call.source)
	}
	if len(p.confirming) == 0 || len(p.responded) > 2*len(p.replicas) {
		confirmGaps(p.confirming, p.responded)
		p.findings = slices.AppendSeq(p.findings, maps.Values(p.confirming))
		p.confirming, p.confirmingSince, p.responded = maps.Clone(p.gaps), p.now(), nil
	}
}

// These are the types of request that a prober can send.
const (
	requestStatus = iota
	requestProbe  // a Status request whose response may be overtaken by others
	requestLeases
	requestMemberList
	requestLinearizableRead
)

func (p *prober) startRequestOfType(requestType int, r *replica) {
	switch requestType {
	case requestStatus:
		p.startRequest(r, p.statusSteps(r, new(statusCall), p.receiveStatus)...)
	case requestProbe:
		delay := func(call *statusCall) { p.delayedProbes = append(p.delayedProbes, call) }
		p.startRequest(r, p.statusSteps(r, new(statusCall), delay)...)
	case requestLeases:
		p.startListRead(r, divergence.RuleLease)
	case requestMemberList:
		p.startListRead(r, divergence.RuleMembership)
	case requestLinearizableRead:
		if !r.isLearner {
			p.startLinearizableRead(r)
		}
	}
}

// startListRead mirrors [Monitor.readList].
func (p *prober) startListRead(r *replica, rule divergence.Rule) {
	var (
		before, after statusCall
		l             *listing
		canPlace      bool
	)
	serve := nonBlockingStep(func() { l = r.list(rule, before.source) })
	add := nonBlockingStep(func() {
		if l.source != nil && p.ledgers[r.id] == l.source {
			p.lists[rule].add(l)
			canPlace = l.source.trust.isEstablished
		}
	})
	place := nonBlockingStep(func() {
		if canPlace && after.source == l.source {
			p.lists[rule].place(l.source, before.StatusSample, after.StatusSample)
			p.findings = append(p.findings, p.listFindings(rule)...)
		}
	})
	p.startRequest(r, slices.Concat(
		p.statusSteps(r, &before, p.receiveStatus), []requestStep{serve, add},
		p.statusSteps(r, &after, p.receiveStatus), []requestStep{place},
	)...)
}

// list returns the replica's leases or member list.
func (r *replica) list(rule divergence.Rule, source *ledger) *listing {
	if rule == divergence.RuleLease {
		return &listing{source: source, ids: r.store.leaseIDs()}
	}
	l := &listing{source: source, members: r.membership.memberList()}
	for _, member := range l.members {
		l.ids = append(l.ids, uint64(member.ID))
	}
	return l
}

// startLinearizableRead starts a read that blocks until the replica has applied
// the read index. That index may be stale (etcd #20418). It is never below the
// replica's consistent index at startup, because etcd applies the entry with
// which it publishes itself before it serves requests.
func (p *prober) startLinearizableRead(r *replica) {
	readIndex := uint64(len(p.log))
	if isStale := p.IntN(2) == 0; isStale {
		readIndex = r.indexAtStart
	}
	p.startRequest(r, func() bool {
		if r.appliedIndex < readIndex {
			return false
		}
		if l := p.ledgers[r.id]; l != nil && l.latest.Conn == r.conn {
			l.recordLinearizableRead(p.now())
		}
		return true
	})
}

// startKeyCheck queues the steps of a key comparison: read all keys at the given
// revision from each replica in sequence, repeat that, and compare the results.
func (p *prober) startKeyCheck(revision int64) {
	rounds := make([][]compare.Response, 2)
	for i := range rounds {
		for _, r := range p.replicas {
			p.keyCheckSteps = append(p.keyCheckSteps, func() { rounds[i] = append(rounds[i], r.rangeAt(revision)) })
		}
	}
	p.keyCheckSteps = append(p.keyCheckSteps, func() {
		result := compare.Responses(allKeysAt(revision), rounds[0], rounds[1])
		p.findings = append(p.findings, result.Differences...)
	})
}

func allKeysAt(revision int64) compare.Range {
	return compare.Range{Key: []byte("a"), End: []byte("z"), Revision: revision}
}

// rangeAt returns the replica's response to a read of all keys at the given
// revision.
func (r *replica) rangeAt(revision int64) compare.Response {
	if !r.isRunning {
		return compare.Response{MemberID: r.id, Status: compare.Unreachable}
	}
	resp := r.store.rangeAt(revision)
	resp.MemberID, resp.Conn = r.id, r.conn
	return resp
}
