package monitor

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/backoff"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// A ruleMemberKey is the map key for state that is kept per rule and member.
type ruleMemberKey struct {
	rule     verify.Rule
	memberID quorum.MemberID
}

// A ruleStatus records whether a check can query a member, and when it may try
// again after a slow or rejected request.
type ruleStatus struct {
	memberName  string
	skipReason  string // why the check cannot query the member; empty if it can
	loggedError string // the last permanent error that was logged; cleared on success

	// isUnsupported is set if the member did not implement the last request.
	isUnsupported bool

	// slow is the backoff after slow requests.
	slow backoff.State

	// rejectedUntil is the time before which a rejected request is not repeated.
	rejectedUntil time.Time

	// rejectedEpoch, if nonzero, limits rejectedUntil to one connection, because
	// the member may accept the request after a restart.
	rejectedEpoch uint64
}

const (
	// maxBackoff limits the backoff from a slow member.
	maxBackoff = 5 * time.Second

	// permanentErrorBackoff is the delay before a rejected request is retried.
	// It is retried at all because an operator may grant a missing permission.
	permanentErrorBackoff = 5 * time.Minute
)

// eligibleVoters returns the voters that the rule is not currently skipping.
// Learners are excluded because they reject linearizable reads, LeaseLeases and
// MemberList.
func (m *Monitor) eligibleVoters(view *cluster.View, rule verify.Rule) []*cluster.Member {
	return slices.DeleteFunc(slices.Clone(view.Members), func(member *cluster.Member) bool {
		return member.IsLearner || m.shouldSkip(rule, member)
	})
}

