// Package monitor polls etcd members for inconsistencies that comparing keys
// cannot reveal. It runs three checks:
//
//   - The revision check ([RevisionChecker]) finds members that are at
//     different revisions after applying the same raft log entries.
//   - The lease check ([LeaseChecker]) finds leases that exist on only some
//     members.
//   - The membership check ([MembershipChecker]) finds members whose member
//     lists differ.
//
// A [Monitor] runs in the background of "parallax serve", and for a limited
// time in "parallax check" and "parallax diagnose". [Rules] describes each
// check, and docs/design/detection.md has the proofs. The checkers use no
// clock, network or logging, and keep only a bounded history of responses. Each
// is in its own file, followed by the Monitor methods that feed it.
//
// # Terms
//
// A poll is one iteration of the monitor's loop. It runs one round of each
// check that is due. A sample is what one member returned in a round.
//
// A connection epoch identifies one TCP connection to a member. An incarnation
// is a sequence of responses from one member, within one epoch, in which the
// revision and the raft indexes never decrease.
//
// A member's commit index is trusted once it is known to cover every log entry
// that the member's state reflects. That need not be true right after a
// restart; see [RevisionChecker].
//
// # Assumptions
//
//   - The state of a healthy member is a function of the raft log, so all
//     healthy members have the same state after log index i. Comments write
//     revAt(i) for the revision after index i.
//   - The Status RPC reads the revision, then raftIndex (the commit index), and
//     then raftAppliedIndex. An entry changes the state before the applied
//     index advances. A response therefore reflects at least the entries up to
//     any applied index that was read before it.
//   - If a member's commit index is trusted, a response reflects at most the
//     entries up to any commit index that was read after it.
//   - Only responses from a member's current incarnation are evidence. Those
//     from an earlier incarnation are discarded, and the start of a new one is
//     not itself a divergence.
//   - Before a divergence is reported, both members must respond once more, on
//     the same connections, after the last response that was compared.
//     Otherwise a cluster that was restored from a backup between two requests
//     would appear to have diverged.
//
// A checker reports only what it can prove, so an empty result does not mean
// that the members are consistent.
package monitor

