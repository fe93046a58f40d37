package monitor

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// Counting keys locks a member's index, so it is limited both for each connection and
// over time. See "Counting keys" in docs/design/detection.md.
const (
	maxCountTries = 3
	countBurst    = 3
	countInterval = 5 * time.Second
	countTimeout  = 5 * time.Second
	// etcd finishes a count even after its timeout, so an early retry would add to the load.
	countTimeoutPause = time.Minute
)

// An Incident knows whether members differ. See package incident.
type Incident interface {
	HasRevisionSkew() bool
	RecordMismatch()
}

// CheckNewConns makes the Monitor compare the revision and the number of keys whenever a
// voter has a new connection, and pass those that agree to [cluster.Tracker.MarkChecked].
// It must be called before [Monitor.Run].
func (m *Monitor) CheckNewConns(incident Incident) { m.incident = incident }

// AcceptMatches adds a second source of processes whose revisions match those of a majority,
// for when writes come faster than responses. It must be called before [Monitor.Run].
func (m *Monitor) AcceptMatches(source func() []*cluster.Conn) { m.otherMatches = source }

type rangeResponse = cluster.Response[*pb.RangeResponse]

// rangeResponses holds the successful responses to one request.
type rangeResponses map[*cluster.Member]rangeResponse

// prepareCount waits for the voters to apply what the cluster has committed, and
// returns the responses of those that have. It returns nil unless a count is due.
func (m *Monitor) prepareCount(ctx context.Context, view *cluster.View) rangeResponses {
	maps.DeleteFunc(m.countTries, func(conn *cluster.Conn, _ int) bool { return !conn.Alive() })
	voters := slices.DeleteFunc(slices.Clone(view.Members), func(member *cluster.Member) bool {
		return !member.IsUp() || member.WouldStall() || !slices.Contains(view.VoterIDs, member.ID)
	})
	if m.incident == nil || !m.isCountDue(view, voters) || !m.beginCount(voters) {
		return nil
	}
	caughtUp := m.rangeOnEach(ctx, voters, m.cfg.RequestTimeout, (*cluster.Member).LinearizableRevision)
	if !m.isCountDue(view, slices.Collect(maps.Keys(caughtUp))) {
		m.countLimiter.Allow() // a member that stays behind must not hold up every poll
		return nil
	}
	m.withLock(func() {
		for voter, resp := range caughtUp {
			if l := m.evidence.ledgers[voter.ID]; l != nil && !l.isTrusted && l.latest.Conn == resp.Conn {
				l.retryTrustAt = time.Time{} // a read that has failed would succeed now
			}
		}
	})
	return caughtUp
}

// beginCount reports whether the limits allow an attempt now. Attempts on the same processes
// are spaced out, and leave one token, so that a voter that ends a tie is counted at once.
func (m *Monitor) beginCount(voters []*cluster.Member) bool {
	var conns []*cluster.Conn
	for _, voter := range voters {
		conns = append(conns, voter.Conn())
	}
	tokens := m.countLimiter.Tokens()
	isRetry := slices.Equal(conns, m.lastCountConns)
	if tokens < 1 || (isRetry && (tokens < 2 || time.Since(m.lastCountAt) < minPollGap)) {
		return false
	}
	m.lastCountConns = conns
	m.lastCountAt = time.Now()
	return true
}

// isCountDue reports whether voters are a majority that includes a new process.
func (m *Monitor) isCountDue(view *cluster.View, voters []*cluster.Member) bool {
	isNew := func(voter *cluster.Member) bool {
		isPaused := slices.Contains(m.timedOutConns, voter.Conn()) && time.Since(m.timedOutAt) < countTimeoutPause
		return m.countTries[voter.Conn()] < maxCountTries && !isPaused
	}
	return len(voters) > 1 && quorum.IsMajority(len(voters), len(view.VoterIDs)) && slices.ContainsFunc(voters, isNew)
}

// matchingRevisions returns the processes that have been seen, since the given time, to have
// the same revision after the same log entry as a majority of the voters. The absence of a
// gap does not show that, because writes can hide a small one.
func (m *Monitor) matchingRevisions(view *cluster.View, since time.Time) (matching []*cluster.Conn) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, l := range m.evidence.ledgers {
		var equal []quorum.MemberID
		for id, other := range m.evidence.ledgers {
			if other == l || allPairsMatch([]*ledger{l, other}, since) {
				equal = append(equal, id)
			}
		}
		if quorum.HasMajority(equal, view.VoterIDs) {
			matching = append(matching, l.latest.Conn)
		}
	}
	return matching
}

// markChecked passes on the counted processes whose revisions are matching.
func (m *Monitor) markChecked(matching []*cluster.Conn) {
	if m.otherMatches != nil && !m.incident.HasRevisionSkew() {
		matching = slices.Concat(matching, m.otherMatches())
	}
	var checked []*cluster.Conn
	for conn := range m.counted {
		if slices.Contains(matching, conn) {
			checked = append(checked, conn)
			delete(m.counted, conn)
		} else if !conn.Alive() {
			delete(m.counted, conn)
		}
	}
	m.cfg.Members.MarkChecked(checked...)
}

