package check

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/report"
	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// Metadata is the result of comparing the revisions, leases and member lists of
// live members. The zero value means that they were not compared.
type Metadata struct {
	// Findings has one confirmed divergence for each rule and subject.
	Findings []verify.Finding

	monitor *monitor.Monitor
	summary monitor.Summary
	view    *cluster.View
}

// CompareMetadata compares the members' revisions, leases and member lists, but
// not their keys. It returns quickly if they all match, and otherwise takes up to
// about 15 seconds to confirm the mismatch.
//
// Set hasLaggingMember if a member is known to have a lower revision than the
// others. That member is then given time to catch up.
func CompareMetadata(ctx context.Context, members *cluster.Tracker, hasLaggingMember bool) Metadata {
	const (
		maxDuration    = 15 * time.Second
		catchUpTimeout = 10 * time.Second
		// samplingTimeout limits the wait for comparable samples. If writes arrive
		// faster than Status responses, the members are never sampled at the same
		// raft index.
		samplingTimeout = 2 * time.Second
	)
	m := Metadata{view: members.View()}
	m.monitor = monitor.New(monitor.Config{
		Members:        members,
		OnFinding:      m.addFinding,
		RequestTimeout: 3 * time.Second,
		PollInterval:   100 * time.Millisecond,
		ListInterval:   500 * time.Millisecond,
	})
	startedAt := time.Now()
	m.monitor.RunUntil(ctx, func(summary monitor.Summary) bool {
		m.summary, m.view = summary, members.View()
		hasSkew := m.has(verify.RuleRevision)
		needsSamples := len(summary.UnverifiedPairs) > 0 && !hasSkew ||
			m.unreadVoters(verify.RuleLease) != nil || m.unreadVoters(verify.RuleMembership) != nil
		switch elapsed := time.Since(startedAt); {
		case elapsed > maxDuration:
			return true
		case m.isInDoubt(verify.RuleLease), m.isInDoubt(verify.RuleMembership):
			return false
		case slices.ContainsFunc(m.Findings, m.awaitsTieBreaker) && elapsed <= catchUpTimeout:
			return false
		case needsSamples && elapsed <= samplingTimeout:
			return false
		default:
			mayCatchUp := hasLaggingMember && !hasSkew && summary.RevisionsDiffer()
			return !mayCatchUp || elapsed > catchUpTimeout
		}
	})
	return m
}

// RevisionsAtIndex calls [monitor.Monitor.RevisionsAtIndex] on the monitor that
// gathered m. Unlike a new monitor, it has already seen the learners apply
// writes, which it needs to include them.
func (m *Metadata) RevisionsAtIndex(ctx context.Context, members []*cluster.Member) cluster.RevisionsAtIndex {
	return m.monitor.RevisionsAtIndex(ctx, members)
}

// addFinding prefers the finding that covers the most members.
func (m *Metadata) addFinding(found verify.Finding) {
	countMembers := func(f verify.Finding) (n int) {
		for _, group := range f.Groups {
			n += len(group.Members)
		}
		return n
	}
	i := slices.IndexFunc(m.Findings, func(f verify.Finding) bool {
		return f.Rule == found.Rule && f.Subject == found.Subject
	})
	if i < 0 {
		m.Findings = append(m.Findings, found)
	} else if countMembers(found) >= countMembers(m.Findings[i]) {
		m.Findings[i] = found
	}
}

func (m *Metadata) findingsOf(rule verify.Rule) []verify.Finding {
	return slices.DeleteFunc(slices.Clone(m.Findings), func(f verify.Finding) bool { return f.Rule != rule })
}

func (m *Metadata) has(rule verify.Rule) bool { return len(m.findingsOf(rule)) > 0 }

// minority returns the members that disagree with a majority of the voters in f.
func (m *Metadata) minority(f verify.Finding) []quorum.MemberID {
	return verify.Attribute(f, m.view.VoterIDs).Minority()
}

// awaitsTieBreaker reports whether f has no majority, and omits a voter that is up.
func (m *Metadata) awaitsTieBreaker(f verify.Finding) bool {
	return len(m.minority(f)) == 0 && slices.ContainsFunc(uncomparedVoters(m.view, f), m.hasResponded)
}

func uncomparedVoters(view *cluster.View, f verify.Finding) []quorum.MemberID {
	return slices.DeleteFunc(slices.Clone(view.VoterIDs), func(id quorum.MemberID) bool {
		return slices.ContainsFunc(f.Groups, func(g verify.Group) bool { return slices.Contains(g.Members, id) })
	})
}

func (m *Metadata) hasResponded(id quorum.MemberID) bool {
	_, ok := m.summary.LatestStatus[id]
	return ok
}

// unreadVoters returns the voters that are up, but whose data the rule does not
// have. Learners reject the requests.
func (m *Metadata) unreadVoters(rule verify.Rule) (ids []quorum.MemberID) {
	for _, member := range m.view.Members {
		isRead := false
		switch rule {
		case verify.RuleRevision:
			isRead = !slices.Contains(m.summary.UntrustedMembers, member.ID)
		case verify.RuleLease:
			_, isRead = m.summary.LeaseCounts[member.ID]
		case verify.RuleMembership:
			isRead = len(m.summary.MemberLists[member.ID]) > 0
		}
		if !isRead && !member.IsLearner && m.hasResponded(member.ID) {
			ids = append(ids, member.ID)
		}
	}
	return ids
}

// isInDoubt reports whether a mismatch is neither confirmed nor resolved.
func (m *Metadata) isInDoubt(rule verify.Rule) bool {
	switch {
	case m.has(rule):
		return false
	case rule == verify.RuleRevision:
		return len(m.summary.UnverifiedPairs) > 0
	case rule == verify.RuleLease:
		return len(m.summary.LeaseCounts) > 1 && !m.summary.LeasesEqual
	}
	isSameEntry := func(a, b monitor.MemberInfo) bool {
		return a.ID == b.ID && a.IsLearner == b.IsLearner && slices.Equal(a.PeerURLs, b.PeerURLs)
	}
	lists := slices.Collect(maps.Values(m.summary.MemberLists))
	return slices.ContainsFunc(lists, func(list []monitor.MemberInfo) bool {
		return !slices.EqualFunc(list, lists[0], isSameEntry)
	})
}

// gaps explains why a rule could not compare all members, or returns nil.
// isUnsupported is true if a member's version of etcd is too old for the rule.
func (m *Metadata) gaps(rule verify.Rule) (reasons []string, isUnsupported bool) {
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
