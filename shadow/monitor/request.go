package monitor

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// queryMembers calls query concurrently for each member that the rule is not
// currently skipping. It holds the member's request slot during the call, so
// that the requests do not overlap with those of Parallax's other checks. It
// returns the successful results in the order of members.
func queryMembers[T any](
	ctx context.Context, m *Monitor, members []*cluster.Member, rule verify.Rule, query func(*cluster.Member) (T, bool),
) []T {
	results := make([]*T, len(members))
	var wg sync.WaitGroup
	for i, member := range members {
		if m.shouldSkip(rule, member) {
			continue
		}
		wg.Go(func() {
			m.cfg.Guard.RunWithRecover(func() {
				slotCtx, cancel := context.WithTimeout(ctx, requestSlotTimeout)
				defer cancel()
				release, err := member.AcquireRequestSlot(slotCtx)
				if err != nil {
					return
				}
				defer release()

				if result, ok := query(member); ok {
					results[i] = &result
				}
			})
		})
	}
	wg.Wait()

	var succeeded []T
	for _, result := range results {
		if result != nil {
			succeeded = append(succeeded, *result)
		}
	}
	return succeeded
}

// queryMember is like [queryMembers] for a single member.
func queryMember[T any](
	ctx context.Context, m *Monitor, member *cluster.Member, rule verify.Rule, query func(*cluster.Member) (T, bool),
) (result T, ok bool) {
	if results := queryMembers(ctx, m, []*cluster.Member{member}, rule, query); results != nil {
		return results[0], true
	}
	return result, false
}

// sendRequest sends one RPC to a member, whose request slot the caller must
// hold. ok reports whether the RPC succeeded, came from the expected member and
// was completed within one connection epoch.
//
// The RPC is counted in the metrics of rule. Its outcome determines whether
// dependentRule, the rule that cannot run without this RPC, covers the member.
// dependentRule is RuleRevision for every Status RPC, and empty for an optional
// RPC.
func sendRequest[T any](
	ctx context.Context, m *Monitor, member *cluster.Member, rule, dependentRule verify.Rule,
	rpc func(*cluster.Member, context.Context) cluster.Response[T],
) (resp cluster.Response[T], ok bool) {
	if m.cfg.Guard.IsPaused() || ctx.Err() != nil {
		return resp, false
	}

	timeout := cmp.Or(m.cfg.RequestTimeout, defaultRequestTimeout)
	if dependentRule == verify.RuleLease {
		timeout = max(timeout, leaseListTimeout)
	}
	rpcCtx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	start := time.Now()
	resp = rpc(member, rpcCtx)
	if ctx.Err() != nil {
		// The monitor is stopping, so a failure is not the member's fault.
		return resp, false
	}

	m.cfg.Metrics.observeRequest(rule, member.ID, resp.Err, resp.Bytes)
	if dependentRule != "" {
		m.updateRuleStatus(dependentRule, member, resp.Err, time.Since(start))
	}
	return resp, resp.Err == nil && !resp.EpochChanged && !resp.IDMismatch
}

// fetchStatus sends a Status RPC on behalf of rule. Whichever rule that is, the
// response also feeds the revision check and the list of alarms.
func (m *Monitor) fetchStatus(ctx context.Context, member *cluster.Member, rule verify.Rule) (StatusSample, bool) {
	requestedAt := time.Now()
	resp, ok := sendRequest(ctx, m, member, rule, verify.RuleRevision, (*cluster.Member).Status)
	if !ok {
		return StatusSample{}, false
	}

	sample := newStatusSample(member.ID, resp)
	m.recordStatus(sample, parseAlarms(resp.Body.GetErrors()), requestedAt)
	return sample, true
}

// An externalStatus is the response to a Status RPC that another component,
// such as the health probe, sent to a member.
type externalStatus struct {
	resp        cluster.Response[*pb.StatusResponse]
	requestedAt time.Time
}

// consumeExternalStatuses records the Status responses that other components
// receive, until ctx is canceled. Responses are dropped if the queue is full,
// so that those components never wait for the monitor.
func (m *Monitor) consumeExternalStatuses(ctx context.Context) {
	const queueSize = 64
	queue := make(chan externalStatus, queueSize)
	m.cfg.Members.OnStatus(func(resp cluster.Response[*pb.StatusResponse], requestedAt time.Time) {
		select {
		case queue <- externalStatus{resp, requestedAt}:
		default:
		}
	})

	for {
		select {
		case <-ctx.Done():
			return
		case s := <-queue:
			m.cfg.Guard.RunWithRecover(func() { m.recordExternalStatus(s.resp, s.requestedAt) })
		}
	}
}

// recordExternalStatus feeds a Status response that another component received
// to the revision check, and triggers a poll if it reveals a mismatch. The
// status page displays these responses, and must not call the cluster
// consistent while they show otherwise.
func (m *Monitor) recordExternalStatus(resp cluster.Response[*pb.StatusResponse], requestedAt time.Time) {
	id := quorum.MemberID(resp.Body.GetHeader().GetMemberId())
	if resp.EpochChanged || !m.cfg.Members.View().HasEpoch(id, resp.Epoch) {
		return
	}
	if m.recordStatus(newStatusSample(id, resp), parseAlarms(resp.Body.GetErrors()), requestedAt) {
		m.Trigger()
	}
}