// checkCounts compares the number of keys on the voters that have caught up. During a
// revision gap, it leaves out those whose revisions are not matching.
func (m *Monitor) checkCounts(
	ctx context.Context, view *cluster.View, caughtUp rangeResponses, matching []*cluster.Conn,
) {
	for voter, resp := range caughtUp {
		if m.incident.HasRevisionSkew() && !slices.Contains(matching, resp.Conn) {
			delete(caughtUp, voter)
			if len(matching) > 0 { // otherwise, it may be among the healthy ones
				m.countTries[resp.Conn]++
			}
		}
	}
	if !m.isCountDue(view, slices.Collect(maps.Keys(caughtUp))) || !m.countLimiter.Allow() {
		return
	}
	var revisions []int64
	for _, resp := range caughtUp {
		revisions = append(revisions, resp.Body.GetHeader().GetRevision())
		m.countTries[resp.Conn]++
	}
	revision := max(1, slices.Min(revisions)) // zero would select each member's own

	counts := m.countKeys(ctx, caughtUp, revision)
	if len(counts.groupByCount(revision)) > 1 {
		m.incident.RecordMismatch()
		repeated := m.countKeys(ctx, counts, revision)
		maps.DeleteFunc(counts, func(voter *cluster.Member, first rangeResponse) bool {
			second, ok := repeated[voter]
			return !ok || second.Body.GetCount() != first.Body.GetCount()
		})
	}
	groups := counts.groupByCount(revision)
	if len(groups) > 1 {
		m.cfg.OnFinding(verify.Finding{
			Rule: verify.RuleKey, Kind: verify.KeyCountMismatch, Revision: revision, Groups: groups,
		})
	}
	if len(groups) == 0 || !quorum.HasMajority(groups[0].Members, view.VoterIDs) {
		return
	}
	for voter, resp := range counts {
		m.countTries[resp.Conn] = maxCountTries
		if slices.Contains(groups[0].Members, voter.ID) {
			m.counted[resp.Conn] = true
		}
	}
}

// countKeys counts all keys at a revision on the processes that sent earlier.
func (m *Monitor) countKeys(ctx context.Context, earlier rangeResponses, revision int64) rangeResponses {
	var hasTimedOut atomic.Bool
	count := func(voter *cluster.Member, ctx context.Context) rangeResponse {
		resp := voter.CountKeys(ctx, []byte{0}, []byte{0}, revision)
		if status.Code(resp.Err) == codes.DeadlineExceeded {
			hasTimedOut.Store(true)
		}
		return resp
	}
	counts := m.rangeOnEach(ctx, slices.Collect(maps.Keys(earlier)), countTimeout, count)
	if hasTimedOut.Load() {
		m.timedOutConns, m.timedOutAt = m.lastCountConns, time.Now()
	}
	maps.DeleteFunc(counts, func(voter *cluster.Member, resp rangeResponse) bool {
		isValid := resp.Body.GetCount() >= 0 && resp.Body.GetHeader().GetRevision() >= revision
		return !isValid || resp.Conn != earlier[voter].Conn
	})
	return counts
}

// rangeOnEach sends one request to each voter. A voter that denies it cannot be
// checked, and so does not have to wait for that.
func (m *Monitor) rangeOnEach(ctx context.Context, voters []*cluster.Member, timeout time.Duration,
	rpc func(*cluster.Member, context.Context) rangeResponse) rangeResponses {
	responses := rangeResponses{}
	m.forEach(ctx, voters, func(voter *cluster.Member) {
		resp := send(ctx, m, timeout, func(ctx context.Context) rangeResponse { return rpc(voter, ctx) })
		m.withLock(func() { responses[voter] = resp })
	})
	var denied []*cluster.Conn
	for voter, resp := range responses {
		if describeRejection(resp.Err) != "" {
			denied = append(denied, resp.Conn)
			m.countTries[resp.Conn] = maxCountTries
		}
		if resp.Err != nil {
			delete(responses, voter)
		}
	}
	m.cfg.Members.MarkUncheckable(denied...)
	return responses
}

// groupByCount groups the members by their number of keys, the largest group first.
func (r rangeResponses) groupByCount(revision int64) (groups []verify.Group) {
	for member, resp := range r {
		groups = verify.AddToGroup(groups, member.ID, verify.State{Revision: revision, KeyCount: resp.Body.GetCount()})
	}
	slices.SortFunc(groups, func(a, b verify.Group) int {
		return cmp.Or(cmp.Compare(len(b.Members), len(a.Members)), cmp.Compare(b.KeyCount, a.KeyCount))
	})
	return groups
}