import (
	"cmp"
	"context"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/guard"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// Config configures a [Monitor]. Members and Sink are required.
type Config struct {
	// Members provides the members to poll and the connections to them.
	Members *cluster.Tracker

	// Sink receives the results of the checks.
	Sink Sink

	// Metrics holds the Prometheus collectors to update. If nil, unregistered
	// collectors are used.
	Metrics *Metrics

	// Logger receives alarms and rejected requests. If nil, logs are discarded.
	Logger *slog.Logger

	// Guard recovers from panics, so that a bug in the monitor cannot affect
	// client traffic. No requests are sent while it is paused. It may be nil.
	Guard *guard.Guard

	// PollInterval is the time between polls while the cluster receives writes.
	// An idle cluster is polled a third as often. Zero means one second.
	PollInterval time.Duration

	// LeaseInterval is the time between rounds of the lease check. It is
	// stretched if there are many leases. Zero means 10 seconds.
	LeaseInterval time.Duration

	// MembershipInterval is the time between rounds of the membership check. It
	// is shortened while member lists differ. Zero means 30 seconds.
	MembershipInterval time.Duration

	// RequestTimeout is the timeout of each request, except that LeaseLeases is
	// given at least 10 seconds. One-time checks, for which a user is waiting,
	// set it. The monitor then skips unreachable members and does not back off
	// from members that respond slowly but successfully. If zero, the timeout
	// is one second, and the monitor backs off from a member that takes half of
	// that.
	RequestTimeout time.Duration
}

// A Monitor periodically compares the revisions, leases and member lists of all
// members, and watches for etcd alarms. Use [New] to create one.
type Monitor struct {
	cfg       Config
	triggerCh chan struct{} // holds a value while an immediate poll is requested

	// The following fields are accessed only by the goroutine that polls.
	leaseChecker LeaseChecker
	leaseSamples map[quorum.MemberID]LeaseSample // from the latest round, by member ID
	// mismatchedLeases holds the leases that were on only some members in the
	// baseline round and in every round since. The baseline is the first round
	// in which leaseBaselineSize members responded.
	mismatchedLeases  map[int64]bool
	leaseBaselineSize int
	// sameIndexLeaseMismatches holds the leases in which two members differed at
	// the same log index. Unlike leaseSamples, it outlasts a round that either
	// member misses.
	sameIndexLeaseMismatches map[leaseMismatch]leaseMismatchConnEpochs

	membershipChecker MembershipChecker
	nextRoundAt       map[verify.Rule]time.Time
	connections       cluster.ConnectionWatcher

	// mu guards the following fields, which are updated by concurrent requests
	// to different members.
	mu                        sync.Mutex
	revisionChecker           RevisionChecker
	pendingRevisionMismatches map[MemberPair]RevisionMismatch // revision mismatches awaiting confirmation
	anyRevisionChangedAt      time.Time                       // when any member's revision was last seen to change
	statusHistory             revisionHistory
	ruleStatuses              map[ruleMemberKey]ruleStatus
	activeAlarms              map[alarm]bool
	memberLists               map[quorum.MemberID]memberList // the latest list from each member
}

// A Sink receives the results of a [Monitor]'s checks. It is implemented by the
// detector in package shadow and by the result collector of one-time checks.
type Sink interface {
	// RecordDivergence records a divergence that was confirmed at the given
	// time.
	RecordDivergence(d verify.Finding, at time.Time)

	// OpenDivergences returns the subjects of the rule's unresolved
	// divergences, each with the IDs of the members to compare. The empty
	// subject stands for everything that the rule compares.
	OpenDivergences(rule verify.Rule) map[string][]quorum.MemberID

	// RecordMatch records that the given members agreed on a subject that was
	// returned by OpenDivergences.
	RecordMatch(rule verify.Rule, subject string, members []quorum.MemberID, at time.Time)

	// SetUnconfirmed is called with true as soon as members' responses differ
	// or a member responds whose member list has not been read on its current
	// connection, and with false at the end of a poll that found no mismatch. A
	// mismatch need not be a divergence: some members may not yet have applied a
	// lease grant or a membership change. It must not block.
	SetUnconfirmed(hasMismatch bool)

	// RecordAlarm is called once each time etcd raises an alarm (CORRUPT or
	// NOSPACE) for a member. It must not block.
	RecordAlarm(memberID quorum.MemberID, alarmType string)
}

// A MemberPair identifies two members. In the pair of a [RevisionMismatch], A
// is the member with the higher revision. Elsewhere the order has no meaning.
type MemberPair struct {
	A quorum.MemberID `json:"a"`
	B quorum.MemberID `json:"b"`
}

func newMemberPair(a, b quorum.MemberID) MemberPair {
	return MemberPair{a, b}
}

const (
	defaultPollInterval       = time.Second
	defaultLeaseInterval      = 10 * time.Second
	defaultMembershipInterval = 30 * time.Second
	defaultRequestTimeout     = time.Second

	// requestSlotTimeout limits how long the monitor waits for Parallax's other
	// requests to a member to finish before it skips that member.
	requestSlotTimeout = time.Second

	// minPollGap is the minimum time between two polls, unless the poll
	// interval is even shorter. Clients can trigger polls by sending
	// transactions that fail, and must not be able to control the polling rate
	// that way.
	minPollGap = 500 * time.Millisecond

	// idleThreshold is how long all revisions must stay unchanged for the
	// cluster to count as idle. The poll interval is then multiplied by
	// idleIntervalFactor.
	idleThreshold      = 5 * time.Second
	idleIntervalFactor = 3

	// mismatchInterval is the shortened time between rounds while leases or
	// member lists differ, or a member does not respond.
	mismatchInterval = 5 * time.Second
)

// New returns a Monitor with the given configuration. It does no I/O.
func New(cfg Config) *Monitor {
	if cfg.Metrics == nil {
		cfg.Metrics = NewMetrics(prometheus.NewRegistry())
	}
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	cfg.PollInterval = cmp.Or(cfg.PollInterval, defaultPollInterval)
	cfg.LeaseInterval = cmp.Or(cfg.LeaseInterval, defaultLeaseInterval)
	cfg.MembershipInterval = cmp.Or(cfg.MembershipInterval, defaultMembershipInterval)

	return &Monitor{
		cfg:                       cfg,
		triggerCh:                 make(chan struct{}, 1),
		nextRoundAt:               map[verify.Rule]time.Time{},
		pendingRevisionMismatches: map[MemberPair]RevisionMismatch{},
		statusHistory:             revisionHistory{},
		memberLists:               map[quorum.MemberID]memberList{},
		ruleStatuses:              map[ruleMemberKey]ruleStatus{},

		sameIndexLeaseMismatches: map[leaseMismatch]leaseMismatchConnEpochs{},
	}
}

// Trigger requests a poll without waiting for the poll interval. It never
// blocks, so it cannot delay client traffic. Calls made while a poll is already
// requested are coalesced.
func (m *Monitor) Trigger() {
	select {
	case m.triggerCh <- struct{}{}:
	default:
	}
}

// Run polls the members until ctx is canceled. It always returns nil.
func (m *Monitor) Run(ctx context.Context) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	wg.Go(func() { m.consumeExternalStatuses(ctx) })

	return m.pollLoop(ctx)
}

