package diagnosis

import (
	"context"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/cluster"
	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/monitor"
	"github.com/etcd-parallax/parallax/shadow/verify"
)

// newMonitor returns a monitor that compares leases and member lists at the
// given interval, and the list to which it adds its divergences.
func newMonitor(members *cluster.Tracker, interval time.Duration) (*monitor.Monitor, *divergenceList) {
	divergences := &divergenceList{}
	return monitor.New(monitor.Config{
		Members:        members,
		OnFinding:      divergences.add,
		RequestTimeout: 3 * time.Second,
		PollInterval:   100 * time.Millisecond,
		ListInterval:   interval,
	}), divergences
}

// runMonitor compares revisions, leases and member lists for MonitorDuration,
// or until the observations are sufficient.
func (c *collector) runMonitor(ctx context.Context) {
	mon, divergences := newMonitor(c.Members, 2*time.Second)
	startedAt := time.Now()
	monitorCtx, cancel := context.WithTimeout(ctx, c.MonitorDuration)
	defer cancel()
	mon.RunUntil(monitorCtx, func(monitor.Summary) bool {
		if c.IsSufficient == nil {
			return false
		}
		// Record the results so far in a copy of the collector. recordMonitorResults
		// appends to the observations, so it can be called only once on c itself,
		// after monitoring has ended.
		trial := *c
		trial.observations.Members = slices.Clone(c.observations.Members)
		trial.observations.MonitorDuration = time.Since(startedAt)
		trial.recordMonitorResults(ctx, mon, slices.Clone(*divergences))
		return c.IsSufficient(&trial.observations)
	})
	if ctx.Err() == nil {
		c.observations.MonitorDuration = min(time.Since(startedAt), c.MonitorDuration)
	}
	c.recordMonitorResults(ctx, mon, *divergences)
}

// recordMonitorResults adds to the observations the divergences that mon has
// confirmed, and the state that it last saw on each member.
func (c *collector) recordMonitorResults(ctx context.Context, mon *monitor.Monitor, divergences []Divergence) {
	obs := &c.observations
	summary, coverage := mon.Summary(), mon.Coverage()
	obs.sourceMonitor = mon
	obs.Divergences = append(divergences, obs.Divergences...)
	obs.LeasesEqual = summary.LeasesEqual
	obs.MembersWithUnverifiedRevision = slices.Clone(summary.UntrustedMembers)
	obs.PairsWithInconclusiveRevisions = summary.UnverifiedPairs

	obs.Alarms = map[string][]quorum.MemberID{}
	for id, alarms := range mon.Alarms() {
		for _, alarm := range alarms {
			obs.Alarms[alarm] = append(obs.Alarms[alarm], id)
			slices.Sort(obs.Alarms[alarm])
		}
	}
	obs.CorruptAlarmMembers = obs.Alarms["CORRUPT"]

	for _, tracked := range c.membersToQuery() {
		member := obs.member(tracked.ID)
		if status := tracked.LastProbe().Status; status != nil {
			member.updateFromStatus(status)
		}
		if sample, ok := summary.LatestStatus[tracked.ID]; ok {
			member.Leader = sample.LeaderID
			member.RaftTerm = sample.RaftTerm
			member.CommitIndex = sample.RaftIndex
			member.AppliedIndex = sample.AppliedIndex
			member.Revision = sample.Revision
		} else if ctx.Err() == nil {
			member.SkipReason = "the member stopped responding"
		}

		if count, ok := summary.LeaseCounts[tracked.ID]; ok {
			member.NumLeases = &count
		}
		member.MemberList = summary.MemberLists[tracked.ID]
		for _, check := range coverage {
			if check.MemberID == tracked.ID && check.SkipReason != "" && !tracked.IsLearner {
				member.SkippedChecks = append(member.SkippedChecks,
					SkippedCheck{Rule: check.Rule, Reason: check.SkipReason, Unsupported: check.Unsupported})
			}
		}
	}
}

