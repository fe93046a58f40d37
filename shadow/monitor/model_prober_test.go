package monitor

import (
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/kvcheck"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A pendingRequest is a sequence of RPCs to one replica. It is split into steps
// so that the cluster can change between them. A replica has at most one
// pending request, which fails if the replica stops.
type pendingRequest struct {
	steps     []requestStep
	onFailure func()
	epoch     uint64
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

// A prober queries a model cluster in the same way as a Monitor, and passes the
// responses to the checkers in order of arrival.
type prober struct {
	*modelCluster
	*randomizer
	now time.Time

	revisionChecker   RevisionChecker
	leaseChecker      LeaseChecker
	membershipChecker MembershipChecker

	numStatuses  int // number of Status responses received so far
	unconfirmed  []*unconfirmedViolation
	latestStatus map[quorum.MemberID]StatusSample // by member ID

	// These fields describe the current round of the membership check.
	memberListSamples  []MemberListSample
	roundMinIndex      uint64 // highest commit index seen before the round
	pendingMemberLists int    // number of replicas that have not yet responded

	keyCheckSteps  []func() // remaining steps of the key check in progress
	divergences    []verify.Finding
	keyDifferences []verify.Finding
}

// An unconfirmedViolation is a revision mismatch that is waiting for another
// Status response from each of its two members.
type unconfirmedViolation struct {
	violation                 RevisionMismatch
	foundAtStatus             int // value of prober.numStatuses when it was found
	aheadStatus, behindStatus *StatusSample
}

const maxUnconfirmedViolations = 20

func newProber(c *modelCluster, rng *randomizer) *prober {
	return &prober{
		modelCluster: c,
		randomizer:   rng,
		now:          time.Unix(0, 0),
		latestStatus: make(map[quorum.MemberID]StatusSample),
	}
}

func (p *prober) startRequest(r *replica, onFailure func(), steps ...requestStep) {
	r.request = &pendingRequest{steps: steps, onFailure: onFailure, epoch: r.epoch}
}

// advanceRequest runs the next step of the replica's pending request, if any.
func (p *prober) advanceRequest(r *replica) {
	request := r.request
	if request == nil {
		return
	}
	if !r.isRunning || r.epoch != request.epoch {
		r.abortRequest()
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

// statusSteps returns the steps of a Status RPC that stores its response in s.
// Like etcd, it reads the revision, the commit index and the applied index
// separately and in that order.
func (p *prober) statusSteps(r *replica, s *StatusSample) []requestStep {
	var sentAtStatus int
	return []requestStep{
		nonBlockingStep(func() {
			sentAtStatus = p.numStatuses
			*s = StatusSample{MemberID: r.id, Epoch: r.epoch, LeaderID: 1, RaftTerm: 2, IsLearner: r.isLearner}
			s.Revision = r.store.revision
		}),
		nonBlockingStep(func() { s.RaftIndex = r.commitIndex }),
		nonBlockingStep(func() { s.AppliedIndex = r.appliedIndex }),
		nonBlockingStep(func() { p.receiveStatus(*s, sentAtStatus) }),
	}
}

// receiveStatus passes a Status response to the revision checker, and uses it
// to confirm violations that were found before the request was sent.
// sentAtStatus is the number of responses that had been received at that time.
func (p *prober) receiveStatus(s StatusSample, sentAtStatus int) {
	p.numStatuses++
	p.latestStatus[s.MemberID] = s

	for _, u := range p.unconfirmed {
		if sentAtStatus < u.foundAtStatus {
			continue
		}
		switch {
		case u.aheadStatus == nil && s.MemberID == u.violation.AheadID:
			u.aheadStatus = &s
		case u.behindStatus == nil && s.MemberID == u.violation.BehindID:
			u.behindStatus = &s
		}
	}

	for _, v := range p.revisionChecker.Observe(s) {
		if len(p.unconfirmed) < maxUnconfirmedViolations {
			p.unconfirmed = append(p.unconfirmed, &unconfirmedViolation{violation: v, foundAtStatus: p.numStatuses})
		}
	}

	p.unconfirmed = slices.DeleteFunc(p.unconfirmed, func(u *unconfirmedViolation) bool {
		if u.aheadStatus == nil || u.behindStatus == nil {
			return false
		}
		if d, ok := p.revisionChecker.ConfirmMismatch(u.violation, *u.aheadStatus, *u.behindStatus); ok {
			p.divergences = append(p.divergences, d)
		}
		return true
	})
}

// These are the types of request that a prober can send.
const (
	requestStatus = iota
	requestStatusBurst
	requestLeases
	requestMemberLists
	requestLinearizableRead
)

func (p *prober) startRequestOfType(requestType int, r *replica) {
	switch requestType {
	case requestStatus:
		p.startRequest(r, func() {}, p.statusSteps(r, new(StatusSample))...)
	case requestStatusBurst:
		steps := slices.Concat(p.statusSteps(r, new(StatusSample)), p.statusSteps(r, new(StatusSample)))
		p.startRequest(r, func() {}, steps...)
	case requestLeases:
		p.startLeaseRead(r)
	case requestMemberLists:
		p.startMembershipRound()
	case requestLinearizableRead:
		if !r.isLearner {
			p.startLinearizableRead(r)
		}
	}
}

func (p *prober) startLeaseRead(r *replica) {
	var before, after StatusSample
	var leaseIDs []int64

	steps := p.statusSteps(r, &before)
	steps = append(steps, nonBlockingStep(func() { leaseIDs = r.store.leaseIDs() }))
	steps = append(steps, p.statusSteps(r, &after)...)
	steps = append(steps, nonBlockingStep(func() {
		p.divergences = append(p.divergences, p.leaseChecker.Observe(LeaseSample{
			MemberID:           r.id,
			Epoch:              r.epoch,
			CommitIndexTrusted: p.revisionChecker.CommitIndexTrusted(r.id, r.epoch),
			AppliedBefore:      before.AppliedIndex,
			LeaseIDs:           leaseIDs,
			Revision:           after.Revision,
			CommittedAfter:     after.RaftIndex,
		})...)
	}))
	p.startRequest(r, func() {}, steps...)
}

// startMembershipRound requests the member list from all idle replicas
// concurrently, unless a round is already in progress.
func (p *prober) startMembershipRound() {
	if p.pendingMemberLists > 0 {
		return
	}
	p.memberListSamples = nil
	p.roundMinIndex = 0
	for _, r := range p.replicas {
		if s := p.latestStatus[r.id]; s.Epoch == r.epoch {
			p.roundMinIndex = max(p.roundMinIndex, s.RaftIndex)
		}
	}

	for _, r := range p.replicas {
		if !r.isRunning || r.request != nil {
			continue
		}
		p.pendingMemberLists++
		var before, after StatusSample
		var members []MemberInfo

		steps := p.statusSteps(r, &before)
		steps = append(steps, nonBlockingStep(func() { members = r.membership.memberList() }))
		steps = append(steps, p.statusSteps(r, &after)...)
		steps = append(steps, nonBlockingStep(func() {
			p.memberListSamples = append(p.memberListSamples, MemberListSample{
				MemberID:           r.id,
				Epoch:              r.epoch,
				CommitIndexTrusted: p.revisionChecker.CommitIndexTrusted(r.id, r.epoch),
				AppliedBefore:      before.AppliedIndex,
				Members:            members,
				Revision:           after.Revision,
				CommittedAfter:     after.RaftIndex,
			})
			p.finishMemberListRequest()
		}))
		p.startRequest(r, p.finishMemberListRequest, steps...)
	}
}

// finishMemberListRequest counts a member list request as completed or failed.
// After the last one of a round, it passes the samples to the checker.
func (p *prober) finishMemberListRequest() {
	p.pendingMemberLists--
	if p.pendingMemberLists == 0 {
		p.divergences = append(p.divergences, p.membershipChecker.Observe(p.memberListSamples, p.roundMinIndex)...)
	}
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
	p.startRequest(r, func() {}, func() bool {
		if r.appliedIndex < readIndex {
			return false
		}
		p.revisionChecker.ObserveLinearizableRead(r.id, r.epoch)
		return true
	})
}

// startKeyCheck queues the steps of a key check: read all keys at the given
// revision from each replica in sequence, repeat that, and compare the results.
func (p *prober) startKeyCheck(revision int64) {
	rounds := make([][]kvcheck.Response, 2)
	for i := range rounds {
		for _, r := range p.replicas {
			p.keyCheckSteps = append(p.keyCheckSteps, func() { rounds[i] = append(rounds[i], r.rangeAt(revision)) })
		}
	}
	p.keyCheckSteps = append(p.keyCheckSteps, func() {
		result := kvcheck.CompareResponses(allKeysAt(revision), rounds[0], rounds[1])
		p.keyDifferences = append(p.keyDifferences, result.Differences...)
	})
}

func allKeysAt(revision int64) kvcheck.Range {
	return kvcheck.Range{Key: []byte("a"), End: []byte("z"), Revision: revision}
}

// rangeAt returns the replica's response to a read of all keys at the given
// revision.
func (r *replica) rangeAt(revision int64) kvcheck.Response {
	if !r.isRunning {
		return kvcheck.Response{MemberID: r.id, Status: kvcheck.Unreachable}
	}
	resp := r.store.rangeAt(revision)
	resp.MemberID, resp.Epoch = r.id, r.epoch
	return resp
}
