package monitor

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/divergence"
)

// A RuleCoverage describes whether one rule is able to query one member.
type RuleCoverage struct {
	Rule     divergence.Rule
	MemberID quorum.MemberID
	// SkipReason explains why the latest request failed. It is empty if the request succeeded.
	SkipReason string
	// Unsupported is set if the member's etcd version lacks the request.
	Unsupported bool

	err  error
	conn *cluster.Conn // the member's connection at the time
}

type coverageKey struct {
	rule     divergence.Rule
	memberID quorum.MemberID
}

// errUnreachable is recorded when no request is sent, because the member's last probe has failed.
var errUnreachable = errors.New("the member is unreachable")

// Coverage returns the outcome of each rule's latest request to each member, sorted by rule and
// member ID. Learners are asked only for their revisions.
func (m *Monitor) Coverage() []RuleCoverage {
	m.mu.Lock()
	defer m.mu.Unlock()
	return slices.SortedFunc(maps.Values(m.coverage), func(a, b RuleCoverage) int {
		return cmp.Or(cmp.Compare(ruleIndex(a.Rule), ruleIndex(b.Rule)), cmp.Compare(a.MemberID, b.MemberID))
	})
}

// hasFailed reports whether the rule's latest request failed on the member's current connection.
// errUnreachable does not count, because no request was sent. m.mu must be held.
func (m *Monitor) hasFailed(rule divergence.Rule, member *cluster.Member) bool {
	c := m.coverage[coverageKey{rule, member.ID}]
	return c.err != nil && !errors.Is(c.err, errUnreachable) && c.conn == member.Conn()
}

// recordOutcome updates the rule's coverage of member with the result of a request. It logs a
// rejection unless the previous request was rejected for the same reason.
func (m *Monitor) recordOutcome(rule divergence.Rule, member *cluster.Member, err error) {
	if errors.Is(err, errNoResult) {
		return
	}

	// A failed request may have no Conn, so record the member's current connection. If the member
	// has just reconnected, the failure counts against the new connection until the next request.
	c := RuleCoverage{Rule: rule, MemberID: member.ID, err: err, conn: member.Conn()}
	switch {
	case err == nil:
	case isRejection(err):
		c.SkipReason = describeRejection(err)
		c.Unsupported = status.Code(err) == codes.Unimplemented
	case rule == divergence.RuleRevision:
		c.SkipReason = errUnreachable.Error() // cluster.Tracker logs the details
	case rule == divergence.RuleLease && status.Code(err) == codes.DeadlineExceeded:
		c.SkipReason = fmt.Sprintf("the member took longer than %s to list its leases", leaseListTimeout)
	default:
		c.SkipReason = "the request failed: " + status.Convert(err).Message()
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	key := coverageKey{rule, member.ID}
	if isRejection(err) && c.SkipReason != m.coverage[key].SkipReason {
		logger := m.cfg.Logger.With("comparison", string(rule), "member", member.Name,
			"member_id", member.ID.String(), "endpoint", member.URL, "reason", c.SkipReason)
		if cluster.IsAuthError(err) {
			logger = logger.With("hint", "this comparison requires "+InfoFor(rule).RequiredPermission)
		}
		logger.Warn("skipping a comparison on one member")
	}
	m.coverage[key] = c
}

// isRejection reports whether a retry would most likely return err again.
func isRejection(err error) bool {
	switch status.Code(err) {
	case codes.Unimplemented, codes.PermissionDenied, codes.Unauthenticated, codes.InvalidArgument,
		codes.FailedPrecondition:
		return true
	}
	return isResponseTooLarge(err)
}

// describeRejection describes an error for which isRejection is true.
func describeRejection(err error) string {
	switch {
	case status.Code(err) == codes.Unimplemented:
		return "the member's etcd version does not support this comparison"
	case isResponseTooLarge(err):
		return fmt.Sprintf("the member's response is too large; a lease list has a limit of %d MiB, "+
			"and etcd cannot paginate it", cluster.MaxLeaseListBytes>>20)
	}
	return "the member rejected the request: " + status.Convert(err).Message()
}

// isResponseTooLarge reports whether gRPC rejected a response for its size. A busy member returns
// the same status code, so the message has to be checked.
func isResponseTooLarge(err error) bool {
	s := status.Convert(err)
	return s.Code() == codes.ResourceExhausted && strings.Contains(s.Message(), "larger than max")
}