// pollLoop waits until the members are known and then polls them, periodically
// or when triggered, until ctx is canceled.
func (m *Monitor) pollLoop(ctx context.Context) error {
	select {
	case <-ctx.Done():
		return nil
	case <-m.cfg.Members.Ready():
	}

	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-m.triggerCh:
		case <-timer.C:
		}

		start := time.Now()
		m.cfg.Guard.RunWithRecover(func() { m.poll(ctx) })
		timer.Reset(m.currentPollInterval() - time.Since(start))
		if !sleep(ctx, min(minPollGap, m.currentPollInterval())) {
			return nil
		}
	}
}

// sleep waits for d. It returns false if ctx is canceled first.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(d):
		return true
	}
}

func (m *Monitor) currentPollInterval() time.Duration {
	if m.isClusterIdle() {
		return idleIntervalFactor * m.cfg.PollInterval
	}
	return m.cfg.PollInterval
}

func (m *Monitor) isClusterIdle() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return time.Since(m.anyRevisionChangedAt) > idleThreshold
}

// poll runs one round of the revision check, and of each other check that is
// due.
func (m *Monitor) poll(ctx context.Context) {
	view := m.cfg.Members.View()
	if len(view.Members) == 0 {
		return
	}
	// The state and metrics of removed members are dropped even while paused.
	m.pruneRemovedMembers(view)
	if m.cfg.Guard.IsPaused() {
		return
	}

	m.cfg.Metrics.polls.Inc()
	revisionMismatch := m.checkRevisions(ctx, view)
	m.reportAlarms()
	m.reportRevisionMatches(view)

	// A member that reconnected may have restarted with different state, so run
	// all checks immediately.
	if len(m.connections.Poll(view)) > 0 {
		clear(m.nextRoundAt)
	}
	if m.scheduleIfDue(verify.RuleLease, m.cfg.LeaseInterval) {
		m.checkLeases(ctx, view)
	}
	if m.scheduleIfDue(verify.RuleMembership, m.cfg.MembershipInterval) {
		m.checkMemberLists(ctx, view)
	}

	// recordStatus calls SetUnconfirmed under the same lock. Holding it here
	// avoids clearing the flag for a violation that was found concurrently.
	m.mu.Lock()
	defer m.mu.Unlock()
	revisionMismatch = revisionMismatch || len(m.pendingRevisionMismatches) > 0
	leaseMismatch := m.hasLeaseMismatch(view)
	m.cfg.Sink.SetUnconfirmed(revisionMismatch || leaseMismatch || m.isMemberListPending(view) || m.memberListsDiffer())
}