func newStatusSample(memberID quorum.MemberID, resp cluster.Response[*pb.StatusResponse]) StatusSample {
	return StatusSample{
		MemberID:     memberID,
		Epoch:        resp.Epoch,
		Revision:     resp.Body.GetHeader().GetRevision(),
		RaftIndex:    resp.Body.GetRaftIndex(),
		AppliedIndex: resp.Body.GetRaftAppliedIndex(),
		RaftTerm:     resp.Body.GetRaftTerm(),
		LeaderID:     quorum.MemberID(resp.Body.GetLeader()),
		IsLearner:    resp.Body.GetIsLearner(),
	}
}

// recordStatus feeds a Status response to the revision check and reports
// whether it revealed a revision mismatch with another member. It must be
// called for every response, in order of arrival.
func (m *Monitor) recordStatus(s StatusSample, alarms []alarm, requestedAt time.Time) (foundViolation bool) {
	m.mu.Lock()
	defer m.mu.Unlock()

	now := time.Now()
	history := m.statusHistory[s.MemberID]
	hasReconnected := history != nil && history.latest.Epoch != s.Epoch
	if hasReconnected || !s.IsLearner && m.needsMemberList(s.MemberID, s.Epoch) {
		// The member does not count as consistent until its member list has been
		// read on this connection; see isMemberListPending.
		m.cfg.Sink.SetUnconfirmed(true)
	}
	if history != nil && requestedAt.Before(history.receivedAt) {
		// This request overlapped the previous one to the same member, so its
		// response may show an older state although it arrived later. The proof
		// requires consecutive responses.
		return false
	}

	for _, v := range m.revisionChecker.Observe(s) {
		m.pendingRevisionMismatches[newMemberPair(v.AheadID, v.BehindID)] = v
		m.cfg.Sink.SetUnconfirmed(true)
		foundViolation = true
	}

	if history != nil && history.latest.Revision != s.Revision {
		m.anyRevisionChangedAt = now
	}
	m.statusHistory.record(s, m.revisionChecker.CommitIndexTrusted(s.MemberID, s.Epoch), now)
	m.statusHistory[s.MemberID].alarms = alarms
	return foundViolation
}

// verifyCommitIndexes sends a linearizable read to each voter whose commit
// index is not yet trusted (see [RevisionChecker]), so that members can be
// compared even if the cluster receives no writes. It skips members without a
// leader, on which the read would block. A failed read is retried after a
// delay.
func (m *Monitor) verifyCommitIndexes(ctx context.Context, view *cluster.View) {
	now := time.Now()
	untrusted := slices.DeleteFunc(m.eligibleVoters(view, verify.RuleRevision), func(member *cluster.Member) bool {
		m.mu.Lock()
		defer m.mu.Unlock()
		history := m.statusHistory[member.ID]
		if history == nil || history.latest.LeaderID == 0 || history.latest.Epoch != member.Epoch() {
			return true
		}
		return m.revisionChecker.CommitIndexTrusted(member.ID, member.Epoch()) || now.Before(history.retryReadAt)
	})

	queryMembers(ctx, m, untrusted, verify.RuleRevision, func(member *cluster.Member) (struct{}, bool) {
		resp, ok := sendRequest(ctx, m, member, verify.RuleRevision, "", (*cluster.Member).LinearizableRevision)

		m.mu.Lock()
		defer m.mu.Unlock()
		history := m.statusHistory[member.ID]
		switch {
		case history == nil:
			// The member was removed during the read, and a concurrent poll has
			// discarded its state.
		case ok:
			m.revisionChecker.ObserveLinearizableRead(member.ID, resp.Epoch)
		case describePermanentError(resp.Err) != "":
			history.retryReadAt = now.Add(permanentErrorBackoff)
		default:
			history.retryReadAt = now.Add(maxBackoff)
		}
		return struct{}{}, ok
	})
}

// commitIndexTrusted calls [RevisionChecker.CommitIndexTrusted] under m.mu.
func (m *Monitor) commitIndexTrusted(memberID quorum.MemberID, epoch uint64) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.revisionChecker.CommitIndexTrusted(memberID, epoch)
}

// sendBetweenStatuses sends rpc to a member between two Status RPCs, whose raft
// indexes bound the state that its response reflects. ok reports whether all
// three succeeded on the same connection. onResponse receives the response to
// rpc immediately, because the second Status RPC may be slow.
func sendBetweenStatuses[T any](
	ctx context.Context, m *Monitor, member *cluster.Member, rule verify.Rule,
	rpc func(*cluster.Member, context.Context) cluster.Response[T], onResponse func(cluster.Response[T]),
) (before, after StatusSample, ok bool) {
	before, ok = m.fetchStatus(ctx, member, rule)
	if !ok {
		return before, after, false
	}

	resp, ok := sendRequest(ctx, m, member, rule, rule, rpc)
	if !ok {
		return before, after, false
	}
	onResponse(resp)

	after, ok = m.fetchStatus(ctx, member, rule)
	return before, after, ok && before.Epoch == resp.Epoch && after.Epoch == resp.Epoch
}
