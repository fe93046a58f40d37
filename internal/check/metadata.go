package check

import (
	"context"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/monitor"
)

// metadata is the result of comparing the revisions, leases and member lists of live members.
type metadata struct {
	// findings has one confirmed divergence for each rule and subject.
	findings []divergence.Finding

	monitor *monitor.Monitor
	// summary and view are from the monitor's last poll.
	summary monitor.Summary
	view    *cluster.View
}

// compareMetadata compares the members' revisions, leases and member lists, but not their keys. It
// returns quickly if they all match, and otherwise takes up to about 15 seconds to confirm the
// mismatch.
func compareMetadata(ctx context.Context, members *cluster.Tracker) *metadata {
	const (
		// maxDuration ends the comparison even if a mismatch is still unconfirmed.
		maxDuration = 15 * time.Second
		// catchUpTimeout limits the wait for a voter that could break a tie.
		catchUpTimeout = 10 * time.Second
		// samplingTimeout limits the wait for comparable samples. If writes arrive faster than
		// Status responses, the members are never sampled at the same raft index.
		samplingTimeout = 2 * time.Second
	)

	// Use the same monitor as "parallax serve", but poll faster, because an operator is waiting.
	m := &metadata{view: members.View()}
	m.monitor = monitor.New(monitor.Config{
		Members:        members,
		OnFinding:      m.addFinding,
		RequestTimeout: 3 * time.Second,
		PollInterval:   100 * time.Millisecond,
		ListInterval:   500 * time.Millisecond,
	})

	startedAt := time.Now()
	m.monitor.RunUntil(ctx, func(summary monitor.Summary) bool {
		m.summary = summary
		m.view = members.View()

		// The rules other than RuleRevision compare lists of leases or of members.
		needsSamples := m.isInDoubt(divergence.RuleRevision)
		listsDiffer := false
		for _, info := range monitor.Rules {
			if info.Rule != divergence.RuleRevision {
				needsSamples = needsSamples || m.unreadVoters(info.Rule) != nil
				listsDiffer = listsDiffer || m.isInDoubt(info.Rule)
			}
		}

		// Returning true ends the polling. The cases go from the longest wait to the shortest.
		switch elapsed := time.Since(startedAt); {
		case elapsed > maxDuration:
			return true
		case listsDiffer:
			// A grant or a membership change may be in flight. Poll until the mismatch is confirmed
			// or goes away.
			return false
		case slices.ContainsFunc(m.findings, m.awaitsTieBreaker) && elapsed <= catchUpTimeout:
			// The divergence is proved, but one more voter could show which side is the minority.
			return false
		default:
			return !needsSamples || elapsed > samplingTimeout
		}
	})
	return m
}

// awaitSkewedRevisions returns each member's revision after one common log entry. It returns nil if
// no skew has been found, or if the members could not be observed at the same entry in time, as can
// happen under constant writes.
func (m *metadata) awaitSkewedRevisions(ctx context.Context, members []*cluster.Member) cluster.RevisionsAtIndex {
	if !m.has(divergence.RuleRevision) {
		return nil
	}
	const timeout = 3 * time.Second
	var revisions cluster.RevisionsAtIndex
	etcdclient.PollUntil(ctx, timeout, func() bool {
		revisions = m.monitor.RevisionsAtIndex(ctx, members)
		return revisions != nil
	})
	return revisions
}

// addFinding records a finding from the monitor, which may confirm the same divergence repeatedly.
// It keeps the version that covers the most members, which is the most likely to have a majority.
func (m *metadata) addFinding(found divergence.Finding) {
	i := slices.IndexFunc(m.findings, func(f divergence.Finding) bool {
		return f.Rule == found.Rule && f.Subject == found.Subject
	})
	if i < 0 {
		m.findings = append(m.findings, found)
	} else if len(found.Members()) >= len(m.findings[i].Members()) {
		m.findings[i] = found
	}
}

// has reports whether rule has found a divergence.
func (m *metadata) has(rule divergence.Rule) bool {
	return slices.ContainsFunc(m.findings, func(f divergence.Finding) bool { return f.Rule == rule })
}

// awaitsTieBreaker reports whether f is a tie that does not yet include every responding voter.
func (m *metadata) awaitsTieBreaker(f divergence.Finding) bool {
	isOmitted := func(id quorum.MemberID) bool { return m.hasResponded(id) && !slices.Contains(f.Members(), id) }
	return f.Judge(m.view.VoterIDs).Divergent == nil && slices.ContainsFunc(m.view.VoterIDs, isOmitted)
}

func (m *metadata) hasResponded(id quorum.MemberID) bool {
	_, ok := m.summary.LatestStatus[id]
	return ok
}

// unreadVoters returns the voters that respond, but from which the monitor has not read the data
// for rule. Learners are left out, because they reject requests for leases and member lists.
func (m *metadata) unreadVoters(rule divergence.Rule) (ids []quorum.MemberID) {
	for _, member := range m.view.Members {
		isRead := slices.Contains(m.summary.ReadFrom[rule], member.ID)
		if !isRead && !member.IsLearner && m.hasResponded(member.ID) {
			ids = append(ids, member.ID)
		}
	}
	return ids
}

// isInDoubt reports whether a mismatch is neither confirmed nor resolved.
func (m *metadata) isInDoubt(rule divergence.Rule) bool {
	return m.summary.InDoubt[rule] && !m.has(rule)
}

// skipReasons explains why a rule could not compare all members, or returns nil. isUnsupported is
// true if a member's version of etcd is too old for the rule.
func (m *metadata) skipReasons(rule divergence.Rule) (reasons []string, isUnsupported bool) {
	if m.isInDoubt(rule) {
		reasons = append(reasons, "they differ, but the difference could be temporary; try again")
	}

	unread := m.unreadVoters(rule)
	if unread != nil {
		reasons = append(reasons,
			"Parallax could not read them from "+report.JoinWords(etcdclient.MemberNames(m.view, unread)))
	}
	for _, c := range m.monitor.Coverage() {
		if c.Rule == rule && c.SkipReason != "" && slices.Contains(unread, c.MemberID) {
			reasons = append(reasons,
				"the check failed on "+etcdclient.MemberName(m.view, c.MemberID)+": "+c.SkipReason)
			isUnsupported = isUnsupported || c.Unsupported
		}
	}
	return reasons, isUnsupported
}
