package monitor

import (
	"context"
	"errors"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/internal/backoff"
)

const (
	// leaseListTimeout allows for a million leases, which etcd cannot paginate.
	leaseListTimeout = 10 * time.Second

	// Followers learn of a commit slightly after the leader. To keep list reads in log order,
	// readList waits 5, 10 and then 20 ms for a member to catch up with the previous read.
	minCatchUpDelay = 5 * time.Millisecond
	maxCatchUpDelay = 20 * time.Millisecond
)

// acquire takes the member's request slot, which limits Parallax's background comparisons to one
// request per member at a time. It returns nil if the member is unreachable, or if the slot stays
// taken for RequestTimeout.
func (m *Monitor) acquire(ctx context.Context, member *cluster.Member) (release func()) {
	if member.Liveness() < cluster.Responding {
		// Reachability is always recorded under the revision rule, like a failed Status request.
		// The list rules keep the outcome of their last list request.
		m.recordOutcome(divergence.RuleRevision, member, errUnreachable)
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, m.cfg.RequestTimeout)
	defer cancel()
	release, err := member.AcquireRequestSlot(ctx)
	if err != nil {
		// Another comparison is using the slot. The member has not failed, so its coverage is
		// unchanged.
		return nil
	}
	return release
}

// forEach calls f concurrently for each member while holding the member's request slot, and waits
// for the calls to return. It skips the members whose slot it cannot acquire.
func (m *Monitor) forEach(ctx context.Context, members []*cluster.Member, f func(*cluster.Member)) {
	var wg sync.WaitGroup
	for _, member := range members {
		wg.Go(func() {
			m.cfg.Guard.RunWithRecover(func() {
				if release := m.acquire(ctx, member); release != nil {
					defer release()
					f(member)
				}
			})
		})
	}
	wg.Wait()
}

// errNoResult means that a request says nothing about the member: the monitor is paused or
// stopping, or it is unknown which process responded.
var errNoResult = errors.New("the request has no result")

// send calls rpc with a timeout, unless the monitor is paused. It returns errNoResult for outcomes
// that must not be held against the member. The caller must hold the member's request slot.
func send[T any](
	ctx context.Context, m *Monitor, timeout time.Duration, rpc func(context.Context) cluster.Response[T],
) cluster.Response[T] {
	if m.cfg.Pause.IsPaused() || ctx.Err() != nil {
		return cluster.Response[T]{Err: errNoResult}
	}

	rpcCtx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	resp := rpc(rpcCtx)
	if ctx.Err() != nil || errors.Is(resp.Err, cluster.ErrConnEnded) {
		resp.Err = errNoResult
	}
	return resp
}

// fetchStatus requests the member's status and adds it to the evidence. The returned ledger is nil
// if the request fails or the response is unusable.
func (m *Monitor) fetchStatus(ctx context.Context, member *cluster.Member) (StatusSample, *ledger) {
	requestedAt := time.Now()
	resp := send(ctx, m, m.cfg.RequestTimeout, member.Status)
	m.recordOutcome(divergence.RuleRevision, member, resp.Err)
	if resp.Err != nil {
		return StatusSample{}, nil
	}

	sample := newStatusSample(resp.Conn, resp.Body)
	return sample, m.recordStatus(sample, requestedAt)
}

func newStatusSample(conn *cluster.Conn, resp *pb.StatusResponse) StatusSample {
	return StatusSample{
		MemberID:     quorum.MemberID(resp.GetHeader().GetMemberId()),
		Conn:         conn,
		Revision:     resp.GetHeader().GetRevision(),
		RaftIndex:    resp.GetRaftIndex(),
		AppliedIndex: resp.GetRaftAppliedIndex(),
		LeaderID:     quorum.MemberID(resp.GetLeader()),
		IsLearner:    resp.GetIsLearner(),
	}
}

// establishTrust sends a linearizable read if l is not trusted yet, so that revisions can be
// compared even in a cluster without writes. See [trustState].
func (m *Monitor) establishTrust(ctx context.Context, member *cluster.Member, l *ledger) {
	// A learner would reject the read, and a member that is stalled or has no leader would block.
	// l.latest has the role that the member itself reports, and member has the role in the member
	// list. The two can briefly differ after a promotion.
	var skip bool
	m.withLock(func() {
		skip = !l.trust.isReadDue(time.Now()) || l.latest.IsLearner || l.latest.LeaderID == 0
	})
	if skip || member.IsLearner || member.WouldStall() {
		return
	}

	resp := send(ctx, m, m.cfg.RequestTimeout, member.LinearizableRevision)
	m.withLock(func() {
		l.trust.recordAttempt(time.Now(), isRejection(resp.Err))
		// A response on another connection says nothing about l's process.
		if resp.Err == nil && resp.Conn == l.latest.Conn {
			l.recordLinearizableRead(time.Now())
		}
	})
}

// readList reads a voter's list between two Status requests, which place the list in the log: it
// reflects an entry between the first applied index and the second commit index. readList returns
// the voter's ledger and the second Status response. The ledger is nil if the list could not be
// read or placed.
func (m *Monitor) readList(
	ctx context.Context, voter *cluster.Member, rule divergence.Rule, minIndex uint64,
) (*ledger, StatusSample) {
	release := m.acquire(ctx, voter)
	if release == nil {
		return nil, StatusSample{}
	}
	defer release()

	// Give the voter a moment to apply minIndex. If it is still behind, read its list anyway,
	// because listEvidence.place skips reads that are out of order.
	before, source := m.fetchStatus(ctx, voter)
	for d := minCatchUpDelay; source != nil && before.AppliedIndex < minIndex && d <= maxCatchUpDelay; d *= 2 {
		backoff.Sleep(ctx, d)
		before, source = m.fetchStatus(ctx, voter)
	}
	if source == nil {
		return nil, StatusSample{}
	}

	list := &listing{source: source, requestedAt: time.Now()}
	conn, err := InfoFor(rule).fetchList(m, ctx, voter, list)
	m.recordOutcome(rule, voter, err)

	// The map of lists never changes, so this lookup needs no lock.
	lists := m.evidence.lists[rule]
	canPlace := false
	m.withLock(func() {
		if err == nil && conn == before.Conn && m.evidence.ledgers[voter.ID] == source {
			// An untrusted process's listing can reveal mismatches. It cannot help to prove them,
			// because the proof relies on the commit index.
			lists.add(list)
			canPlace = source.trust.isEstablished
		} else if isRejection(err) {
			// No new listing is likely to replace the old listing, so its mismatches would stay
			// forever.
			lists.forget(source)
		}
	})
	if !canPlace {
		return nil, StatusSample{}
	}

	after, sourceAfter := m.fetchStatus(ctx, voter)
	if sourceAfter != source {
		// The request failed, or the member has restarted or installed a snapshot in the meantime.
		return nil, StatusSample{}
	}
	m.withLock(func() { lists.place(source, before, after) })
	return source, after
}

// A rangeFunc is a method of a member that sends one range request.
type rangeFunc func(*cluster.Member, context.Context) rangeResponse

// rangeOnEach sends one request to each voter concurrently. The result includes failed responses.
func (m *Monitor) rangeOnEach(
	ctx context.Context, voters []*cluster.Member, timeout time.Duration, rpc rangeFunc,
) rangeResponses {
	var mu sync.Mutex
	responses := rangeResponses{}
	m.forEach(ctx, voters, func(voter *cluster.Member) {
		resp := send(ctx, m, timeout, func(ctx context.Context) rangeResponse { return rpc(voter, ctx) })
		mu.Lock()
		defer mu.Unlock()
		responses[voter] = resp
	})
	return responses
}