// CheckMetadata compares the members' revisions, leases and member lists, but
// not their keys. It returns quickly if they all match, and otherwise takes up
// to about 15 seconds to confirm the mismatch.
//
// Set hasLaggingMember if a member is known to have a lower revision than the
// others. That member is then given time to catch up.
func CheckMetadata(ctx context.Context, members *cluster.Tracker, hasLaggingMember bool) Observations {
	const (
		maxDuration    = 15 * time.Second
		catchUpTimeout = 10 * time.Second
		// samplingTimeout limits the wait for comparable samples. If writes
		// arrive faster than Status responses, the members are never sampled at
		// the same raft index.
		samplingTimeout = 2 * time.Second
	)

	var obs Observations
	startedAt := time.Now()
	mon, divergences := newMonitor(members, 500*time.Millisecond)
	mon.RunUntil(ctx, func(summary monitor.Summary) bool {
		c := &collector{Options: Options{Members: members}}
		c.recordMembers()
		c.recordMonitorResults(ctx, mon, *divergences)
		obs = c.observations

		elapsed := time.Since(startedAt)
		if elapsed > maxDuration {
			return true
		}

		// Keep going while a mismatch is neither confirmed nor resolved.
		if len(summary.LeaseCounts) > 1 && !obs.LeasesEqual && !obs.hasDivergence(verify.RuleLease) {
			return false
		}
		if len(obs.groupByMemberList()) > 1 && !obs.hasDivergence(verify.RuleMembership) {
			return false
		}

		hasRevisionSkew := slices.ContainsFunc(*divergences, isRevisionDivergence)
		needsSamples := (len(summary.UnverifiedPairs) > 0 && !hasRevisionSkew) ||
			obs.describeMissingData("leases", reportedLeases) != nil ||
			obs.describeMissingData("member list", reportedMemberList) != nil
		if needsSamples && elapsed <= samplingTimeout {
			return false
		}

		mayCatchUp := hasLaggingMember && !hasRevisionSkew && summary.RevisionsDiffer()
		return !mayCatchUp || elapsed > catchUpTimeout
	})
	return obs
}

// RevisionsAtIndex calls [monitor.Monitor.RevisionsAtIndex] on the monitor that
// gathered o. Unlike a new monitor, it has already seen the learners apply
// writes, which it needs to include them. o must be the result of
// [CheckMetadata] or [Collect].
func (o *Observations) RevisionsAtIndex(ctx context.Context, members []*cluster.Member) cluster.RevisionsAtIndex {
	return o.sourceMonitor.RevisionsAtIndex(ctx, members)
}

// RevisionDivergenceGroups returns the groups of members that are at different
// revisions after applying the same raft log entries, and the members that
// disagree with a quorum. groups is nil unless such a difference has been
// confirmed.
func (o *Observations) RevisionDivergenceGroups() (groups []AgreeingGroup, minority []quorum.MemberID) {
	i := slices.IndexFunc(o.Divergences, isRevisionDivergence)
	if i < 0 {
		return nil, nil
	}
	return o.Divergences[i].Groups, o.Minority(o.Divergences[i])
}

func isRevisionDivergence(d Divergence) bool {
	return d.DetectedBy == verify.RuleRevision
}

// A divergenceList collects the findings of one run of a monitor.
type divergenceList []Divergence

// add stores one divergence for each rule and subject, and prefers
// the report that covers the most members. A revision divergence is put first,
// because its damage grows with every write.
func (l *divergenceList) add(found verify.Finding) {
	d := newDivergence(found)
	i := slices.IndexFunc(*l, func(known Divergence) bool {
		return known.Subject == d.Subject && known.DetectedBy == d.DetectedBy
	})
	switch {
	case i >= 0:
		if countGroupedMembers(d) >= countGroupedMembers((*l)[i]) {
			(*l)[i] = d
		}
	case isRevisionDivergence(d):
		*l = slices.Insert(*l, 0, d)
	default:
		*l = append(*l, d)
	}
}

func countGroupedMembers(d Divergence) int {
	n := 0
	for _, group := range d.Groups {
		n += len(group.Members)
	}
	return n
}