// shouldSkip reports whether the rule must not query the member now. Every rule
// needs the Status RPC, so a backoff of the revision check applies to all.
func (m *Monitor) shouldSkip(rule verify.Rule, member *cluster.Member) bool {
	if m.cfg.RequestTimeout > 0 && !member.LastProbe().Reachable {
		// This is a one-time check. Do not make the user wait for a timeout.
		return true
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	now := time.Now()
	return slices.ContainsFunc([]verify.Rule{rule, verify.RuleRevision}, func(rule verify.Rule) bool {
		s := m.ruleStatuses[ruleMemberKey{rule, member.ID}]
		isRejected := now.Before(s.rejectedUntil) && (s.rejectedEpoch == 0 || s.rejectedEpoch == member.Epoch())
		return isRejected || s.slow.IsActive(now)
	})
}

// updateRuleStatus updates the rule's coverage of a member, and its backoff,
// from the error and latency of a request.
func (m *Monitor) updateRuleStatus(rule verify.Rule, member *cluster.Member, err error, latency time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()

	now := time.Now()
	key := ruleMemberKey{rule, member.ID}
	s := m.ruleStatuses[key]
	s.memberName = member.Name
	s.skipReason = ""
	s.isUnsupported = status.Code(err) == codes.Unimplemented

	if m.cfg.RequestTimeout > 0 && err == nil {
		// One-time checks back off only if the slow request also failed.
		latency = 0
	}
	s.slow.Record(now, latency, err == nil, maxBackoff)

	permanentError := describePermanentError(err)
	if rule == verify.RuleLease {
		permanentError = cmp.Or(describeLeaseLimitError(err), permanentError)
	}
	switch {
	case err == nil:
		s.loggedError = ""
	case permanentError == "":
		s.skipReason = describeTransientError(rule, err)
	default:
		s.skipReason = permanentError
		// Status RPCs are cheap, so they are repeated even after a rejection.
		if rule != verify.RuleRevision {
			s.rejectedUntil = now.Add(permanentErrorBackoff)
			s.rejectedEpoch = member.Epoch()
		}
		if s.loggedError != permanentError {
			logger := m.cfg.Logger.With("check", string(rule), "member", member.Name,
				"member_id", member.ID.String(), "endpoint", member.URL, "reason", permanentError)
			if cluster.IsAuthError(err) {
				logger = logger.With("hint", "this check requires "+InfoFor(rule).RequiredPermission)
			}
			logger.Warn("skipping a consistency check on one member")
		}
		s.loggedError = permanentError
	}

	m.ruleStatuses[key] = s
	m.cfg.Metrics.setCoverage(rule, member.ID, s.skipReason == "")
}

// describePermanentError describes an error that a retry would most likely
// return again. It returns "" if err is nil or may be transient.
func describePermanentError(err error) string {
	switch status.Code(err) {
	case codes.Unimplemented:
		return "the member's etcd version does not support this check"
	case codes.PermissionDenied, codes.Unauthenticated, codes.InvalidArgument, codes.FailedPrecondition:
		return "the member rejected the request: " + status.Convert(err).Message()
	}
	if isResponseTooLarge(err) {
		return "the member's response is too large"
	}
	return ""
}

// isResponseTooLarge reports whether gRPC rejected a response for its size. A
// busy member returns the same status code, so the message has to be checked.
func isResponseTooLarge(err error) bool {
	s := status.Convert(err)
	return s.Code() == codes.ResourceExhausted && strings.Contains(s.Message(), "larger than max")
}

// describeLeaseLimitError describes the size or time limit that a LeaseLeases
// call exceeded, or returns "" for any other result. Such a call is expensive
// for the member and likely to fail again, so it must not be retried soon.
func describeLeaseLimitError(err error) string {
	switch {
	case isResponseTooLarge(err):
		return fmt.Sprintf("the member's lease list exceeds the limit of %d MiB, and etcd cannot paginate it",
			cluster.MaxLeaseListBytes>>20)
	case status.Code(err) == codes.DeadlineExceeded:
		return fmt.Sprintf("the member took longer than %s to list its leases", leaseListTimeout)
	}
	return ""
}

// describeTransientError describes a failed request that may succeed when
// retried. The lease and membership checks send their requests right after a
// successful Status RPC, so only the revision check can conclude from a failure
// that the member is unreachable.
func describeTransientError(rule verify.Rule, err error) string {
	if rule == verify.RuleRevision {
		return "the member is unreachable" // cluster.Tracker logs the details
	}
	return "the request failed: " + status.Convert(err).Message()
}

// syncRuleStatuses deletes the rule statuses of removed members, and marks
// learners as covered only by the revision check. The caller must hold m.mu.
func (m *Monitor) syncRuleStatuses(members []*cluster.Member, isRemoved func(id quorum.MemberID) bool) {
	for key := range m.ruleStatuses {
		if isRemoved(key.memberID) {
			m.cfg.Metrics.deleteMemberSeries(key.memberID)
			delete(m.ruleStatuses, key)
		}
	}

	for _, member := range members {
		for _, info := range PeriodicRules {
			if member.IsLearner && info.Rule != verify.RuleRevision {
				m.ruleStatuses[ruleMemberKey{info.Rule, member.ID}] = ruleStatus{
					memberName: member.Name,
					skipReason: "the member is a learner, and learners do not serve the required requests",
				}
				m.cfg.Metrics.setCoverage(info.Rule, member.ID, false)
			}
		}
	}
}

// A RuleCoverage describes whether one check is able to query one member.
type RuleCoverage struct {
	Rule       verify.Rule     `json:"rule"`
	MemberID   quorum.MemberID `json:"id"`
	MemberName string          `json:"name"`
	SkipReason string          `json:"why,omitempty"` // why the check cannot query the member; empty if it can

	// Unsupported is set if the check skips the member because its etcd version
	// does not implement an RPC that the check needs.
	Unsupported bool `json:"-"`
}

// Coverage returns which checks are able to query which members, sorted by rule
// and member ID. It may be called concurrently with Run.
func (m *Monitor) Coverage() []RuleCoverage {
	m.mu.Lock()
	defer m.mu.Unlock()

	keys := slices.SortedFunc(maps.Keys(m.ruleStatuses), func(a, b ruleMemberKey) int {
		return cmp.Or(cmp.Compare(ruleIndex(a.rule), ruleIndex(b.rule)), cmp.Compare(a.memberID, b.memberID))
	})
	var coverage []RuleCoverage
	for _, key := range keys {
		s := m.ruleStatuses[key]
		coverage = append(coverage, RuleCoverage{
			Rule:        key.rule,
			MemberID:    key.memberID,
			MemberName:  s.memberName,
			SkipReason:  s.skipReason,
			Unsupported: s.isUnsupported,
		})
	}
	return coverage
}