// scheduleIfDue reports whether a round of the rule is due. If it is, the
// following round is scheduled after interval.
func (m *Monitor) scheduleIfDue(rule verify.Rule, interval time.Duration) bool {
	now := time.Now()
	if now.Before(m.nextRoundAt[rule]) {
		return false
	}
	m.nextRoundAt[rule] = now.Add(interval)
	return true
}

// pruneRemovedMembers discards the state of members that have left the cluster.
func (m *Monitor) pruneRemovedMembers(view *cluster.View) {
	ids := make([]quorum.MemberID, len(view.Members))
	numVoters := 0
	for i, member := range view.Members {
		ids[i] = member.ID
		if !member.IsLearner {
			numVoters++
		}
	}
	isRemoved := func(id quorum.MemberID) bool { return !slices.Contains(ids, id) }

	maps.DeleteFunc(m.leaseSamples, func(id quorum.MemberID, _ LeaseSample) bool { return isRemoved(id) })
	m.connections.ForgetRemoved(view)
	m.leaseBaselineSize = min(m.leaseBaselineSize, numVoters) // learners do not serve lease requests
	m.leaseChecker.Retain(ids)

	m.mu.Lock()
	defer m.mu.Unlock()
	m.revisionChecker.Retain(ids)
	maps.DeleteFunc(m.pendingRevisionMismatches, func(_ MemberPair, v RevisionMismatch) bool {
		return isRemoved(v.AheadID) || isRemoved(v.BehindID)
	})
	maps.DeleteFunc(m.statusHistory, func(id quorum.MemberID, _ *memberHistory) bool { return isRemoved(id) })
	m.syncRuleStatuses(view.Members, isRemoved)
}

// concludeRound chooses and records the verdict of a round. A round without
// divergences is consistent only if at least two members could be compared.
func (m *Monitor) concludeRound(rule verify.Rule, divergences []verify.Finding, numComparable int) {
	switch {
	case len(divergences) > 0:
		m.recordRound(rule, verify.Divergent, divergences...)
	case numComparable < 2:
		m.recordRound(rule, verify.Inconclusive)
	default:
		m.recordRound(rule, verify.Consistent)
	}
}

// recordRound passes the divergences of a round to the sink and counts the
// round's verdict.
func (m *Monitor) recordRound(rule verify.Rule, v verify.Verdict, divergences ...verify.Finding) {
	for _, d := range divergences {
		m.cfg.Sink.RecordDivergence(d, time.Now())
	}
	m.cfg.Metrics.observeRound(rule, v)
}

// reportMatches reports to the sink, for each open divergence of the rule,
// which members now agree on its subject.
func (m *Monitor) reportMatches(rule verify.Rule, equal func(subject string, members []quorum.MemberID) bool) {
	for subject, members := range m.cfg.Sink.OpenDivergences(rule) {
		matching := largestEqualSubset(members, func(subset []quorum.MemberID) bool { return equal(subject, subset) })
		if len(matching) > 0 {
			m.cfg.Sink.RecordMatch(rule, subject, matching, time.Now())
		}
	}
}

// largestEqualSubset returns all members if equal holds for them. Otherwise it
// greedily searches for the largest subset of two or more for which it holds,
// and returns nil if there is none. Subsets matter because a member may be down
// or lag indefinitely. The sink decides whether a subset is enough to resolve a
// divergence.
func largestEqualSubset(members []quorum.MemberID, equal func([]quorum.MemberID) bool) []quorum.MemberID {
	members = slices.Compact(slices.Sorted(slices.Values(members)))
	if len(members) > 0 && equal(members) {
		return members
	}

	var largest []quorum.MemberID
	for i, first := range members {
		subset := []quorum.MemberID{first}
		for _, id := range members[i+1:] {
			if extended := append(slices.Clone(subset), id); equal(extended) {
				subset = extended
			}
		}
		if len(subset) > max(1, len(largest)) {
			largest = subset
		}
	}
	return largest
}
